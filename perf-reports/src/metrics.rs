//! Extracts the metrics of a run: named values, each with the direction in which it improves.
//!
//! Metrics are recognized by the unit suffix of their names in the run's results, so a metric added by a
//! later loadgen is compared without changes here. Means are excluded, because a mean latency hides the tail.

use std::collections::BTreeMap;

use crate::number::median;
use crate::run::{Part, Run};

/// The direction in which a metric improves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Better {
    Higher,
    Lower,
    /// The metric describes the client or the load, not the broker under test.
    Neither,
}

/// One metric of one run.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Metric {
    /// The name from the run file. In a multi-part scenario it has the form `PART/NAME`.
    pub(crate) name: String,
    pub(crate) value: f64,
    pub(crate) better: Better,
    /// Whether the value is a rate that the load prescribed, and that the broker kept up with.
    is_prescribed: bool,
    /// For a cost per request, the records in each request.
    records_per_request: Option<f64>,
}

/// The factor within which requests count as equally large.
const REQUEST_SIZE_FACTOR_MAX: f64 = 1.1;

impl Metric {
    fn new(name: String, value: f64, better: Better, part: Option<(&Run, &Part)>) -> Self {
        let is_prescribed =
            name.ends_with("_per_s") && part.is_some_and(|(run, part)| has_prescribed_rate(run, part));
        let part = part.map(|(_, part)| part);
        let request_size = |part: &Part| Some(part.result("records")? / part.result("requests")?);
        let records_per_request = part.filter(|_| name.ends_with("_per_request")).and_then(request_size);
        Self { name, value, better, is_prescribed, records_per_request }
    }
}

/// Returns whether a part kept a fixed rate, or consumed at the tail of producers that did.
fn has_prescribed_rate(run: &Run, part: &Part) -> bool {
    if part.kept_its_rate() {
        return true;
    }
    let setting = |name| part.settings.get(name).filter(|value| !value.is_null());
    let starts_at_end = setting("from").is_some_and(|from| from == "end" || from == "latest");
    // A lag of less than a second.
    let kept_up = part.result("lag").zip(part.result("records_per_s")).is_some_and(|(lag, rate)| lag < rate);
    let mut producers = run.parts.iter().filter(|part| part.result("value_bytes").is_some());
    starts_at_end && kept_up && setting("backlog_records").is_none() && producers.all(Part::kept_its_rate)
}

/// Returns the direction in which to judge one metric of several runs. There is none for a rate that all of them
/// were given, nor for a cost per request if the requests differ in size, since smaller requests are cheaper.
pub(crate) fn direction(first: &[&Metric], second: &[&Metric]) -> Better {
    let size = |side: &[&Metric]| {
        median(&side.iter().filter_map(|metric| metric.records_per_request).collect::<Vec<_>>())
    };
    let sizes = size(first).zip(size(second));
    let sizes_differ =
        sizes.is_some_and(|(one, other)| one.max(other) > REQUEST_SIZE_FACTOR_MAX * one.min(other));
    if sizes_differ || first.iter().chain(second).all(|metric| metric.is_prescribed) {
        Better::Neither
    } else {
        first[0].better
    }
}

/// The recognized name suffixes, in display order.
const SUFFIXES: [(&str, Better); 18] = [
    ("_mb_per_s", Better::Higher),
    ("records_per_s", Better::Higher),
    ("requests_per_s", Better::Higher),
    ("_per_s", Better::Higher),
    ("_cpu_s_per_gb", Better::Lower),
    ("_cpu_s_per_million_records", Better::Lower),
    ("_cpu_us_per_request", Better::Lower),
    ("_p50_ms", Better::Lower),
    ("_p90_ms", Better::Lower),
    ("_p99_ms", Better::Lower),
    ("_p99.9_ms", Better::Lower),
    ("_max_ms", Better::Lower),
    ("_clock_error_ms", Better::Neither),
    ("_resident_mb_max", Better::Lower),
    ("_written_gb_per_gb", Better::Lower),
    ("write_amplification", Better::Lower),
    ("zero_copy_percent", Better::Higher),
    ("_per_request", Better::Lower),
];

/// The starts of names that describe the client, the host or how the load was batched.
const NOT_JUDGED: [&str; 4] = ["client_", "probe_", "records_per_request", "pipelined_per_request"];

/// The index of the first percentile in [`SUFFIXES`].
const FIRST_PERCENTILE: usize = 7;

/// Bytes written to disk by the broker per payload byte.
pub(crate) const WRITTEN: &str = "broker_written_gb_per_gb";

/// Bytes read from disk by the broker per payload byte.
pub(crate) const READ: &str = "broker_read_gb_per_gb";

