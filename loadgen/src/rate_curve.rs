//! The target rate over time, made of segments in which the rate is constant or changes linearly.

mod csv_rows;

use std::fmt::Write as _;

use wire_text::Text;

use crate::distributions::parse_number;
use crate::limits::CURVE_SEGMENTS_MAX;

/// Maximum rate in records per second.
pub(crate) const RATE_MAX: f64 = 1e9;

/// Maximum time value in a curve, in seconds.
const SECONDS_MAX: f64 = 1e9;

/// A period in which the rate changes linearly from `from` to `to` records per second.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Segment {
    /// Duration in seconds; infinite for a constant curve.
    seconds: f64,
    from: f64,
    to: f64,
}

impl Segment {
    /// Returns the number of records scheduled in this segment.
    fn records(&self) -> f64 {
        self.seconds * f64::midpoint(self.from, self.to)
    }

    fn is_steady(&self) -> bool {
        self.seconds.is_infinite() || (self.to - self.from).abs() < 1e-9
    }

    /// Returns the time, in seconds from the segment's start, by which `records` records are due.
    fn time_of(&self, records: f64) -> f64 {
        if self.is_steady() {
            return records / self.from;
        }
        // Solves from·t + slope·t²/2 = records in a form that stays accurate when the slope or the rate is
        // close to 0.
        let slope = (self.to - self.from) / self.seconds;
        let root = (self.from * self.from + 2.0 * slope * records).max(0.0).sqrt();
        if root + self.from > 0.0 { 2.0 * records / (self.from + root) } else { 0.0 }
    }
}

/// A piecewise linear rate over time, in records per second.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct RateCurve {
    segments: Vec<Segment>,
    repeats: bool,
}

/// A position in a [`RateCurve`] that only moves forward.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CurveCursor {
    segment: usize,
    segment_start_s: f64,
    records_before: f64,
}

impl RateCurve {
    /// Creates an endless curve with a constant rate, which must be positive.
    pub(crate) fn constant(rate: f64) -> Self {
        assert!(rate > 0.0);
        Self { segments: vec![Segment { seconds: f64::INFINITY, from: rate, to: rate }], repeats: false }
    }

    /// Parses `SECONDS:RATE,RATE,…`: each rate is held for `SECONDS`.
    pub(crate) fn steps(text: &str) -> Result<Self, String> {
        let (seconds, rates) = text.split_once(':').ok_or("expected steps:SECONDS:RATE,RATE,…")?;
        let seconds = duration(seconds)?;
        let step = |text| rate(text).map(|rate| Segment { seconds, from: rate, to: rate });
        Self::from_segments(rates.split(',').map(step).collect::<Result<_, _>>()?)
    }

    /// Parses `RATE-RATE:SECONDS`: a linear ramp from the first rate to the second.
    pub(crate) fn ramp(text: &str) -> Result<Self, String> {
        let syntax_error = "expected ramp:RATE-RATE:SECONDS";
        let (rates, seconds) = text.split_once(':').ok_or(syntax_error)?;
        let (from, to) = rates.split_once('-').ok_or(syntax_error)?;
        Self::from_segments(vec![Segment { seconds: duration(seconds)?, from: rate(from)?, to: rate(to)? }])
    }

    /// Parses `RATE,PEAK:BATCH_BYTES,FOR`: an endless base rate with a peak of `FOR` seconds every `BATCH_BYTES` seconds.
    pub(crate) fn bursts(text: &str) -> Result<Self, String> {
        let syntax_error = "expected bursts:RATE,PEAK:EVERY,FOR (seconds)";
        let (rates, times) = text.split_once(':').ok_or(syntax_error)?;
        let (base, peak) = rates.split_once(',').ok_or(syntax_error)?;
        let (every, length) = times.split_once(',').ok_or(syntax_error)?;
        let (base, peak, every, length) = (rate(base)?, rate(peak)?, duration(every)?, duration(length)?);
        if length >= every {
            return Err(format!("burst length {length} s must be shorter than the period {every} s"));
        }
        let quiet = Segment { seconds: every - length, from: base, to: base };
        let curve = Self::from_segments(vec![quiet, Segment { seconds: length, from: peak, to: peak }])?;
        Ok(Self { repeats: true, ..curve })
    }

