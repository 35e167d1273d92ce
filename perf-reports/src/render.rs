//! `render`: builds one report from a set of runs, including the context needed to judge their validity.

mod summary;

use std::collections::BTreeMap;

pub(crate) use summary::{json, sort, summary};

use crate::chart::{BarChart, LineChart, Scale, Series, downsample};
use crate::document::{Block, Chart, Document, Table};
use crate::limits::COLUMNS_MAX;
use crate::metrics::{self, Metric};
use crate::number::significant;
use crate::run::{Latency, Part, Run};

/// The percentiles listed in the table below a percentile chart.
const SPECTRUM: [f64; 6] = [50.0, 90.0, 99.0, 99.9, 99.99, 100.0];

/// The latency origin of an open-loop run. Any other origin indicates a closed loop.
const OPEN_LOOP: &str = "intended time";

/// Builds the report for `runs`.
pub(crate) fn document(title: Option<&str>, runs: &[Run], target_ms: Option<f64>) -> Document {
    let default_title = match runs {
        [run] => run.label.clone(),
        _ => format!("{} loadgen runs", runs.len()),
    };
    let mut blocks = vec![Block::Lead(summary(runs, target_ms)), Block::Table(runs_table(runs))];
    let warnings: Vec<String> =
        runs.iter().flat_map(Run::warnings).chain(closed_loop_warnings(runs)).collect();
    if !warnings.is_empty() {
        blocks.push(Block::Heading("Caveats".to_owned()));
        blocks.push(Block::List(warnings));
    }
    blocks.push(Block::Heading("Charts".to_owned()));
    blocks.extend(charts(runs, target_ms));
    blocks.push(Block::Heading("Metrics".to_owned()));
    blocks.push(Block::Table(metrics_table(runs)));
    blocks.push(Block::Heading("Workloads and commands".to_owned()));
    let workloads = runs.iter().map(|run| format!("{}: {}", run.label, run.workload().describe()));
    blocks.push(Block::List(workloads.collect()));
    blocks.push(Block::Code(runs.iter().map(|run| run.command_line.join(" ")).collect()));
    Document { title: title.map_or(default_title, str::to_owned), blocks }
}

fn runs_table(runs: &[Run]) -> Table {
    let mut table = Table::new(["run", "started", "broker", "loadgen", "host"]);
    for run in runs {
        let host = &run.host;
        let memory = host.memory_bytes as f64 / 1e9;
        let machine = format!(
            "{}: {} cores of {}, {} GB, Linux {}",
            host.name,
            host.cores,
            host.cpu_model,
            significant(memory),
            host.kernel
        );
        table.row([
            run.label.clone(),
            run.started_at.clone(),
            run.broker_name(),
            run.tool.version.clone(),
            machine,
        ]);
    }
    table
}

/// Builds a table with one row per metric, transposed if there are many runs.
fn metrics_table(runs: &[Run]) -> Table {
    let per_run: Vec<Vec<Metric>> = runs.iter().map(metrics::extract).collect();
    let mut names: Vec<&str> = Vec::new();
    for metric in per_run.iter().flatten() {
        if !names.contains(&metric.name.as_str()) {
            names.push(&metric.name);
        }
    }
    let mut table = Table::new(std::iter::once("metric").chain(runs.iter().map(|run| run.label.as_str())));
    for name in names {
        let values =
            per_run.iter().map(|metrics| metrics::find(metrics, name).map_or(String::new(), significant));
        table.row(std::iter::once(metrics::heading(name)).chain(values));
    }
    if runs.len() > COLUMNS_MAX { table.transposed() } else { table }
}

fn closed_loop_warnings(runs: &[Run]) -> Vec<String> {
    let mut warnings = Vec::new();
    for (label, part) in labeled_parts(runs) {
        for latency in part.latencies.iter().filter(|latency| latency.from != OPEN_LOOP) {
            warnings.push(format!(
                "Latency \"{}\" of {label} is measured from {} (closed loop): a slow response delays \
                 the next request, so stalls are under-counted.",
                latency.name, latency.from
            ));
        }
    }
    warnings
}

