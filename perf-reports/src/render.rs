//! `render`: builds one report from a set of runs, including the context needed to judge their validity.

mod charts;
mod searches;
mod summary;
mod workers;

use std::collections::BTreeMap;

pub(crate) use charts::{Side, charts};
pub(crate) use summary::{json, sort, summary};

use crate::document::{Block, Document, Table};
use crate::limits::COLUMNS_MAX;
use crate::metrics::{self, Metric};
use crate::number::significant;
use crate::run::Run;

/// The latency origin of an open-loop run. Any other origin indicates a closed loop.
const OPEN_LOOP: &str = "intended time";

/// Builds the report for `runs`.
pub(crate) fn document(title: Option<&str>, runs: &[Run], target_ms: Option<f64>) -> Document {
    let searches = searches::group(runs);
    let default_title = match runs {
        _ if !searches.is_empty() => "The highest rate that keeps the p99".to_owned(),
        [run] => run.label.clone(),
        _ => format!("{} loadgen runs", runs.len()),
    };
    let mut by_broker: BTreeMap<String, Vec<&Run>> = BTreeMap::new();
    let mut sides = Vec::new();
    for run in runs.iter().filter(|run| run.limit.is_none()) {
        by_broker.entry(run.broker_name()).or_default().push(run);
        sides.push(Side { name: run.label.clone(), runs: vec![run] });
    }
    let mut curves: Vec<Side<'_>> = by_broker.into_iter().map(|(name, runs)| Side { name, runs }).collect();
    for search in &searches {
        curves.extend(search.curve());
        sides.extend(search.highest_kept());
    }
    let mut blocks: Vec<Block> =
        summary(runs, target_ms).lines().map(|line| Block::Lead(line.to_owned())).collect();
    // A search overloads the broker on purpose, and its table explains each step that it does not draw.
    let drawn = sides.iter().flat_map(|side| &side.runs);
    let warnings: Vec<String> =
        drawn.flat_map(|run| run.warnings()).chain(closed_loop_warnings(runs)).collect();
    if !warnings.is_empty() {
        blocks.push(Block::Heading("Caveats".to_owned()));
        blocks.push(Block::List(warnings));
    }
    blocks.push(Block::Heading("Charts".to_owned()));
    blocks.extend(charts(&curves, &sides, target_ms.or_else(|| searches::target_ms(&searches))));
    blocks.extend(searches.iter().flat_map(searches::Search::steps));
    blocks.extend([Block::Heading("Runs".to_owned()), Block::Table(runs_table(runs))]);
    blocks.extend(workers::blocks(runs));
    blocks.push(Block::Heading("Metrics".to_owned()));
    blocks.push(Block::Table(metrics_table(runs)));
    blocks.push(Block::Heading("Workloads and commands".to_owned()));
    let workloads = runs.iter().map(|run| format!("{}: {}", run.label, run.workload().describe()));
    blocks.push(Block::List(workloads.collect()));
    blocks.push(Block::Code(runs.iter().map(|run| run.command_line.join(" ")).collect()));
    Document { title: title.map_or(default_title, str::to_owned), blocks }
}

/// Returns the records per second that a run asked for. An unthrottled run has the highest rate.
fn requested_rate(run: &Run) -> u64 {
    let rate: f64 = run.parts.iter().filter_map(|part| part.settings.get("rate")?.as_f64()).sum();
    if rate > 0.0 { rate as u64 } else { u64::MAX }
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
    for run in runs {
        let label = &run.label;
        let latencies = run.parts.iter().flat_map(|part| &part.latencies);
        for latency in latencies.filter(|latency| latency.from != OPEN_LOOP) {
            warnings.push(format!(
                "Latency \"{}\" of {label} is measured from {} (closed loop): a slow response delays \
                 the next request, so stalls are under-counted.",
                latency.name, latency.from
            ));
        }
    }
    warnings.dedup();
    warnings
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::chart::Series;
    use crate::document::Chart;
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
    fn search_leads_with_its_conclusion_and_draws_only_valid_steps() {
        let step = |step: u32, mb_per_s: f64, verdict: &str| {
            let rate = mb_per_s * 1000.0;
            let mut run =
                run_json(RunParams { rate, mb_per_s, p99_ms: mb_per_s / 10.0, ..RunParams::default() });
            let mut reader = run["parts"][0].clone();
            reader["results"].as_object_mut().unwrap().remove("value_bytes");
            reader["latencies"] = json!([]);
            run["parts"].as_array_mut().unwrap().push(reader);
            run["limit"] = json!({"search": "s", "step": step, "target_p99_ms": 12.0, "rate": rate, "verdict": verdict,
                "description": format!("it was {verdict}"), "conclusion": format!("After step {step}.")});
            run_from_json(&format!("step-{step}"), &run)
        };
        let document =
            document(None, &[step(1, 100.0, "kept"), step(3, 150.0, "missed"), step(2, 200.0, "client")]);
        assert_eq!(series(&document, "Load and produce latency")[0].points, [(100.0, 10.0), (150.0, 15.0)]);
        assert_eq!(series(&document, "Percentiles of produce latency").len(), 1);
        let page = document.html();
        for part in ["127.0.0.1:9092: After step 3.", "target: 12 ms", "it was client"] {
            assert!(page.contains(part), "{part}");
        }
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
    fn run_that_ended_in_its_warm_up_shows_no_latency_or_rate() {
        let mut empty = run_json(RunParams { p99_ms: 0.0, mb_per_s: 0.0, ..RunParams::default() });
        empty["parts"][0]["latencies"][0]["count"] = json!(0);
        empty["parts"][0]["results"]["seconds"] = json!(0);
        let page = document(None, &[run_from_json("a", &empty)]).markdown();
        assert!(!["p99", "Percentiles", "per second"].iter().any(|text| page.contains(text)), "{page}");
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
    fn report_shows_each_worker_and_how_it_limited_the_run() {
        let mut run = run_json(RunParams::default());
        run["warnings"] = json!(["worker <a> fell behind"]);
        run["workers"] = json!([
            {"name": "<a>", "host": {"cores": 4}, "usage": {"cpu_s": 2.5}, "clock_error_ms": 0.25, "warning": "late"},
            {"name": "b", "host": {"cores": 8}, "usage": null, "lost": "silent"},
        ]);
        let page = document(None, &[run_from_json("a", &run)]).html();
        let rows = ["2.50</td><td>0.250</td><td>bottleneck", "unknown</td><td>unknown</td><td>lost"];
        for text in rows.into_iter().chain(["In a, worker &lt;a&gt; fell behind."]) {
            assert!(page.contains(text), "{text}");
        }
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
