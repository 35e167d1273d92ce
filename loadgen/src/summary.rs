//! The text summary of a report. `--verbose` and `--json` show every result instead.

use std::fmt::Write as _;

use crate::histogram::PERCENTILES;
use crate::report::{Report, Value};
use crate::workers::record::WorkerRecord;

/// The lines about the load, as a label and its phrases. `{name}` stands for a result, and a phrase is left out
/// if the report lacks that result.
const LOAD_LINES: [(&str, &[&str]); 5] = [
    ("Topic", &["{topic}", "topics: {topics}", "partitions: {partitions}", "replicas: {replicas}"]),
    (
        "Clients",
        &[
            "producers: {producers}",
            "consumers: {consumers}",
            "group: {group}",
            "groups per topic: {groups}, commits: {commits}",
        ],
    ),
    ("Records", &["{records} in {seconds} s", "arrivals: {arrivals}"]),
    (
        "Throughput",
        &[
            "{records_per_s} records/s",
            "{value_mb_per_s} MB/s",
            "{batch_mb_per_s} MB/s",
            "{requests_per_s} requests/s",
        ],
    ),
    ("Errors", &["{errors}"]),
];

/// The phrases about a process. Their results start with `broker_` or `client_`.
const USAGE_PHRASES: [&str; 4] = [
    "{cpu_s} CPU s",
    "{cpu_s_per_gb} CPU s/GB",
    "{resident_mb_max} MB peak memory",
    "{written_mb} MB written",
];

/// Results that the summary leaves out.
const DETAILS: [&str; 10] = [
    "joins",
    "batch_bytes_read",
    "threads",
    "records_due",
    "records_read",
    "value_bytes",
    "batch_bytes",
    "batches",
    "requests",
    "longest_pause_ended_unix_ms",
];

/// Summarizes a report. Results that no line covers, such as lost records, get their own unless they are zero.
pub(crate) fn summarize(report: &Report) -> String {
    let mut lines: Vec<(String, String)> = Vec::new();
    let mut covered: Vec<String> = DETAILS.map(str::to_owned).into();
    for (label, phrases) in LOAD_LINES {
        lines.push((label.to_owned(), fill(report, "", phrases, &mut covered)));
    }
    let mut covered_prefixes = vec!["broker_".to_owned(), "client_".to_owned()];
    for latency in report.latencies() {
        let percentiles = PERCENTILES
            .map(|(name, percent)| format!("{name} {}", number(latency.histogram.percentile_ms(percent))));
        if latency.histogram.count() > 0 {
            let clocks = match report.value(&format!("{}_clock_error_ms", latency.name)) {
                Some(Value::Number(error)) => format!("; clock error up to {error:.3} ms"),
                Some(_) => "; clock error unknown".to_owned(),
                None => String::new(),
            };
            let text = format!("{} ms ({} to {}{clocks})", percentiles.join(", "), latency.from, latency.to);
            lines.push((label(latency.name), text));
        }
        covered_prefixes.push(format!("{}_", latency.name));
    }
    lines.push(("Broker".to_owned(), fill(report, "broker_", &USAGE_PHRASES, &mut covered)));
    lines.push(("Client".to_owned(), fill(report, "client_", &USAGE_PHRASES[..3], &mut covered)));
    for (name, value) in &report.rows().0 {
        let is_covered =
            covered.contains(name) || covered_prefixes.iter().any(|prefix| name.starts_with(prefix));
        if !is_covered && report.number(name) != Some(0.0) {
            lines.push((label(name), format_value(value)));
        }
    }
    lines.extend(warnings(report).into_iter().map(|warning| ("Warning".to_owned(), warning)));
    lines.retain(|(_, text)| !text.is_empty());
    let width = lines.iter().map(|(label, _)| label.len()).max().unwrap_or(0);
    let mut summary = String::new();
    for (label, text) in lines {
        let _ = writeln!(summary, "{label:<width$}  {text}");
    }
    summary
}

/// Summarizes each worker in a line. `parts` are the names of the parts.
pub(crate) fn summarize_workers(workers: &[WorkerRecord], parts: &[&str]) -> String {
    let width = workers.iter().map(|worker| worker.name.len()).max().unwrap_or(0);
    let mut summary = String::new();
    for worker in workers {
        let records = parts.iter().zip(&worker.records);
        let mut phrases: Vec<String> =
            records.map(|(part, records)| format!("{part}: {} records", group_thousands(*records))).collect();
        phrases.extend(
            worker.usage.as_ref().map(|usage| format!("{} CPU s", number(usage.total().cpu_seconds))),
        );
        phrases.extend(worker.clock_error_ms.map(|error| format!("clock ±{error:.3} ms")));
        phrases.extend(worker.lost.as_ref().map(|_| "LOST".to_owned()));
        phrases.extend(worker.warning.as_ref().map(|_| "BOTTLENECK".to_owned()));
        let _ = writeln!(summary, "{:<width$}  {}", worker.name, phrases.join(", "));
    }
    summary
}