fn charts(runs: &[Run], target_ms: Option<f64>) -> Vec<Block> {
    let labeled_parts = labeled_parts(runs);
    let mut names: Vec<&str> = Vec::new();
    for latency in labeled_parts.iter().flat_map(|(_, part)| &part.latencies) {
        let name = canonical_name(&latency.name);
        if !names.contains(&name) {
            names.push(name);
        }
    }
    let mut blocks = Vec::new();
    for name in names {
        blocks.extend(spectrum(name, &labeled_parts, target_ms));
        blocks.extend(over_time(name, &labeled_parts, target_ms));
        blocks.extend(throughput(name, runs, target_ms));
    }
    blocks.extend(bars(
        runs,
        metrics::CPU,
        "Broker CPU per GB",
        "CPU s/GB",
        "User and system CPU seconds of all broker threads per GB (10⁹ bytes) of payload; lower is better.",
    ));
    blocks.extend(bars(
        runs,
        metrics::WRITTEN,
        "Written to disk per GB",
        "GB/GB",
        "Bytes that the broker wrote to disk per byte of payload.",
    ));
    blocks.extend(bars(
        runs,
        metrics::READ,
        "Read from disk per GB",
        "GB/GB",
        "Bytes that the broker read from disk per byte of payload.",
    ));
    blocks.extend(memory(runs));
    blocks
}

/// Returns every part of every run with its series label. Each part of a scenario is a separate series.
fn labeled_parts(runs: &[Run]) -> Vec<(String, &Part)> {
    let mut labeled_parts = Vec::new();
    for run in runs {
        for part in &run.parts {
            let name =
                if run.parts.len() == 1 { run.label.clone() } else { format!("{} {}", run.label, part.name) };
            labeled_parts.push((name, part));
        }
    }
    labeled_parts
}

fn latency<'a>(part: &'a Part, name: &str) -> Option<&'a Latency> {
    part.latencies.iter().find(|latency| canonical_name(&latency.name) == name)
}

fn lines(chart: LineChart, table: Option<Table>) -> Option<Block> {
    (!chart.is_empty()).then_some(Block::Figure(Box::new(Chart::Lines(chart)), table))
}

fn spectrum(name: &str, labeled_parts: &[(String, &Part)], target_ms: Option<f64>) -> Option<Block> {
    let found: Vec<(&str, &Latency)> = labeled_parts
        .iter()
        .filter_map(|(label, part)| Some((label.as_str(), latency(part, name)?)))
        .collect();
    let series: Vec<Series> = found
        .iter()
        .map(|(label, latency)| Series {
            name: (*label).to_owned(),
            points: latency.spectrum.iter().filter_map(|(percent, ms)| Some((*percent, (*ms)?))).collect(),
        })
        .collect();
    let mut spans: Vec<String> =
        found.iter().map(|(_, latency)| format!("from {} to {}", latency.from, latency.to)).collect();
    spans.dedup();
    let mut table =
        Table::new(std::iter::once("percentile, ms").chain(found.iter().map(|(label, _)| *label)));
    for percent in SPECTRUM {
        let head = if percent < 100.0 { format!("{percent}") } else { "max".to_owned() };
        let cells = found.iter().map(|(_, latency)| latency.at(percent).map_or(String::new(), significant));
        table.row(std::iter::once(head).chain(cells));
    }
    let chart = LineChart::new(
        format!("Percentiles of {} latency", display_name(name)),
        format!("Latency at each percentile, measured {}; lower is better.", spans.join(" or ")),
        ("percentile", Scale::Nines),
        ("ms", Scale::Log),
        series,
    );
    lines(chart.with_target(target_ms), Some(table))
}

/// Charts latency over time: the median, p99 and maximum for a single run, or the p99 of each of several
/// runs.
fn over_time(name: &str, labeled_parts: &[(String, &Part)], target_ms: Option<f64>) -> Option<Block> {
    let points = |part: &Part, percentile: &str| {
        let samples = part.intervals.iter().filter_map(|interval| {
            let (_, latency) = interval.latencies.iter().find(|(key, _)| canonical_name(key) == name)?;
            let ms = (*latency.get(percentile)?)?;
            Some((interval.start_s, ms))
        });
        downsample(samples.collect())
    };
    let series: Vec<Series> = match labeled_parts {
        [(_, part)] => [("median", "p50_ms"), ("99th percentile", "p99_ms"), ("maximum", "max_ms")]
            .into_iter()
            .map(|(label, percentile)| Series { name: label.to_owned(), points: points(part, percentile) })
            .collect(),
        _ => labeled_parts
            .iter()
            .map(|(label, part)| Series { name: label.clone(), points: points(part, "p99_ms") })
            .filter(|line| !line.points.is_empty())
            .collect(),
    };
    let prefix = if labeled_parts.len() == 1 { "" } else { "99th percentile of " };
    let chart = LineChart::new(
        format!("{} latency over time", capitalize(&format!("{prefix}{}", display_name(name)))),
        "Each point is one interval of the run. Long runs are downsampled, keeping the worst value.",
        ("seconds from the start", Scale::Linear),
        ("ms", Scale::Log),
        series,
    );
    lines(chart.with_target(target_ms), None)
}

