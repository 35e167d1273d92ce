//! Judges one step from its run file, which has the same form with and without workers.

use std::collections::BTreeMap;

use serde_derive::{Deserialize, Serialize};
use serde_json::Value;

use crate::settling::median;
use crate::summary::number;

/// The fraction of the scheduled records that a broker must acknowledge to have kept up.
const COMPLETED_FRACTION_MIN: f64 = 0.99;

/// A lag that grows by the records of this many seconds shows a rate that cannot be sustained.
const LAG_GROWTH_S: f64 = 0.5;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Verdict {
    Kept,
    /// The broker missed the target or did not keep up.
    Missed,
    /// loadgen was the bottleneck.
    Client,
    Unsettled,
    /// The run was interrupted or failed, which ends the search.
    Failed,
}

impl Verdict {
    /// Returns whether the step ran to its end without measuring the broker reliably.
    pub(super) fn is_inconclusive(self) -> bool {
        matches!(self, Self::Client | Self::Unsettled)
    }
}

/// A finished step.
#[derive(Debug, Serialize)]
pub(super) struct Step {
    /// The factor for the scenario's rates.
    pub(super) scale: f64,
    /// The records per second that all producers were asked for; for a rate curve, its mean.
    pub(super) rate: f64,
    pub(super) p99_ms: Option<f64>,
    pub(super) verdict: Verdict,
    /// The reason for the verdict, as a clause.
    pub(super) description: String,
    /// Whether the load was sustained within the target, whatever the verdict.
    #[serde(skip)]
    pub(super) met_target: bool,
    #[serde(skip)]
    pub(super) is_known_settled: bool,
}

/// The fields of a run file that decide the verdict.
#[derive(Deserialize)]
pub(super) struct StepRun {
    interrupted: bool,
    faults: Vec<String>,
    settled: Option<bool>,
    unsettled: Vec<String>,
    #[serde(default)]
    warnings: Vec<String>,
    parts: Vec<StepPart>,
}

#[derive(Deserialize)]
struct StepPart {
    name: String,
    command: String,
    start_s: f64,
    seconds: f64,
    settings: BTreeMap<String, Value>,
    results: BTreeMap<String, Value>,
    intervals: Vec<Interval>,
}

#[derive(Deserialize)]
struct Interval {
    lag: f64,
    latencies: BTreeMap<String, BTreeMap<String, Option<f64>>>,
}

impl StepRun {
    pub(super) fn judge(&self, scale: f64, target_ms: f64) -> Step {
        let slowest = self.slowest(&["end_to_end"]).or_else(|| self.slowest(&["produce", "latency"]));
        let (verdict, description) = match self.verdict(slowest, target_ms) {
            // A slow client only adds latency, so it casts no doubt on a step that kept the target.
            (Verdict::Missed | Verdict::Unsettled, _) if !self.warnings.is_empty() => {
                (Verdict::Client, self.warnings.join("; "))
            }
            found => found,
        };
        Step {
            scale,
            rate: self.parts.iter().filter_map(StepPart::requested_rate).sum(),
            p99_ms: slowest.map(|slowest| slowest.p99_ms),
            verdict,
            description,
            met_target: slowest.is_some_and(|slowest| slowest.p99_ms <= target_ms)
                && self.overload().is_none(),
            is_known_settled: self.settled.is_some(),
        }
    }

    fn verdict(&self, slowest: Option<Slowest<'_>>, target_ms: f64) -> (Verdict, String) {
        if self.interrupted {
            return (Verdict::Failed, "the step was interrupted".to_owned());
        }
        if !self.faults.is_empty() {
            return (Verdict::Failed, format!("the step failed: {}", self.faults.join("; ")));
        }
        if let Some(reason) = self.overload() {
            return (Verdict::Missed, reason);
        }
        let Some(Slowest { part, latency, p99_ms }) = slowest else {
            return (Verdict::Failed, "no latency was measured".to_owned());
        };
        // More time would not help a latency that is above the target and rising.
        let p99_of = |interval: &Interval| *interval.latencies.get(latency)?.get("p99_ms")?;
        let trend = part.trend(p99_of);
        let is_worsening =
            p99_ms > target_ms && trend.is_some_and(|(first, last)| last > target_ms && last >= first);
        if self.settled == Some(false) && !is_worsening {
            return (Verdict::Unsettled, format!("the step had not settled: {}", self.unsettled.join("; ")));
        }
        // A short transient, such as a group that forms, spoils the p99 without moving the medians.
        let (early, late) = part.intervals.split_at(part.intervals.len() / 2);
        let is_slow = |p99_ms: f64| p99_ms > target_ms;
        if is_slow(p99_ms)
            && early.iter().find_map(p99_of).is_some_and(is_slow)
            && !late.iter().filter_map(p99_of).any(is_slow)
        {
            let reason = "the step had not settled: it missed the target only at its start";
            return (Verdict::Unsettled, reason.to_owned());
        }
        let verdict = if p99_ms <= target_ms { Verdict::Kept } else { Verdict::Missed };
        (verdict, format!("the p99 was {} ms", number(p99_ms)))
    }

