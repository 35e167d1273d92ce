//! Decides whether runs had settled.
//!
//! loadgen records that in the run file. Older files are judged here from their time series, by the rule in
//! `loadgen/RUN_FORMAT.md`.

use super::{Interval, Part, Run};
use crate::number::{median, significant};

/// The fewest full intervals from which a part is judged.
const INTERVALS_MIN: usize = 6;

/// The factor by which the record rate may differ between the start and the end of a part.
const RATE_FACTOR_MAX: f64 = 1.2;

/// The median latency may change by this factor, or by [`LATENCY_CHANGE_MAX_MS`].
const LATENCY_FACTOR_MAX: f64 = 1.5;
const LATENCY_CHANGE_MAX_MS: f64 = 1.0;

/// The lag may grow by the records of this many seconds.
const LAG_GROWTH_MAX_S: f64 = 0.5;

/// The fewest runs in which a falling latency counts as a trend.
const TREND_RUNS_MIN: usize = 3;

impl Run {
    /// Returns whether the run is known not to have settled.
    pub(crate) fn is_unsettled(&self) -> bool {
        self.settled == Some(false) || self.unsettled().is_some_and(|reasons| !reasons.is_empty())
    }

    /// Returns why the run had not settled, which is empty if it had. Returns `None` if that is unknown.
    pub(crate) fn unsettled(&self) -> Option<Vec<String>> {
        match (&self.unsettled, self.settled) {
            (Some(reasons), settled) => settled.map(|_| reasons.clone()),
            (None, _) if self.parts.iter().any(Part::has_rate_curve) => None,
            (None, _) => {
                self.parts.iter().filter_map(Part::unsettled).reduce(|all, more| [all, more].concat())
            }
        }
    }
}

impl Part {
    fn has_rate_curve(&self) -> bool {
        self.settings
            .get("arrivals")
            .and_then(|shape| shape.as_str())
            .is_some_and(|shape| shape.contains(':'))
    }

    fn unsettled(&self) -> Option<Vec<String>> {
        let full_s = self.intervals.iter().map(|interval| interval.seconds).fold(0.0, f64::max) * 0.9;
        let is_full = |interval: &&Interval| interval.seconds >= full_s && interval.records > 0.0;
        let full: Vec<&Interval> = self.intervals.iter().filter(is_full).collect();
        if full.len() < INTERVALS_MIN || !["produce", "consume", "latency"].contains(&self.command.as_str()) {
            return None;
        }
        let third = full.len() / 3;
        let ends = |value: &dyn Fn(&Interval) -> Option<f64>| {
            let of =
                |some: &[&Interval]| median(&some.iter().filter_map(|each| value(each)).collect::<Vec<_>>());
            of(&full[..third]).zip(of(&full[full.len() - third..]))
        };
        let mut reasons = Vec::new();
        let mut report = |what: &str, (first, last): (f64, f64), unit: &str| {
            let (first, last) = (significant(first), significant(last));
            reasons.push(format!("the {what} of {} went from {first} to {last} {unit}", self.name));
        };
        let rates = ends(&|interval| Some(interval.records / interval.seconds))?;
        if rates.0.max(rates.1) > RATE_FACTOR_MAX * rates.0.min(rates.1) {
            report("rate", rates, "records/s");
        }
        for latency in &self.latencies {
            let p50 = ends(&|interval| *interval.latencies.get(&latency.name)?.get("p50_ms")?);
            if let Some(p50) = p50.filter(|(first, last)| latencies_differ(*first, *last)) {
                report(&format!("{} p50", latency.name), p50, "ms");
            }
        }
        let lags = ends(&|interval| Some(interval.lag))?;
        if lags.1 - lags.0 > LAG_GROWTH_MAX_S * rates.1 {
            report("lag", lags, "records");
        }
        Some(reasons)
    }
}

fn latencies_differ(one_ms: f64, other_ms: f64) -> bool {
    let (low, high) = (one_ms.min(other_ms), one_ms.max(other_ms));
    high > LATENCY_FACTOR_MAX * low && high - low > LATENCY_CHANGE_MAX_MS
}

/// Returns whether a broker was still warming up across runs of one workload, although each may look steady.
pub(crate) fn keeps_falling(p50s_ms: &[f64]) -> bool {
    p50s_ms.len() >= TREND_RUNS_MIN
        && p50s_ms.is_sorted_by(|earlier, later| earlier > later)
        && latencies_differ(p50s_ms[0], p50s_ms[p50s_ms.len() - 1])
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::run::samples::{RunParams, run_from_json, run_json};

    /// Judges a file without the field, whose intervals have the given records, p50 and lag.
    fn judge(count: u32, arrivals: &str, interval: impl Fn(f64) -> [f64; 3]) -> Option<String> {
        let mut run = run_json(RunParams::default());
        run.as_object_mut().unwrap().retain(|name, _| !name.ends_with("settled"));
        let to_json = |second| {
            let [records, p50_ms, lag] = interval(second);
            json!({"start_s": second, "seconds": 1.0, "records": records, "lag": lag,
                "latencies": {"latency": {"p50_ms": p50_ms}}})
        };
        run["parts"][0]["intervals"] = (0..count).map(f64::from).map(to_json).collect::<Value>();
        run["parts"][0]["settings"]["arrivals"] = json!(arrivals);
        run_from_json("a", &run).unsettled().map(|reasons| reasons.join("; "))
    }

    #[test]
    fn older_files_are_judged_by_their_time_series() {
        let reasons = |interval: fn(f64) -> [f64; 3]| judge(9, "poisson", interval).unwrap();
        assert_eq!(reasons(|second| [1000.0 + second, 0.9 - second / 10.0, second]), "");
        let cold = reasons(|second| [1000.0, 900.0 - 100.0 * second, 0.0]);
        assert_eq!(cold, "the latency p50 of produce went from 800 to 200 ms");
        assert!(reasons(|second| [500.0 + 100.0 * second, 1.0, 0.0]).starts_with("the rate"));
        assert!(reasons(|second| [1000.0, 1.0, 200.0 * second]).starts_with("the lag"));
    }

    #[test]
    fn short_runs_and_rate_curves_are_not_judged() {
        let rising = |second| [1000.0 * (1.0 + second), 1.0, 0.0];
        assert_eq!(judge(5, "constant", rising), None);
        assert_eq!(judge(9, "ramp:0-9000:9", rising), None);
    }
}
