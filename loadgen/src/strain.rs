//! Detects that a load thread, rather than the broker, limits a run.
//!
//! A thread is *saturated* if it hardly ever sleeps, whether it runs or waits for a CPU. It is *late* if it wakes up
//! long after a timer, such as that of the next record. A slow broker causes neither.

use std::collections::BTreeMap;
use std::time::Duration;

use reactor::Instant;
use serde_derive::{Deserialize, Serialize};

/// The share of an interval that a saturated thread spends running or waiting for a CPU.
const SATURATED_BUSY_MIN: f64 = 0.9;

/// The share of a run in which a thread may be saturated before the result is marked.
const SATURATED_SHARE_MAX: f64 = 0.1;

/// How long a thread may be saturated in any run, since it starts by generating its payloads.
const STARTUP_S: f64 = 0.5;

/// The delay from which a wake-up counts as late.
const LATE_MIN: Duration = Duration::from_millis(10);

/// The share of a run in which a thread may be late. More than this shows in the p99 latency.
const LATE_SHARE_MAX: f64 = 0.01;

/// The strain on one thread during one window, in seconds.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Strain {
    busy_s: f64,
    late_s: f64,
}

/// Measures the strain on the thread that created it.
pub(crate) struct StrainMeter {
    busy_before: Duration,
    late: Duration,
    /// The end of the last delay, so that one which several tasks notice counts once.
    late_until: Instant,
}

impl StrainMeter {
    pub(crate) fn start() -> Self {
        Self { busy_before: busy_time(), late: Duration::ZERO, late_until: reactor::now() }
    }

    /// Notes that a task that wanted to run at `deadline` runs at `now`.
    pub(crate) fn woke(&mut self, deadline: Instant, now: Instant) {
        if now.since(deadline) >= LATE_MIN {
            self.late += now.since(deadline.max(self.late_until));
            self.late_until = now;
        }
    }

    /// Returns the strain since the previous call.
    pub(crate) fn take(&mut self) -> Strain {
        let before = std::mem::replace(&mut self.busy_before, busy_time());
        let late_s = std::mem::take(&mut self.late).as_secs_f64();
        Strain { busy_s: self.busy_before.saturating_sub(before).as_secs_f64(), late_s }
    }
}

/// Returns how long this thread has run or waited for a CPU.
fn busy_time() -> Duration {
    let stat = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    Duration::from_nanos(stat.split_whitespace().take(2).filter_map(|ns| ns.parse::<u64>().ok()).sum())
}

/// The strain on one process: in each interval, that of its worst thread.
#[derive(Debug, Default)]
pub(crate) struct StrainSeries(BTreeMap<u64, StrainInterval>);

#[derive(Debug, Default)]
struct StrainInterval {
    seconds: f64,
    saturated_s: f64,
    late_s: f64,
}

impl StrainSeries {
    /// Adds one thread's window of `seconds` to interval `number`.
    pub(crate) fn add(&mut self, number: u64, seconds: f64, strain: Strain) {
        let interval = self.0.entry(number).or_default();
        interval.seconds = interval.seconds.max(seconds);
        interval.late_s = interval.late_s.max(strain.late_s);
        if strain.busy_s >= SATURATED_BUSY_MIN * seconds {
            interval.saturated_s = interval.saturated_s.max(seconds);
        }
    }

    pub(crate) fn saturated_s(&self) -> f64 {
        self.0.values().map(|interval| interval.saturated_s).sum()
    }

    pub(crate) fn late_s(&self) -> f64 {
        self.0.values().map(|interval| interval.late_s).sum()
    }

    /// Describes how a saturated thread limited the run, if one did.
    pub(crate) fn saturation(&self) -> Option<String> {
        let (saturated_s, seconds) = (self.saturated_s(), self.seconds());
        (saturated_s > (SATURATED_SHARE_MAX * seconds).max(STARTUP_S)).then(|| {
            format!(
                "was a bottleneck: a thread was fully busy or waiting for a CPU for {saturated_s:.1} of \
                 {seconds:.1} s, so the broker may be faster than this"
            )
        })
    }

    /// Describes how a late thread distorted the run, if one did.
    pub(crate) fn lateness(&self) -> Option<String> {
        let (late_s, seconds) = (self.late_s(), self.seconds());
        (late_s > LATE_SHARE_MAX * seconds).then(|| {
            format!("fell behind its schedule for {late_s:.2} of {seconds:.1} s, which the latencies include")
        })
    }

    fn seconds(&self) -> f64 {
        self.0.values().map(|interval| interval.seconds).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worst_thread_of_each_interval_decides() {
        let warning = |intervals: u64, worst: Strain| {
            let mut series = StrainSeries::default();
            for number in 0..20 {
                series.add(number, 1.0, if number < intervals { worst } else { Strain::default() });
                series.add(number, 1.0, Strain { busy_s: 0.8, late_s: 0.0 });
            }
            series.saturation().or(series.lateness()).unwrap_or_default()
        };
        let (busy, late) = (Strain { busy_s: 0.95, late_s: 0.0 }, Strain { busy_s: 0.1, late_s: 0.15 });
        assert_eq!(warning(1, busy) + &warning(1, late), "");
        assert!(warning(3, busy).contains("a CPU for 3.0 of 20.0 s"));
        assert!(warning(2, late).contains("schedule for 0.30 of 20.0 s"));
    }

    #[test]
    fn delay_that_two_tasks_notice_counts_once() {
        let mut meter = StrainMeter::start();
        let start = reactor::now();
        for (deadline, now) in [(0, 9), (100, 150), (110, 150)] {
            meter.woke(start + Duration::from_millis(deadline), start + Duration::from_millis(now));
        }
        assert!((meter.take().late_s - 0.05).abs() < 1e-9);
    }
}