    fn overload(&self) -> Option<String> {
        self.parts.iter().find_map(|part| part.overload().or_else(|| self.shortfall(part)))
    }

    /// Describes how `part` consumed less than was produced while it ran, which its own lag need not show.
    fn shortfall(&self, part: &StepPart) -> Option<String> {
        if part.command != "consume" || part.is_meant_to_lag() {
            return None;
        }
        let produced = |other: &StepPart| {
            let end_s = (part.start_s + part.seconds).min(other.start_s + other.seconds);
            let shared_s = end_s - part.start_s.max(other.start_s) - LAG_GROWTH_S;
            let feeds = other.command != "consume" && other.results.get("topic") == part.results.get("topic");
            (feeds && shared_s > 0.0).then_some(other.result("records")? * shared_s / other.seconds)
        };
        // Parts with one group divide its records.
        let is_peer = |other: &&StepPart| {
            let same = |key| other.results.get(key) == part.results.get(key);
            other.name == part.name || (part.results.contains_key("group") && same("group") && same("topic"))
        };
        let records: f64 = self.parts.iter().filter(is_peer).filter_map(|peer| peer.result("records")).sum();
        let due = self.parts.iter().filter_map(produced).sum::<f64>() * part.result("groups").unwrap_or(1.0);
        (records < due * COMPLETED_FRACTION_MIN)
            .then(|| format!("{} consumed only {records} of at least {due:.0} records", part.name))
    }

    /// Returns the highest p99 that any part has for one of `latencies`.
    fn slowest(&self, latencies: &[&'static str]) -> Option<Slowest<'_>> {
        let measured =
            self.parts.iter().flat_map(|part| latencies.iter().map(move |latency| (part, *latency)));
        let measured = measured.filter_map(|(part, latency)| {
            let p99_ms = part.result(&format!("{latency}_p99_ms")).filter(|ms| *ms > 0.0)?;
            Some(Slowest { part, latency, p99_ms })
        });
        measured.max_by(|one, other| one.p99_ms.total_cmp(&other.p99_ms))
    }
}

#[derive(Clone, Copy)]
struct Slowest<'a> {
    part: &'a StepPart,
    latency: &'static str,
    p99_ms: f64,
}

impl StepPart {
    fn result(&self, name: &str) -> Option<f64> {
        self.results.get(name)?.as_f64()
    }

    /// Returns `None` unless the part produces on a schedule.
    fn requested_rate(&self) -> Option<f64> {
        let (due, seconds) = (self.result("records_due")?, self.result("seconds")?);
        let constant = self.settings.get("rate").and_then(Value::as_f64).filter(|rate| *rate > 0.0);
        constant.or((seconds > 0.0).then(|| due / seconds))
    }

    /// Describes how the part fell behind, if it did.
    fn overload(&self) -> Option<String> {
        let (name, records) = (&self.name, self.result("records")?);
        if let Some(due) = self.result("records_due").filter(|due| records < due * COMPLETED_FRACTION_MIN) {
            return Some(format!(
                "only {:.0}% of the records of {name} were acknowledged",
                (100.0 * records / due).floor()
            ));
        }
        let (first, last) = self.trend(|interval| Some(interval.lag))?;
        (!self.is_meant_to_lag() && last - first > LAG_GROWTH_S * self.result("records_per_s")?)
            .then(|| format!("the lag of {name} grew to {} records", number(last)))
    }