    /// Parses a [CSV](csv_rows) of `seconds,rate`. Each rate applies until the time in the next row. The last row
    /// marks the end, and its rate is ignored.
    pub(crate) fn replay(csv: &Text<'_>) -> Result<Self, String> {
        let mut points: Vec<(f64, f64)> = Vec::new();
        for row in csv_rows::parse(csv)? {
            let line_error = |reason: String| format!("line {}: {reason}", row.line);
            let seconds = parse_number(&row.seconds, 0.0, SECONDS_MAX).map_err(line_error)?;
            let rate = rate(&row.rate).map_err(line_error)?;
            match points.last() {
                None if seconds != 0.0 => {
                    return Err(line_error("the first line must start at second 0".to_owned()));
                }
                Some((before, _)) if *before >= seconds => {
                    return Err(line_error(format!("times must increase, but {seconds} follows {before}")));
                }
                _ => points.push((seconds, rate)),
            }
        }
        if points.len() < 2 {
            return Err("a curve needs at least two lines, for its start and its end".to_owned());
        }
        let segment =
            |pair: &[(f64, f64)]| Segment { seconds: pair[1].0 - pair[0].0, from: pair[0].1, to: pair[0].1 };
        Self::from_segments(points.windows(2).map(segment).collect())
    }

    fn from_segments(segments: Vec<Segment>) -> Result<Self, String> {
        if segments.len() > CURVE_SEGMENTS_MAX {
            return Err(format!("a curve can have at most {CURVE_SEGMENTS_MAX} segments"));
        }
        if segments.iter().map(Segment::records).sum::<f64>() <= 0.0 {
            return Err("no records would be produced: all rates are 0".to_owned());
        }
        Ok(Self { segments, repeats: false })
    }

    /// Returns the duration in seconds, or `None` if the curve is endless.
    pub(crate) fn seconds(&self) -> Option<f64> {
        let seconds: f64 = self.segments.iter().map(|segment| segment.seconds).sum();
        (!self.repeats && seconds.is_finite()).then_some(seconds)
    }

    /// Returns the time in seconds by which `records` records are due, or `None` if the curve ends first.
    /// Calls that share a `cursor` must not decrease `records`.
    pub(crate) fn time_of(&self, cursor: &mut CurveCursor, records: f64) -> Option<f64> {
        loop {
            let segment = self.segments.get(cursor.segment)?;
            let (within, segment_records) = (records - cursor.records_before, segment.records());
            if within < segment_records {
                return Some(cursor.segment_start_s + segment.time_of(within));
            }
            cursor.segment_start_s += segment.seconds;
            cursor.records_before += segment_records;
            cursor.segment += 1;
            if self.repeats && cursor.segment == self.segments.len() {
                cursor.segment = 0;
            }
        }
    }

    /// Returns a human-readable description of the first segments.
    pub(crate) fn describe(&self) -> String {
        let mut text = String::new();
        for segment in self.segments.iter().take(4) {
            let _ = if segment.seconds.is_infinite() {
                write!(text, "{}/s", segment.from)
            } else if segment.is_steady() {
                write!(text, "{}/s for {} s, ", segment.from, segment.seconds)
            } else {
                write!(text, "{}/s to {}/s in {} s, ", segment.from, segment.to, segment.seconds)
            };
        }
        if self.segments.len() > 4 {
            text.push('…');
        }
        text.trim_end_matches(", ").to_owned()
    }
}

fn rate(text: &str) -> Result<f64, String> {
    parse_number(text, 0.0, RATE_MAX)
}