/// Broker CPU seconds per GB (10⁹ bytes) of payload.
pub(crate) const CPU: &str = "broker_cpu_s_per_gb";

/// Returns all metrics of `run` in display order.
pub(crate) fn extract(run: &Run) -> Vec<Metric> {
    let mut found: BTreeMap<(usize, usize, String, usize), Metric> = BTreeMap::new();
    for (part, part_index) in run.parts.iter().zip(0..) {
        let prefix = if run.parts.len() == 1 { String::new() } else { format!("{}/", part.name) };
        for name in part.results.keys() {
            let (Some(value), Some((rank, better))) = (part.result(name), classify(name)) else { continue };
            // Where records are the work, more requests only mean smaller batches.
            let counts_batches = name == "requests_per_s" && part.result("records_per_s").is_some();
            let better = if counts_batches { Better::Neither } else { better };
            let metric = Metric::new(format!("{prefix}{name}"), value, better, Some((run, part)));
            found.insert(sort_key(part_index, rank, name), metric);
        }
    }
    for (name, value) in broker_metrics(run) {
        let known = found.values().any(|metric| metric.name == name);
        if let (false, Some((rank, better))) = (known, classify(name)) {
            let metric = Metric::new(name.to_owned(), value, better, None);
            found.insert(sort_key(run.parts.len(), rank, name), metric);
        }
    }
    found.into_values().collect()
}

/// Returns a metric's sort key. The percentiles of one latency sort together, and other metrics sort by
/// suffix.
fn sort_key(part: usize, rank: usize, name: &str) -> (usize, usize, String, usize) {
    match SUFFIXES.get(rank) {
        Some((suffix, _)) if suffix.ends_with("_ms") => {
            (part, FIRST_PERCENTILE, name.trim_end_matches(suffix).to_owned(), rank)
        }
        _ => (part, rank, name.to_owned(), 0),
    }
}

/// Returns the metric with the given name of each run that has it.
pub(crate) fn of_runs<'a>(runs: &'a [Vec<Metric>], name: &str) -> Vec<&'a Metric> {
    runs.iter().filter_map(|metrics| metrics.iter().find(|metric| metric.name == name)).collect()
}

/// Returns the value of the metric with the given name.
pub(crate) fn find(metrics: &[Metric], name: &str) -> Option<f64> {
    metrics.iter().find(|metric| metric.name == name).map(|metric| metric.value)
}

/// Computes the broker's resource usage over the whole run, relative to [`Run::payload_bytes`].
fn broker_metrics(run: &Run) -> Vec<(&'static str, f64)> {
    let bytes = run.payload_bytes();
    let Some(usage) = &run.usage.broker else { return Vec::new() };
    let mut metrics = Vec::new();
    if bytes > 0.0 {
        metrics.extend(usage.cpu_s.map(|cpu| (CPU, cpu * 1e9 / bytes)));
        metrics.extend(usage.written_bytes.map(|written| (WRITTEN, written / bytes)));
        metrics.extend(usage.read_bytes.map(|read| (READ, read / bytes)));
    }
    metrics.extend(usage.resident_bytes_max.map(|resident| ("broker_resident_mb_max", resident / 1e6)));
    metrics
}

/// Returns a metric's display rank and direction, or `None` if the name is not a comparable metric.
fn classify(name: &str) -> Option<(usize, Better)> {
    if name == READ {
        return Some((SUFFIXES.len(), Better::Lower));
    }
    let rank = SUFFIXES.iter().position(|(suffix, _)| name.ends_with(suffix))?;
    let is_judged = !NOT_JUDGED.iter().any(|start| name.starts_with(start));
    Some((rank, if is_judged { SUFFIXES[rank].1 } else { Better::Neither }))
}

