//! Open-loop scheduling: computes the intended send time of each record.
//!
//! A closed loop stops sending while it waits for a slow response, so its results under-report the stall
//! (coordinated omission). In an open loop, a record's intended send time depends only on the rate and,
//! optionally, a random number generator. The record is sent as soon as possible after that time, and its
//! latency is measured from it.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use reactor::Instant;
use wire_text::Text;

use crate::limits::FILE_BYTES_MAX;
use crate::random::Rng;
use crate::rate_curve::{CurveCursor, RateCurve};

/// The parsed value of `--arrivals`.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ArrivalsSpec {
    text: String,
    spacing: Spacing,
    shape: Shape,
}

/// Whether the gaps between records are equal or random.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Spacing {
    Even,
    /// Records arrive independently of each other, as they would from many uncoordinated producers.
    Poisson,
}

#[derive(Clone, Debug, PartialEq)]
enum Shape {
    /// The constant rate given by `--rate`.
    Constant,
    Curve(RateCurve),
    Replay(PathBuf),
    /// Closed loop: there are no intended send times, and the next record is sent when there is capacity.
    Closed,
}

impl FromStr for ArrivalsSpec {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (spacing, shape) = match text.strip_prefix("poisson") {
            Some("") => (Spacing::Poisson, "constant"),
            Some(rest) => (Spacing::Poisson, rest.strip_prefix(':').unwrap_or(rest)),
            None => (Spacing::Even, text),
        };
        let shape = match shape.split_once(':') {
            None if shape == "constant" => Shape::Constant,
            None if shape == "closed" && spacing == Spacing::Even => Shape::Closed,
            Some(("steps", rest)) => Shape::Curve(RateCurve::steps(rest)?),
            Some(("ramp", rest)) => Shape::Curve(RateCurve::ramp(rest)?),
            Some(("bursts", rest)) => Shape::Curve(RateCurve::bursts(rest)?),
            Some(("replay", file)) if !file.is_empty() => Shape::Replay(PathBuf::from(file)),
            _ => {
                let syntax = "constant, poisson, steps:SECONDS:RATE,RATE,…, ramp:RATE-RATE:SECONDS, \
                             bursts:RATE,PEAK:EVERY,FOR, replay:FILE, poisson:SHAPE or closed";
                return Err(format!("expected {syntax}"));
            }
        };
        Ok(Self { text: text.to_owned(), spacing, shape })
    }
}

impl fmt::Display for ArrivalsSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// The combined arrival pattern of all threads of a part.
#[derive(Clone, Debug)]
pub(crate) struct ArrivalPattern {
    curve: Arc<RateCurve>,
    spacing: Spacing,
}

impl ArrivalPattern {
    /// Builds the pattern from `--arrivals` and `--rate`, reading the replay file if there is one. Returns
    /// `None` for a closed loop.
    pub(crate) fn new(spec: Option<&ArrivalsSpec>, rate: f64) -> Result<Option<Self>, String> {
        let Some(spec) = spec else {
            let constant = || Self::from_curve(RateCurve::constant(rate), Spacing::Even);
            return Ok((rate > 0.0).then(constant));
        };
        let curve = match &spec.shape {
            Shape::Constant if rate > 0.0 => RateCurve::constant(rate),
            Shape::Constant => return Err(format!("--arrivals {spec} needs --rate")),
            _ if rate > 0.0 => {
                return Err(format!("--arrivals {spec} defines its own rate; omit --rate"));
            }
            Shape::Closed => return Ok(None),
            Shape::Curve(curve) => curve.clone(),
            Shape::Replay(file) => read_curve(file)?,
        };
        Ok(Some(Self::from_curve(curve, spec.spacing)))
    }

    fn from_curve(curve: RateCurve, spacing: Spacing) -> Self {
        Self { curve: Arc::new(curve), spacing }
    }

    /// Returns the duration of the pattern in seconds, or `None` if it never ends.
    pub(crate) fn seconds(&self) -> Option<f64> {
        self.curve.seconds()
    }

    /// Returns one thread's arrivals, beginning at `start`. `thread` is `(thread index, thread count)`.
    pub(crate) fn start(&self, start: Instant, thread: (usize, usize), seed: u64) -> Arrivals {
        let rng = match self.spacing {
            Spacing::Even => None,
            Spacing::Poisson => Some(Rng::stream(seed, &[2, thread.0 as u64])),
        };
        Arrivals::new(start, self.curve.clone(), thread, rng)
    }

    /// Returns a human-readable description of the pattern.
    pub(crate) fn describe(&self) -> String {
        let spacing = match self.spacing {
            Spacing::Even => "evenly spaced",
            Spacing::Poisson => "Poisson",
        };
        format!("{}, {spacing}", self.curve.describe())
    }
}

fn read_curve(file: &Path) -> Result<RateCurve, String> {
    let csv = Text::read(file, FILE_BYTES_MAX)
        .map_err(|error| format!("cannot read {}: {error}", file.display()))?;
    RateCurve::replay(&csv).map_err(|error| format!("{}: {error}", file.display()))
}

/// The intended send times of one thread. The threads of a part take records from the pattern round-robin.
///
/// The time of the n-th record is computed from n rather than from the previous time, so the schedule does
/// not drift.
#[derive(Clone, Debug)]
pub(crate) struct Arrivals {
    start: Instant,
    curve: Arc<RateCurve>,
    cursor: CurveCursor,
    rng: Option<Rng>,
    threads: f64,
    /// Number of records, across all threads, that precede the next one. For Poisson arrivals this is the
    /// expected number.
    records_before: f64,
    next: Option<Instant>,
}