    /// Returns whether the part is a consumer with a rate or a backlog.
    fn is_meant_to_lag(&self) -> bool {
        let is_set = |key| self.settings.get(key).and_then(Value::as_f64).unwrap_or(0.0) > 0.0;
        self.command == "consume" && (is_set("rate") || is_set("backlog_records"))
    }

    /// Returns the medians of a value in the first and the last third of the intervals.
    fn trend(&self, value: impl Fn(&Interval) -> Option<f64>) -> Option<(f64, f64)> {
        let third = self.intervals.len() / 3;
        let of = |intervals: &[Interval]| median(intervals.iter().filter_map(&value).collect());
        of(&self.intervals[..third]).zip(of(&self.intervals[self.intervals.len() - third..]))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Judges a producer at 1,000 records/s and its consumer against 10 ms. `at` gives each second's p99 and lag.
    fn verdict(at: fn(f64) -> (f64, f64), change: impl Fn(&mut Value)) -> Verdict {
        let interval =
            |second| json!({"lag": at(second).1, "latencies": {"end_to_end": {"p99_ms": at(second).0}}});
        let mut run = json!({"interrupted": false, "faults": [], "settled": true, "unsettled": [], "parts": [
            {"name": "in", "command": "produce", "start_s": 0, "seconds": 9,
                "settings": {"rate": 1000}, "intervals": [],
                "results": {"records": 9000, "records_due": 9000, "seconds": 9, "latency_p99_ms": 1.0}},
            {"name": "out", "command": "consume", "start_s": 0, "seconds": 9,
                "settings": {}, "intervals": (0..9).map(f64::from).map(interval).collect::<Value>(),
                "results": {"records": 9000, "records_per_s": 1000, "end_to_end_p99_ms": at(0.0).0.max(at(8.0).0)}},
        ]});
        change(&mut run);
        let step = serde_json::from_value::<StepRun>(run).unwrap().judge(1.0, 10.0);
        assert!((step.rate - 1000.0).abs() < 1e-9);
        step.verdict
    }

    #[test]
    fn end_to_end_latency_decides_a_settled_step() {
        assert_eq!(verdict(|_| (10.0, 5.0), |_| {}), Verdict::Kept);
        assert_eq!(verdict(|_| (11.0, 5.0), |_| {}), Verdict::Missed);
    }

    #[test]
    fn overload_is_a_miss_but_warming_up_is_not() {
        let unsettled = |run: &mut Value| run["settled"] = json!(false);
        assert_eq!(verdict(|second| (1.0, 500.0 * second), unsettled), Verdict::Missed);
        assert_eq!(verdict(|second| (10.0 * second, 5.0), unsettled), Verdict::Missed);
        assert_eq!(
            verdict(|_| (1.0, 5.0), |run| run["parts"][0]["results"]["records"] = json!(8000)),
            Verdict::Missed
        );
        assert_eq!(verdict(|second| (900.0 - 100.0 * second, 5.0), unsettled), Verdict::Unsettled);
        assert_eq!(
            verdict(|second| (if second < 1.0 { 3000.0 } else { 1.0 }, 5.0), |_| {}),
            Verdict::Unsettled
        );
        assert_eq!(verdict(|second| (9.0 - second, 5.0), unsettled), Verdict::Unsettled);
    }

    #[test]
    fn busy_client_or_failure_says_nothing_about_the_broker() {
        let overloaded = |second| (100.0 * second, 500.0 * second);
        assert_eq!(verdict(overloaded, |run| run["warnings"] = json!(["busy"])), Verdict::Client);
        assert_eq!(verdict(overloaded, |run| run["faults"] = json!(["a worker died"])), Verdict::Failed);
        assert_eq!(verdict(|_| (1.0, 5.0), |run| run["interrupted"] = json!(true)), Verdict::Failed);
    }

    #[test]
    fn consumers_that_miss_records_have_not_kept_up() {
        let half = |run: &mut Value| run["parts"][1]["results"]["records"] = json!(4500);
        assert_eq!(verdict(|_| (1.0, 0.0), half), Verdict::Missed);
        let started_late = |run: &mut Value| {
            half(run);
            run["parts"][1]["start_s"] = json!(4.5);
        };
        assert_eq!(verdict(|_| (1.0, 0.0), started_late), Verdict::Kept);
    }
}