/// Returns the reasons to distrust the results.
fn warnings(report: &Report) -> Vec<String> {
    let mut warnings = Vec::new();
    let result = |name| report.number(name).unwrap_or(0.0);
    let unsent = result("records_due") - result("records");
    if unsent > 0.0 {
        let unsent = group_thousands(unsent as u64);
        warnings.push(format!("{unsent} scheduled records were not acknowledged; the rate may be too high."));
    }
    if report.latencies().iter().any(|latency| latency.from != "intended time")
        && report.value("arrivals") == Some(&"closed".into())
    {
        warnings.push("Closed-loop latency hides stalls; pass --rate to measure latency.".to_owned());
    }
    if result("records_early") > 0.0 {
        warnings.push("Records arrived before they were sent; the hosts' clocks differ.".to_owned());
    }
    if result("records_unstamped") > 0.0 {
        warnings.push("Records without a send time have no latency; use produce --end-to-end.".to_owned());
    }
    warnings
}

/// Joins the phrases whose results exist, and adds the names of those results to `covered`.
fn fill(report: &Report, prefix: &str, phrases: &[&str], covered: &mut Vec<String>) -> String {
    let filled = phrases.iter().filter_map(|phrase| {
        let (mut text, mut names) = (String::new(), Vec::new());
        for (index, piece) in phrase.split(['{', '}']).enumerate() {
            if index % 2 == 0 {
                text.push_str(piece);
            } else {
                let name = format!("{prefix}{piece}");
                text.push_str(&format_value(report.value(&name)?));
                names.push(name);
            }
        }
        covered.append(&mut names);
        Some(text)
    });
    filled.collect::<Vec<_>>().join(", ")
}

fn label(name: &str) -> String {
    let name = match (name, name.split_once('_')) {
        ("partitions_each", _) => "partitions per topic",
        ("backlog_build_s", _) => "seconds to build backlog",
        ("backlog_drain_s", _) => "seconds to drain backlog",
        ("warmup_records", _) => "warm-up records",
        ("creating_seconds", _) => "seconds to create",
        ("deleting_seconds", _) => "seconds to delete",
        ("until_leaders_seconds", _) => "seconds until all had leaders",
        (_, Some(("alongside", finding))) => return format!("{} (while producing)", label(finding)),
        (_, Some(("afterwards", finding))) => return format!("{} (second pass)", label(finding)),
        _ => name,
    };
    let (first, rest) = name.split_at(1);
    first.to_uppercase() + &rest.replace('_', " ")
}

fn format_value(value: &Value) -> String {
    match value {
        Value::Count(count) => group_thousands(*count),
        Value::Number(value) => number(*value),
        Value::None | Value::Flag(_) | Value::Text(_) => value.to_string(),
    }
}

/// Formats a number with about three significant digits.
pub(crate) fn number(value: f64) -> String {
    match value {
        100.0.. => group_thousands(value.round() as u64),
        10.0.. => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

fn group_thousands(count: u64) -> String {
    if count < 1000 {
        count.to_string()
    } else {
        format!("{},{:03}", group_thousands(count / 1000), count % 1000)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(counts: &[(&str, u64)]) -> Report {
        let mut report = Report::new();
        for (name, count) in [("records", 1_002_000), ("seconds", 10)].iter().chain(counts) {
            report.put(*name, *count);
        }
        report
    }

    #[test]
    fn summary_shows_nonzero_findings_and_omits_details() {
        let report = report(&[("batches", 7), ("tail_lost", 2), ("tail_corrupt", 0), ("broker_cpu_s", 3)]);
        assert_eq!(summarize(&report), "Records    1,002,000 in 10 s\nBroker     3 CPU s\nTail lost  2\n");
    }

    #[test]
    fn overload_causes_a_warning() {
        assert!(warnings(&report(&[("records_due", 1_002_000)])).is_empty());
        let text = summarize(&report(&[("records_due", 1_005_000)]));
        assert!(text.contains("3,000 scheduled records"), "{text}");
    }
}
