//! Sorts runs and summarizes them as text or JSON.

use serde_json::{Map, Value, json};

use super::{display_name, latency};
use crate::metrics;
use crate::number::{compact, significant};
use crate::run::Run;

/// Sorts by command, then by requested rate with unthrottled runs last, then by start time.
pub(crate) fn sort(runs: &mut [Run]) {
    runs.sort_by_cached_key(|run| {
        let rate: f64 = run.parts.iter().filter_map(|part| part.settings.get("rate")?.as_f64()).sum();
        (run.command.clone(), if rate > 0.0 { rate as u64 } else { u64::MAX }, run.started_unix_ms)
    });
}

/// Summarizes throughput, latency and which runs missed the target. The target applies to end-to-end latency
/// if it was measured, and otherwise to produce latency.
pub(crate) fn summary(runs: &[Run], target_ms: Option<f64>) -> String {
    let p99 =
        |run: &Run, name| run.parts.iter().filter_map(|part| latency(part, name)?.at(99.0)).reduce(f64::max);
    let parts = runs.iter().flat_map(|run| &run.parts);
    let rates =
        parts.filter_map(|part| part.result("value_mb_per_s").or_else(|| part.result("batch_mb_per_s")));
    let mut clauses =
        vec![if runs.len() == 1 { "One run".to_owned() } else { format!("{} runs", runs.len()) }];
    clauses.extend(span(rates).map(|span| format!("{span} MB/s")));
    for name in ["produce", "end_to_end"] {
        let span = span(runs.iter().filter_map(|run| p99(run, name)));
        clauses.extend(span.map(|span| format!("{} p99 {span} ms", display_name(name))));
    }
    let mut sentences = vec![clauses.join(", ")];
    let target_latency = |run: &Run| p99(run, "end_to_end").or_else(|| p99(run, "produce"));
    if let Some(target) = target_ms.filter(|_| runs.iter().any(|run| target_latency(run).is_some())) {
        let late = runs.iter().filter(|run| target_latency(run).is_some_and(|ms| ms > target));
        let late: Vec<&str> = late.map(|run| run.label.as_str()).collect();
        let verdict =
            if late.is_empty() { "met".to_owned() } else { format!("missed by: {}", late.join(", ")) };
        sentences.push(format!("The p99 target of {} ms is {verdict}", compact(target)));
    }
    let with_warnings: Vec<&str> =
        runs.iter().filter(|run| !run.warnings().is_empty()).map(|run| run.label.as_str()).collect();
    if !with_warnings.is_empty() {
        sentences.push(format!("Runs with caveats: {}", with_warnings.join(", ")));
    }
    sentences.join(". ") + "."
}

pub(crate) fn json(runs: &[Run]) -> Value {
    let entries = runs.iter().map(|run| {
        let values: Map<String, Value> =
            metrics::extract(run).into_iter().map(|metric| (metric.name, json!(metric.value))).collect();
        json!({"run": run.label, "figures": values, "doubts": run.warnings()})
    });
    json!({"kind": "runs", "format": 1, "runs": entries.collect::<Value>()})
}

fn span(values: impl Iterator<Item = f64> + Clone) -> Option<String> {
    let (min, max) = (significant(values.clone().reduce(f64::min)?), significant(values.reduce(f64::max)?));
    Some(if min == max { min } else { format!("{min} to {max}") })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::samples::{RunParams, run};

    #[test]
    fn sorts_by_rate_and_lists_runs_that_miss_the_target() {
        let at = |label, rate, p99_ms| run(label, RunParams { rate, p99_ms, ..RunParams::default() });
        let mut runs = [at("flat", 0.0, 80.0), at("2000", 2000.0, 30.0), at("500", 500.0, 4.0)];
        sort(&mut runs);
        assert_eq!(runs[0].label, "500");
        assert_eq!(
            summary(&runs, Some(20.0)),
            "3 runs, 200 MB/s, produce p99 4.00 to 80.0 ms. The p99 target of 20 ms is missed by: \
             2000, flat."
        );
        assert!(summary(&runs[..1], Some(20.0)).ends_with("is met."));
    }
}
