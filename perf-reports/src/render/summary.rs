//! Sorts runs and summarizes them as text or JSON.

use serde_json::{Map, Value, json};

use super::charts::display_name;
use super::{requested_rate, searches};
use crate::metrics;
use crate::number::{compact, significant};
use crate::run::Run;

/// Sorts by command, then by requested rate with unthrottled runs last, then by start time.
pub(crate) fn sort(runs: &mut [Run]) {
    runs.sort_by_cached_key(|run| (run.command.clone(), requested_rate(run), run.started_unix_ms));
}

/// Returns one line with the conclusion of each search, and one about all other runs.
pub(crate) fn summary(runs: &[Run], target_ms: Option<f64>) -> String {
    let mut lines: Vec<String> = searches::group(runs).iter().map(searches::Search::conclusion).collect();
    let others: Vec<&Run> = runs.iter().filter(|run| run.limit.is_none()).collect();
    if !others.is_empty() {
        lines.push(summarize(&others, target_ms));
    }
    lines.join("\n")
}

/// Summarizes throughput, latency and which runs missed the target.
fn summarize(runs: &[&Run], target_ms: Option<f64>) -> String {
    let rates = runs.iter().filter_map(|run| run.payload_mb_per_s());
    let mut clauses =
        vec![if runs.len() == 1 { "One run".to_owned() } else { format!("{} runs", runs.len()) }];
    clauses.extend(span(rates).map(|span| format!("{span} MB/s")));
    for name in ["produce", "end_to_end"] {
        let span = span(runs.iter().filter_map(|run| run.p99_ms(name)));
        clauses.extend(span.map(|span| format!("{} p99 {span} ms", display_name(name))));
    }
    let mut sentences = vec![clauses.join(", ")];
    if let Some(target) = target_ms {
        let labels = |selects: &dyn Fn(&Run) -> bool| {
            let labels = runs.iter().filter(|run| selects(run)).map(|run| run.label.as_str());
            labels.collect::<Vec<_>>().join(", ")
        };
        let late = labels(&|run| run.main_p99_ms().is_some_and(|ms| ms > target));
        // The latencies of a failed run lack the records that never arrived.
        let unknown = labels(&|run| run.main_p99_ms().is_none_or(|ms| run.failed && ms <= target));
        let verdict = match (late.is_empty(), unknown.is_empty()) {
            (true, true) => "met".to_owned(),
            (true, false) => format!("unknown for: {unknown}"),
            (false, true) => format!("missed by: {late}"),
            (false, false) => format!("missed by: {late}, and unknown for: {unknown}"),
        };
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
        let limit = run.limit.as_ref().map(|step| &step.conclusion);
        json!({"run": run.label, "figures": values, "doubts": run.warnings(), "limit": limit})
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
        runs[0].failed = true;
        runs[1].parts[0].latencies.clear();
        assert!(summary(&runs[..2], Some(20.0)).contains("is unknown for: 500, 2000."));
    }
}
