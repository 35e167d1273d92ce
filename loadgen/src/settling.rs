//! Judges from a run's intervals whether it had settled, so that a longer run would give the same results.
//!
//! The first and the last third of a part are compared by their medians, which a single stall does not move.

use serde_derive::Serialize;

use crate::part::Part;
use crate::recorder::{IntervalRecord, PartRecord};
use crate::report::Value;

/// The fewest intervals from which a part is judged.
const INTERVALS_MIN: usize = 6;
/// The fraction by which the record rate may change.
const RATE_CHANGE_MAX: f64 = 0.2;
/// A median latency has changed if it did so by this factor, and also by [`LATENCY_NOISE_MS`].
const LATENCY_FACTOR_MAX: f64 = 1.5;
const LATENCY_NOISE_MS: f64 = 1.0;
/// The lag may grow by the records of this time.
const LAG_GROWTH_MAX_S: f64 = 0.5;

/// The fields `settled` and `unsettled` of the run file.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Settling {
    /// `None` if the run is too short to tell, or its load is meant to change.
    pub(crate) settled: Option<bool>,
    pub(crate) unsettled: Vec<String>,
}

impl Settling {
    pub(crate) fn judge(parts: &[Part], records: &[PartRecord]) -> Self {
        let mut settling = Self::default();
        if parts.iter().any(|part| part.command.is_steady() == Some(false)) {
            return settling;
        }
        for (part, record) in parts.iter().zip(records) {
            let producers = parts.iter().zip(records).filter(|(other, _)| other.feeds(part));
            let fed_until_s = producers.map(|(_, other)| other.start_s + other.seconds).reduce(f64::max);
            if let Some(changes) =
                part.command.is_steady().and_then(|_| changes(&record.intervals, fed_until_s))
            {
                settling.unsettled.extend(changes.iter().map(|change| format!("{}: {change}", part.name)));
                settling.settled = Some(settling.unsettled.is_empty());
            }
        }
        settling
    }
}

/// Describes what changed during a part, or returns `None` if it is too short or idle. Silence counts as a change,
/// except after `fed_until_s`, when the producers of a consumer ended.
fn changes(intervals: &[IntervalRecord], fed_until_s: Option<f64>) -> Option<Vec<String>> {
    let length = intervals.iter().map(|interval| interval.seconds).fold(0.0, f64::max);
    let is_fed = |interval: &IntervalRecord| fed_until_s.is_none_or(|until_s| interval.start_s < until_s);
    let last_busy = intervals
        .iter()
        .rposition(|interval| interval.records > 0 || interval.lag > 0 || is_fed(interval))?;
    let full: Vec<_> =
        intervals[..=last_busy].iter().filter(|interval| interval.seconds > 0.9 * length).collect();
    if full.len() < INTERVALS_MIN {
        return None;
    }
    let third = full.len() / 3;
    let medians = |value: &dyn Fn(&IntervalRecord) -> Option<f64>| {
        let of =
            |intervals: &[&IntervalRecord]| median(intervals.iter().filter_map(|each| value(each)).collect());
        of(&full[..third]).zip(of(&full[full.len() - third..]))
    };
    let mut changes = Vec::new();
    let (first, last) = medians(&|interval| Some(interval.records as f64 / interval.seconds))?;
    let rate = first.max(last);
    // Three standard deviations of random arrivals, which matter at low rates.
    let noise = 3.0 * (rate / length).sqrt();
    if (last - first).abs() > (RATE_CHANGE_MAX * rate).max(noise) {
        changes.push(format!("the rate went from {first:.0} to {last:.0} records/s"));
    }
    let names: std::collections::BTreeSet<_> =
        full.iter().flat_map(|interval| interval.latencies.keys()).collect();
    for name in names {
        if let Some((first, last)) = medians(&|interval| p50_ms(interval, name))
            && first.max(last) > LATENCY_FACTOR_MAX * first.min(last)
            && (last - first).abs() > LATENCY_NOISE_MS
        {
            changes.push(format!("the p50 of {name} went from {first:.1} to {last:.1} ms"));
        }
    }
    let (first, last) = medians(&|interval| Some(interval.lag as f64))?;
    if last - first > (LAG_GROWTH_MAX_S * rate).max(noise) {
        changes.push(format!("the lag grew from {first:.0} to {last:.0} records"));
    }
    (rate > 0.0 || !changes.is_empty()).then_some(changes)
}

fn p50_ms(interval: &IntervalRecord, latency: &str) -> Option<f64> {
    interval.latencies.get(latency)?.0.iter().find_map(|(name, value)| match value {
        Value::Number(ms) if name == "p50_ms" => Some(*ms),
        _ => None,
    })
}

pub(crate) fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    Some(f64::midpoint(*values.get(values.len() / 2)?, values[(values.len() - 1) / 2]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::Rows;

    /// Judges `count` intervals, whose records, p50 and lag `at` gives.
    fn judge(count: u64, at: fn(u64) -> (u64, f64, u64)) -> Option<String> {
        let interval = |number| {
            let (records, p50_ms, lag) = at(number);
            let latencies = [("latency", Rows(vec![("p50_ms".to_owned(), Value::Number(p50_ms))]))].into();
            IntervalRecord {
                start_s: number as f64,
                seconds: 1.0,
                records,
                lag,
                latencies,
                ..IntervalRecord::default()
            }
        };
        changes(&(0..count).map(interval).collect::<Vec<_>>(), Some(20.0)).map(|changes| changes.join("; "))
    }

    #[test]
    fn noise_and_a_single_stall_are_settled() {
        assert_eq!(judge(9, |at| if at == 7 { (0, 900.0, 5000) } else { (5000, 2.0, 3) }).unwrap(), "");
        assert_eq!(judge(9, |at| (5 + at / 3, 0.2 + at as f64 / 10.0, at / 2)).unwrap(), "");
    }

    #[test]
    fn trends_are_not_settled() {
        let warming = judge(9, |at| (5000, 900.0 / (at + 1) as f64, 0)).unwrap();
        assert_eq!(warming, "the p50 of latency went from 450.0 to 112.5 ms");
        assert_eq!(
            judge(9, |at| (5000 - 300 * at, 2.0, 0)).unwrap(),
            "the rate went from 4700 to 2900 records/s"
        );
        assert_eq!(judge(9, |at| (5000, 2.0, 1000 * at)).unwrap(), "the lag grew from 1000 to 7000 records");
    }

    #[test]
    fn short_or_idle_part_is_not_judged() {
        assert_eq!(judge(5, |_| (5000, 2.0, 0)), None);
        assert_eq!(judge(20, |at| (if at == 9 { 5000 } else { 0 }, 2.0, 0)), None);
    }

    #[test]
    fn silence_is_settled_only_after_the_producers_end() {
        assert_eq!(judge(40, |at| (if at < 20 { 5000 } else { 0 }, 2.0, 0)).unwrap(), "");
        let stalled = judge(20, |at| (if at < 11 { 5000 } else { 0 }, 2.0, 0)).unwrap();
        assert_eq!(stalled, "the rate went from 5000 to 0 records/s");
    }
}