impl Arrivals {
    fn new(start: Instant, curve: Arc<RateCurve>, thread: (usize, usize), rng: Option<Rng>) -> Self {
        let (threads, records_before) = (thread.1 as f64, thread.0 as f64);
        let mut arrivals =
            Self { start, curve, cursor: CurveCursor::default(), rng, threads, records_before, next: None };
        if let Some(rng) = &mut arrivals.rng {
            arrivals.records_before = rng.exponential() * threads;
        }
        arrivals.schedule_next();
        arrivals
    }

    /// Returns the time at which the rate curve starts.
    pub(crate) fn start(&self) -> Instant {
        self.start
    }

    /// Returns the intended send time of the next record, or `None` if the pattern has ended.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.next
    }

    /// Consumes the next arrival and returns its intended send time, if it is due at `now`.
    pub(crate) fn take(&mut self, now: Instant) -> Option<Instant> {
        let due = self.next.filter(|due| *due <= now)?;
        self.records_before += self.rng.as_mut().map_or(1.0, Rng::exponential) * self.threads;
        self.schedule_next();
        Some(due)
    }

    fn schedule_next(&mut self) {
        let seconds = self.curve.time_of(&mut self.cursor, self.records_before);
        let offset = seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
        self.next = offset.map(|offset| self.start + offset);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pattern(spec: &str, rate: f64) -> ArrivalPattern {
        ArrivalPattern::new(Some(&spec.parse().unwrap()), rate).unwrap().unwrap()
    }

    fn drain(mut arrivals: Arrivals, until: Instant) -> Vec<u64> {
        std::iter::from_fn(|| arrivals.take(until)).map(Instant::as_ns).collect()
    }

    const SECOND: u64 = 1_000_000_000;

    #[test]
    fn intended_times_keep_the_rate_when_taken_late() {
        let mut arrivals = pattern("constant", 1000.0).start(Instant::from_ns(1_000), (0, 1), 0);
        let late = Instant::from_ns(1_000 + 2_500_000);
        let taken: Vec<u64> = std::iter::from_fn(|| arrivals.take(late)).map(Instant::as_ns).collect();
        assert_eq!(taken, [1_000, 1_001_000, 2_001_000]);
        assert_eq!(arrivals.next_due(), Some(Instant::from_ns(3_001_000)));
    }

    #[test]
    fn rate_does_not_drift() {
        let arrivals = ArrivalPattern::new(None, 3.0).unwrap().unwrap().start(Instant::from_ns(0), (0, 1), 0);
        let hour = Instant::from_ns(3600 * SECOND - 1);
        assert_eq!(drain(arrivals, hour).len(), 3 * 3600);
    }

    #[test]
    fn thread_schedules_interleave_into_full_pattern() {
        let pattern = pattern("constant", 100.0);
        let end = Instant::from_ns(SECOND - 1);
        let thread = |index| drain(pattern.start(Instant::from_ns(0), (index, 3), 0), end);
        let mut all: Vec<u64> = (0..3).flat_map(thread).collect();
        all.sort_unstable();
        assert_eq!(all, drain(pattern.start(Instant::from_ns(0), (0, 1), 0), end));
        assert_eq!(all.len(), 100);
    }

    #[test]
    fn poisson_arrivals_have_expected_rate_and_gaps() {
        for threads in [1, 4] {
            let pattern = pattern("poisson", 1000.0);
            let end = Instant::from_ns(50 * SECOND);
            let thread = |index| drain(pattern.start(Instant::from_ns(0), (index, threads), 9), end);
            let mut all: Vec<u64> = (0..threads).flat_map(thread).collect();
            all.sort_unstable();
            assert!((49_000..51_000).contains(&all.len()), "{threads}: {}", all.len());
            // A gap exceeds the mean with probability 1/e.
            let long = all.windows(2).filter(|pair| pair[1] - pair[0] > SECOND / 1000).count();
            let fraction = long as f64 / all.len() as f64;
            assert!((fraction - (-1.0_f64).exp()).abs() < 0.01, "{threads}: {fraction}");
        }
    }

    #[test]
    fn same_seed_gives_same_times() {
        let pattern = pattern("poisson:steps:1:500,100", 0.0);
        let times =
            |seed| drain(pattern.start(Instant::from_ns(0), (0, 1), seed), Instant::from_ns(u64::MAX));
        assert_eq!(times(1), times(1));
        assert_ne!(times(1), times(2));
        assert!((500..700).contains(&times(1).len()), "arrivals should end with the curve");
    }

    #[test]
    fn rejects_invalid_arrivals_with_hint() {
        for bad in ["", "often", "poisson:often", "poisson:closed", "replay:", "steps:1"] {
            assert!(bad.parse::<ArrivalsSpec>().is_err(), "{bad}");
        }
        let error_of =
            |spec: &str, rate| ArrivalPattern::new(Some(&spec.parse().unwrap()), rate).unwrap_err();
        assert!(error_of("poisson", 0.0).contains("needs --rate"));
        assert!(error_of("ramp:1-5:10", 7.0).contains("omit --rate"));
        assert!(error_of("replay:/nowhere.csv", 0.0).contains("cannot read /nowhere.csv"));
        assert!(ArrivalPattern::new(None, 0.0).unwrap().is_none());
        assert!(ArrivalPattern::new(Some(&"closed".parse().unwrap()), 0.0).unwrap().is_none());
    }
}
