//! Runs in a sentence, in their order, and for programs.

use serde_json::{Map, Value, json};

use super::{latency, words};
use crate::figures;
use crate::number::{brief, short};
use crate::run::Run;

/// By command, then by the rate that was asked for, flat out last, then by time.
pub(crate) fn sort(runs: &mut [Run]) {
    runs.sort_by_cached_key(|run| {
        let rate: f64 = run.parts.iter().filter_map(|part| part.settings.get("rate")?.as_f64()).sum();
        (run.command.clone(), if rate > 0.0 { rate as u64 } else { u64::MAX }, run.started_unix_ms)
    });
}

/// How much, how late, and who kept the target: by the latency from end to end where there is one, else that of produce.
pub(crate) fn summary(runs: &[Run], target_ms: Option<f64>) -> String {
    let p99 =
        |run: &Run, name| run.parts.iter().filter_map(|part| latency(part, name)?.at(99.0)).reduce(f64::max);
    let parts = runs.iter().flat_map(|run| &run.parts);
    let rates =
        parts.filter_map(|part| part.result("value_mb_per_s").or_else(|| part.result("batch_mb_per_s")));
    let mut found = vec![if runs.len() == 1 { "One run".to_owned() } else { format!("{} runs", runs.len()) }];
    found.extend(span(rates).map(|span| format!("{span} MB/s")));
    for name in ["produce", "end_to_end"] {
        let span = span(runs.iter().filter_map(|run| p99(run, name)));
        found.extend(span.map(|span| format!("{} p99 {span} ms", words(name))));
    }
    let mut sentences = vec![found.join(", ")];
    let judged = |run: &Run| p99(run, "end_to_end").or_else(|| p99(run, "produce"));
    if let Some(target) = target_ms.filter(|_| runs.iter().any(|run| judged(run).is_some())) {
        let late = runs.iter().filter(|run| judged(run).is_some_and(|ms| ms > target));
        let late: Vec<&str> = late.map(|run| run.label.as_str()).collect();
        let verdict =
            if late.is_empty() { "kept".to_owned() } else { format!("missed by: {}", late.join(", ")) };
        sentences.push(format!("A p99 of {} ms is {verdict}", brief(target)));
    }
    let doubtful: Vec<&str> =
        runs.iter().filter(|run| !run.doubts().is_empty()).map(|run| run.label.as_str()).collect();
    if !doubtful.is_empty() {
        sentences.push(format!("In doubt: {}", doubtful.join(", ")));
    }
    sentences.join(". ") + "."
}

pub(crate) fn json(runs: &[Run]) -> Value {
    let each = runs.iter().map(|run| {
        let figures: Map<String, Value> =
            figures::of(run).into_iter().map(|figure| (figure.name, json!(figure.value))).collect();
        json!({"run": run.label, "figures": figures, "doubts": run.doubts()})
    });
    json!({"kind": "runs", "format": 1, "runs": each.collect::<Value>()})
}

fn span(values: impl Iterator<Item = f64> + Clone) -> Option<String> {
    let (least, most) = (short(values.clone().reduce(f64::min)?), short(values.reduce(f64::max)?));
    Some(if least == most { least } else { format!("{least} to {most}") })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::samples::{Made, run};

    #[test]
    fn runs_stand_by_their_rate_and_those_over_the_target_are_named() {
        let at = |label, rate, p99_ms| run(label, Made { rate, p99_ms, ..Made::default() });
        let mut runs = [at("flat", 0.0, 80.0), at("2000", 2000.0, 30.0), at("500", 500.0, 4.0)];
        sort(&mut runs);
        assert_eq!(runs[0].label, "500");
        assert_eq!(
            summary(&runs, Some(20.0)),
            "3 runs, 200 MB/s, produce p99 4.00 to 80.0 ms. A p99 of 20 ms is missed by: 2000, flat."
        );
        assert!(summary(&runs[..1], Some(20.0)).ends_with("is kept."));
    }
}
