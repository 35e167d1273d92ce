//! Merges the workers' reports of one part into the report that a single process would have made.

use crate::report::{Latency, Report, Value};

/// Counts that describe the topics, and are the same on every worker. All other counts add up.
const SHARED_COUNTS: [&str; 4] = ["topics", "partitions", "replicas", "groups"];

/// Sums counts, merges histograms, takes the longest of each duration, and computes rates over the longest time.
pub(super) fn merge(mut reports: Vec<Report>) -> Report {
    if reports.len() <= 1 {
        return reports.pop().unwrap_or_default();
    }
    let seconds_of = |report: &Report| report.number("seconds").unwrap_or(0.0);
    let seconds = reports.iter().map(seconds_of).fold(0.0, f64::max);
    let mut latencies: Vec<Latency> = Vec::new();
    for latency in reports.iter().flat_map(Report::latencies) {
        match latencies.iter_mut().find(|known| known.name == latency.name) {
            Some(known) => known.histogram.add(&latency.histogram),
            None => latencies.push(latency.clone()),
        }
    }
    let mut merged = Report::new();
    for (name, value) in reports.iter().flat_map(|report| &report.rows().0) {
        // The percentiles come from the merged histograms.
        if name.ends_with("_ms") || merged.value(name).is_some() {
            continue;
        }
        let numbers = reports.iter().filter_map(|report| Some((report.number(name)?, seconds_of(report))));
        let value = match value {
            Value::Count(_) if !SHARED_COUNTS.contains(&name.as_str()) => {
                Value::Count(numbers.map(|(count, _)| count as u64).sum())
            }
            Value::Number(_) if name.ends_with("_per_s") && seconds > 0.0 => {
                Value::Number(numbers.map(|(rate, own_seconds)| rate * own_seconds).sum::<f64>() / seconds)
            }
            Value::Number(_) => Value::Number(numbers.map(|(number, _)| number).fold(0.0, f64::max)),
            same => same.clone(),
        };
        merged.put(name, value);
    }
    for latency in latencies {
        merged.put_latency(latency);
    }
    for fault in reports.iter().flat_map(Report::faults) {
        merged.fail(fault);
    }
    merged
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::histogram::Histogram;

    /// Returns a report as the coordinator receives it.
    fn received(records: u64, seconds: f64, latency_ms: u64) -> Report {
        let mut report = Report::new();
        report.put("partitions", 6_u64);
        report.put("records", records);
        report.put("seconds", seconds);
        report.put("records_per_s", records as f64 / seconds);
        let mut histogram = Histogram::new();
        histogram.record(Duration::from_millis(latency_ms), records);
        report.put_latency(Latency { name: "latency", from: "sending", to: "reading", histogram });
        serde_json::from_str(&serde_json::to_string(&report).unwrap()).unwrap()
    }

    #[test]
    fn rates_and_percentiles_are_those_of_all_records() {
        let merged = merge(vec![received(980, 2.0, 1), received(20, 4.0, 2)]);
        let names = ["partitions", "records", "seconds", "records_per_s", "latency_p90_ms", "latency_p99_ms"];
        assert_eq!(names.map(|name| merged.number(name)), [6.0, 1000.0, 4.0, 250.0, 1.0, 2.0].map(Some));
    }
}