/// Charts latency against throughput. Runs that differ only in their load form one series.
fn throughput(name: &str, runs: &[Run], target_ms: Option<f64>) -> Option<Block> {
    let mut curves: BTreeMap<_, Vec<(f64, f64, &str)>> = BTreeMap::new();
    for run in runs {
        let [part] = run.parts.as_slice() else { continue };
        let rate = part.result("value_mb_per_s").or_else(|| part.result("batch_mb_per_s"));
        let p99 = latency(part, name).and_then(|latency| latency.at(99.0));
        if let (Some(rate), Some(p99)) = (rate, p99) {
            curves.entry((run.broker_name(), run.curve())).or_default().push((rate, p99, &run.label));
        }
    }
    curves.retain(|_, points| points.len() > 1);
    let has_several_curves = |broker: &str| curves.keys().filter(|(other, _)| other == broker).count() > 1;
    let mut table = Table::new(["run", "MB/s", "p99 ms"]);
    let mut series = Vec::new();
    for ((broker, workload), points) in &curves {
        let mut points = points.clone();
        points.sort_by(|one, other| one.0.total_cmp(&other.0));
        for (rate, p99, label) in &points {
            table.row([(*label).to_owned(), significant(*rate), significant(*p99)]);
        }
        let name = if has_several_curves(broker) {
            format!("{broker} {}", workload.describe())
        } else {
            broker.clone()
        };
        series.push(Series { name, points: points.iter().map(|(rate, p99, _)| (*rate, *p99)).collect() });
    }
    let chart = LineChart::new(
        format!("Load and {} latency", display_name(name)),
        "p99 latency at the achieved throughput. Each point is a run, and each line is a broker and \
         workload. Lower and further right is better.",
        ("MB/s", Scale::Linear),
        ("p99, ms", Scale::Log),
        series,
    );
    lines(chart.with_target(target_ms), Some(table))
}

fn bars(runs: &[Run], metric: &str, title: &str, unit: &str, description: &str) -> Option<Block> {
    let values: Vec<(String, f64)> = runs
        .iter()
        .filter_map(|run| {
            let run_metrics = metrics::extract(run);
            Some((run.label.clone(), metrics::find(&run_metrics, metric)?))
        })
        .collect();
    let mut table = Table::new(["run", unit]);
    for (label, value) in &values {
        table.row([label.clone(), significant(*value)]);
    }
    let (title, description, unit) = (title.to_owned(), description.to_owned(), unit.to_owned());
    // Scale disk charts to at least 1, so that disk bytes are seen relative to the payload.
    let end_min = if metric == metrics::CPU { 0.0 } else { 1.0 };
    let chart = BarChart { title, description, unit, end_min, values };
    (!chart.is_empty()).then_some(Block::Figure(Box::new(Chart::Bars(chart)), Some(table)))
}

fn memory(runs: &[Run]) -> Option<Block> {
    let mut table = Table::new(["run", "peak MB"]);
    let mut series = Vec::new();
    for run in runs {
        let Some(usage) = &run.usage.broker else { continue };
        let points = usage
            .intervals
            .iter()
            .filter_map(|interval| Some((interval.start_s, interval.resident_bytes? / 1e6)))
            .collect();
        series.push(Series { name: run.label.clone(), points: downsample(points) });
        if let Some(peak) = usage.resident_bytes_max {
            table.row([run.label.clone(), significant(peak / 1e6)]);
        }
    }
    let chart = LineChart::new(
        "Broker memory",
        "Resident memory during the run, excluding the page cache.",
        ("seconds from the start", Scale::Linear),
        ("MB", Scale::Linear),
        series,
    );
    lines(chart, Some(table))
}

/// Normalizes a latency name. Produce-only runs call their produce latency just "latency".
fn canonical_name(name: &str) -> &str {
    if name == "latency" { "produce" } else { name }
}

/// Converts a latency name for use in a sentence.
fn display_name(name: &str) -> String {
    name.replace('_', " ")
}