/// Converts a metric name into a readable heading that ends with the unit.
pub(crate) fn heading(name: &str) -> String {
    let (part, name) = name.rsplit_once('/').map_or((None, name), |(part, name)| (Some(part), name));
    let units = [
        ("_mb_per_s", "MB/s"),
        ("_per_s", "per second"),
        ("_cpu_s_per_gb", "CPU s/GB"),
        ("_cpu_s_per_million_records", "CPU s/million records"),
        ("_cpu_us_per_request", "CPU µs/request"),
        ("_resident_mb_max", "peak memory, MB"),
        ("_written_gb_per_gb", "written to disk, GB/GB"),
        ("_read_gb_per_gb", "read from disk, GB/GB"),
        ("_ms", "ms"),
    ];
    let text = units.iter().find_map(|(suffix, unit)| {
        let label = name.strip_suffix(suffix)?.replace('_', " ");
        let space = if *unit == "ms" { ", " } else { " " };
        Some(format!("{label}{space}{unit}"))
    });
    let text = text.unwrap_or_else(|| name.replace('_', " "));
    part.map_or(text.clone(), |part| format!("{part}: {text}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::run::samples::{RunParams, run, run_from_json, run_json};

    #[test]
    fn metrics_are_ordered_and_have_a_direction() {
        let metrics = extract(&run("a", RunParams::default()));
        let names: Vec<&str> = metrics.iter().map(|metric| metric.name.as_str()).collect();
        assert_eq!(names[..3], ["value_mb_per_s", "records_per_s", "broker_cpu_s_per_gb"]);
        let better = |name: &str| metrics.iter().find(|metric| metric.name == name).unwrap().better;
        assert_eq!(better("value_mb_per_s"), Better::Higher);
        assert_eq!(better("latency_p99.9_ms"), Better::Lower);
        assert_eq!(better("client_cpu_s_per_gb"), Better::Neither);
        assert!(find(&metrics, "latency_mean_ms").is_none(), "means are excluded");
        assert!(find(&metrics, "records").is_none(), "counts are not metrics");
    }

    #[test]
    fn percentiles_of_one_latency_sort_together() {
        assert_eq!(SUFFIXES[FIRST_PERCENTILE].0, "_p50_ms");
        let mut two = run_json(RunParams::default());
        two["parts"][0]["results"]["end_to_end_p50_ms"] = json!(3.0);
        two["parts"][0]["results"]["end_to_end_p99_ms"] = json!(9.0);
        let metrics = extract(&run_from_json("a", &two));
        let names: Vec<&str> =
            metrics.iter().map(|metric| metric.name.as_str()).filter(|name| name.ends_with("_ms")).collect();
        assert_eq!(names[..3], ["end_to_end_p50_ms", "end_to_end_p99_ms", "latency_p50_ms"]);
    }

    #[test]
    fn disk_bytes_are_relative_to_payload() {
        let metrics = extract(&run("a", RunParams::default()));
        assert!((find(&metrics, WRITTEN).unwrap() - 2.0).abs() < 1e-9);
        assert!(find(&metrics, READ).is_none(), "null must not be treated as zero");
    }

    #[test]
    fn scenario_metrics_are_prefixed_and_share_broker_usage() {
        let mut two = run_json(RunParams::default());
        let mut reading = two["parts"][0].clone();
        reading["name"] = json!("backfill");
        reading["results"].as_object_mut().unwrap().remove("value_bytes");
        for part in [&mut two["parts"][0], &mut reading] {
            part["results"].as_object_mut().unwrap().remove("broker_cpu_s_per_gb");
        }
        two["parts"].as_array_mut().unwrap().push(reading);
        let metrics = extract(&run_from_json("a", &two));
        assert!(find(&metrics, "produce/latency_p99_ms").is_some());
        assert!(find(&metrics, "backfill/latency_p99_ms").is_some());
        let cpu = find(&metrics, CPU).unwrap();
        assert!((cpu - 0.5).abs() < 1e-9, "consumed bytes must not count: {cpu}");
        assert!((find(&metrics, WRITTEN).unwrap() - 2.0).abs() < 1e-9);
        two["parts"].as_array_mut().unwrap().remove(0);
        let reading_only = extract(&run_from_json("a", &two));
        assert!((find(&reading_only, CPU).unwrap() - 0.5).abs() < 1e-9, "unless nothing was produced");
    }

    #[test]
    fn rate_of_a_consumer_is_judged_unless_a_producer_sets_it() {
        let direction_of = |from: &str, lag: u64| {
            let mut run = run_json(RunParams::default());
            run["parts"][0]["results"]["records_due"] = json!(4000);
            let results = json!({"records_per_s": 2000, "lag": lag});
            let reader = json!({"name": "reader", "settings": {"from": from}, "results": results});
            run["parts"].as_array_mut().unwrap().push(reader);
            let metrics = [extract(&run_from_json("a", &run))];
            let rates = of_runs(&metrics, "reader/records_per_s");
            direction(&rates, &rates)
        };
        assert_eq!(direction_of("end", 10), Better::Neither);
        assert_eq!([direction_of("end", 3000), direction_of("beginning", 10)], [Better::Higher; 2]);
    }

    #[test]
    fn headings_end_with_their_unit() {
        for (name, text) in [
            ("value_mb_per_s", "value MB/s"),
            ("records_per_s", "records per second"),
            ("latency_p99.9_ms", "latency p99.9, ms"),
            ("broker_cpu_s_per_gb", "broker CPU s/GB"),
            ("tail/broker_resident_mb_max", "tail: broker peak memory, MB"),
            ("other", "other"),
        ] {
            assert_eq!(heading(name), text);
        }
    }
}