fn duration(text: &str) -> Result<f64, String> {
    parse_number(text, 0.001, SECONDS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the due time of each record, up to the end of the curve or 100,000 records.
    fn times(curve: &RateCurve) -> Vec<f64> {
        let mut cursor = CurveCursor::default();
        (0..100_000).map_while(|record| curve.time_of(&mut cursor, f64::from(record))).collect()
    }

    fn between(times: &[f64], from: f64, to: f64) -> usize {
        times.iter().filter(|time| (from..to).contains(*time)).count()
    }

    #[test]
    fn steps_hold_each_rate_for_its_duration() {
        let curve = RateCurve::steps("10:100,0,300").unwrap();
        let times = times(&curve);
        assert_eq!(curve.seconds(), Some(30.0));
        assert_eq!((between(&times, 0.0, 10.0), between(&times, 10.0, 20.0)), (1000, 0));
        assert_eq!((between(&times, 20.0, 30.0), times.len()), (3000, 4000));
        assert!((times[1] - 0.01).abs() < 1e-9 && (times[1000] - 20.0).abs() < 1e-9);
    }

    #[test]
    fn ramp_is_linear_in_both_directions() {
        for (text, early, late) in [("0-1000:10", 1250, 3750), ("1000-0:10", 3750, 1250)] {
            let times = times(&RateCurve::ramp(text).unwrap());
            assert!(between(&times, 0.0, 5.0).abs_diff(early) <= 1, "{text}");
            assert!(between(&times, 5.0, 10.0).abs_diff(late) <= 1, "{text}");
            assert!(times.windows(2).all(|pair| pair[0] <= pair[1]), "{text}");
        }
    }

    #[test]
    fn bursts_repeat() {
        let times = times(&RateCurve::bursts("10,1000:5,1").unwrap());
        for burst in 0..10 {
            let start = 5.0 * f64::from(burst);
            assert!(between(&times, start, start + 4.0).abs_diff(40) <= 1, "{burst}");
            assert!(between(&times, start + 4.0, start + 5.0).abs_diff(1000) <= 1, "{burst}");
        }
    }

    fn replay(csv: impl AsRef<[u8]>) -> Result<RateCurve, String> {
        RateCurve::replay(&Text::decode(csv.as_ref()))
    }

    #[test]
    fn curve_is_read_as_spreadsheets_write_it() {
        let clean = replay("0,1500\n0.5,0\n").unwrap();
        for csv in [
            &b"\xef\xbb\xbfSeconds,RATE\r\n0,1500\r\n0.5,0\r\n,\r\n"[..],
            b"\xff\xfe0\0\t\x001\x005\x000\x000\0\n\0.\x005\0\t\x000\0",
            b"\"seconds\", \"rate\"\r\"0\", \"1500\"\r\"0.5\",\"0\"",
            b"sep=;\nseconds;rate;\n0,0;1500;\n;;\n0,5;0;\n",
            b"  # gro\xdf; \"late\n0,\t1500\n0.5,\t0",
            b"Monday,,\n,,\nnote,rate,seconds\n\"a, b\nc\",1500,0\n,0,0.5",
        ] {
            assert_eq!(replay(csv), Ok(clean.clone()), "{}", csv.escape_ascii());
        }
    }

    #[test]
    fn ambiguous_or_undecodable_cell_is_an_error_with_its_line() {
        for (csv, reason) in [
            (&b"# a\n\n0;1.500\n5;0"[..], "line 3: \"1.500\" is ambiguous"),
            (b"0,\"1,500\"\n5,0", "line 1: \"1,500\" is ambiguous"),
            (b"seconds,rate\n0,1,500\n5,0", "line 2: expected"),
            (b"0,1\n#N/A,2\n5,0", "line 2: \"#N/A\" is not a number"),
            (b"minutes,rate\n0,1\n5,0", "line 1: expected"),
            (b"0,1\r\n\r\n5,1\xa0000", "line 3 is not valid UTF-8"),
        ] {
            let error = replay(csv).unwrap_err();
            assert!(error.starts_with(reason), "{error}");
        }
    }

    #[test]
    fn replays_csv_curve() {
        let curve = replay("seconds,rate\n# at night\n0,10\n\n10, 100\n20,0\n").unwrap();
        let times = times(&curve);
        assert_eq!((between(&times, 0.0, 10.0), between(&times, 10.0, 20.0), times.len()), (100, 1000, 1100));
        for (bad, reason) in [
            ("", "two lines"),
            ("0,1", "two lines"),
            ("0,1\n5,x", "line 2"),
            ("1,1\n2,1", "second 0"),
            ("0,1\n3,1\n3,2", "line 3"),
            ("0,0\n5,0", "all rates are 0"),
        ] {
            let error = replay(bad).unwrap_err();
            assert!(error.contains(reason), "{bad:?}: {error}");
        }
    }

    #[test]
    fn rejects_invalid_curves() {
        for bad in ["", "10", "10:", "10:-1", "0:5", "10:0,0", "10:nan"] {
            assert!(RateCurve::steps(bad).is_err(), "{bad}");
        }
        for bad in ["", "5:5", "1-2", "1-2:0", "0-0:5"] {
            assert!(RateCurve::ramp(bad).is_err(), "{bad}");
        }
        for bad in ["", "1,2", "1,2:3", "1,2:3,3", "0,0:3,1"] {
            assert!(RateCurve::bursts(bad).is_err(), "{bad}");
        }
    }
}