fn capitalize(text: &str) -> String {
    let mut characters = text.chars();
    characters.next().map_or(String::new(), |first| first.to_uppercase().chain(characters).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::run::samples::{RunParams, run, run_from_json, run_json};

    fn document(title: Option<&str>, runs: &[Run]) -> Document {
        super::document(title, runs, None)
    }

    fn titles(document: &Document) -> Vec<&str> {
        let mut titles = Vec::new();
        for block in &document.blocks {
            if let Block::Figure(chart, _) = block {
                titles.push(chart.title());
            }
        }
        titles
    }

    fn series<'a>(document: &'a Document, title: &str) -> &'a [Series] {
        let found = document.blocks.iter().find_map(|block| match block {
            Block::Figure(chart, _) => match chart.as_ref() {
                Chart::Lines(lines) if lines.title == title => Some(&lines.series),
                _ => None,
            },
            _ => None,
        });
        found.unwrap_or_else(|| panic!("{title} among {:?}", titles(document)))
    }

    #[test]
    fn single_run_has_latency_cpu_disk_and_memory_charts() {
        let document = document(None, &[run("steady", RunParams::default())]);
        assert_eq!(document.title, "steady");
        assert_eq!(
            titles(&document),
            [
                "Percentiles of produce latency",
                "Produce latency over time",
                "Broker CPU per GB",
                "Written to disk per GB",
                "Broker memory"
            ]
        );
        assert_eq!(series(&document, "Produce latency over time").len(), 3);
        let memory = &series(&document, "Broker memory")[0];
        assert_eq!(memory.points[1], (0.5, 110.0));
    }

    #[test]
    fn runs_at_different_rates_form_one_curve() {
        let at = |label: &str, rate: f64, p99_ms: f64| {
            run(label, RunParams { rate: rate * 1000.0, mb_per_s: rate, p99_ms, ..RunParams::default() })
        };
        let document =
            document(Some("Curve"), &[at("b", 100.0, 9.0), at("a", 50.0, 3.0), at("c", 150.0, 80.0)]);
        let curve = series(&document, "Load and produce latency");
        assert_eq!(curve.len(), 1);
        assert_eq!(curve[0].points, [(50.0, 3.0), (100.0, 9.0), (150.0, 80.0)]);
        assert_eq!(document.title, "Curve");
        assert!(document.html().contains("</svg>127.0.0.1:9092</li>"), "a single series also has a legend");
    }

    #[test]
    fn run_without_broker_usage_has_no_broker_charts() {
        let mut without_usage = run_json(RunParams::default());
        without_usage["usage"]["broker"] = Value::Null;
        without_usage["parts"][0]["results"].as_object_mut().unwrap().remove("broker_cpu_s_per_gb");
        let document = document(None, &[run_from_json("a", &without_usage)]);
        assert_eq!(titles(&document), ["Percentiles of produce latency", "Produce latency over time"]);
        assert!(document.html().len() > 1000);
    }

    #[test]
    fn both_produce_latency_names_share_one_chart() {
        let mut both = run_json(RunParams::default());
        both["parts"][0]["latencies"][0]["name"] = json!("produce");
        let document = document(None, &[run("a", RunParams::default()), run_from_json("b", &both)]);
        assert_eq!(titles(&document).iter().filter(|title| title.starts_with("Percentiles")).count(), 1);
        assert_eq!(series(&document, "Percentiles of produce latency").len(), 2);
    }

    #[test]
    fn report_shows_closed_loop_and_failure_warnings() {
        let mut failed = run_json(RunParams::default());
        failed["failed"] = json!(true);
        failed["faults"] = json!(["2 records <lost>"]);
        let page = document(None, &[run_from_json("a", &failed)]).html();
        assert!(page.contains("2 records &lt;lost&gt;") && page.contains("stalls are under-counted"));
        assert!(page.contains("--rate 0 &lt;&amp;&gt;"), "the command line must be escaped");
    }

    #[test]
    fn markdown_includes_chart_data() {
        let markdown =
            document(None, &[run("a", RunParams::default()), run("b", RunParams::default())]).markdown();
        for part in
            ["| percentile, ms | a | b |", "| broker CPU s/GB | 0.500 | 0.500 |", "| 99.9 | 8.00 | 8.00 |"]
        {
            assert!(markdown.contains(part), "{part} in {markdown}");
        }
    }

    #[test]
    fn many_runs_become_rows() {
        let runs: Vec<Run> =
            (0..=COLUMNS_MAX).map(|index| run(&format!("r{index}"), RunParams::default())).collect();
        assert_eq!(metrics_table(&runs).rows.len(), runs.len());
    }
}
