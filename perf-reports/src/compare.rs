//! `compare`: pairs the runs of two sides and reports, for each metric, the paired ratios, their spread, and
//! whether the difference is significant.

use std::fmt::Write as _;

use serde_json::{Value, json};

use crate::document::{Block, Document, Table};
use crate::error::ReportError;
use crate::metrics::{self, Better, Metric};
use crate::number::{format_ratio, median, significant};
use crate::ratio::{self, Spread, Verdict};
use crate::render::{self, Side};
use crate::run::{Run, keeps_falling};

/// The labels of the two sides, and the noise threshold.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) first: String,
    pub(crate) second: String,
    /// A median ratio within this factor of 1 counts as no difference, regardless of the spread.
    pub(crate) noise: f64,
}

/// The comparison of one metric.
#[derive(Debug)]
struct Row {
    name: String,
    better: Better,
    first: Vec<f64>,
    second: Vec<f64>,
    ratios: Vec<f64>,
    spread: Spread,
    verdict: Verdict,
}

/// The comparison of all metrics that both sides have.
#[derive(Debug)]
pub(crate) struct Comparison {
    settings: Settings,
    pairs: Vec<(String, String)>,
    warnings: Vec<String>,
    rows: Vec<Row>,
    is_unsettled: bool,
}

/// Pairs runs that are given in the order A1 B1 A2 B2 ….
pub(crate) fn pair_alternating(runs: Vec<Run>) -> Result<Vec<(Run, Run)>, ReportError> {
    if runs.len() % 2 == 1 {
        return Err(ReportError::invalid_input(format!(
            "an odd number of runs ({}) cannot be paired; pass A1 B1 A2 B2 …, or --a FILE… --b FILE…",
            runs.len()
        )));
    }
    let (mut firsts, mut seconds) = (Vec::new(), Vec::new());
    for (index, run) in runs.into_iter().enumerate() {
        if index % 2 == 0 { firsts.push(run) } else { seconds.push(run) }
    }
    Ok(firsts.into_iter().zip(seconds).collect())
}

/// Pairs the runs of two sides in order of their start times.
pub(crate) fn pair_by_time(
    mut first: Vec<Run>,
    mut second: Vec<Run>,
) -> Result<Vec<(Run, Run)>, ReportError> {
    if first.len() != second.len() {
        return Err(ReportError::invalid_input(format!(
            "--a has {} runs but --b has {}; both sides need the same number",
            first.len(),
            second.len()
        )));
    }
    first.sort_by_key(|run| run.started_unix_ms);
    second.sort_by_key(|run| run.started_unix_ms);
    Ok(first.into_iter().zip(second).collect())
}

/// Compares the paired runs. Fails if any run failed its own checks.
pub(crate) fn compare(pairs: &[(Run, Run)], settings: Settings) -> Result<Comparison, ReportError> {
    if pairs.is_empty() {
        return Err(ReportError::invalid_input("no runs were given to compare"));
    }
    for run in pairs.iter().flat_map(|(first, second)| [first, second]) {
        if run.failed {
            return Err(ReportError::invalid_input(format!(
                "{} failed its own checks ({}) and cannot be compared",
                run.path.display(),
                run.faults.join("; ")
            )));
        }
    }
    let firsts: Vec<Vec<Metric>> = pairs.iter().map(|pair| metrics::extract(&pair.0)).collect();
    let seconds: Vec<Vec<Metric>> = pairs.iter().map(|pair| metrics::extract(&pair.1)).collect();
    let mut rows: Vec<Row> =
        firsts[0].iter().filter_map(|metric| row(&metric.name, &firsts, &seconds, &settings)).collect();
    if rows.is_empty() {
        return Err(ReportError::invalid_input("the two sides have no metric in common"));
    }
    let trends = warming_up(pairs, &rows, &settings);
    let mut runs = pairs.iter().flat_map(|(first, second)| [first, second]);
    let is_unsettled = !trends.is_empty() || runs.any(Run::is_unsettled);
    for row in rows.iter_mut().filter(|row| is_unsettled && row.verdict != Verdict::NotJudged) {
        row.verdict = Verdict::Unsettled;
    }
    Ok(Comparison {
        warnings: [trends, warnings(pairs)].concat(),
        pairs: pairs.iter().map(|(first, second)| (first.label.clone(), second.label.clone())).collect(),
        settings,
        rows,
        is_unsettled,
    })
}

/// Describes each median latency that fell from every run of a side to the next.
fn warming_up(pairs: &[(Run, Run)], rows: &[Row], settings: &Settings) -> Vec<String> {
    let mut trends = Vec::new();
    if pairs.iter().any(|pair| pair.0.workload() != pairs[0].0.workload()) {
        return trends;
    }
    for row in rows.iter().filter(|row| row.name.ends_with("_p50_ms")) {
        for (side, values) in [(&settings.first, &row.first), (&settings.second, &row.second)] {
            if keeps_falling(values) {
                let values: Vec<String> = values.iter().copied().map(significant).collect();
                let metric = metrics::heading(&row.name);
                trends.push(format!(
                    "{side} was still warming up: {metric}, fell with each run ({}).",
                    values.join(" → ")
                ));
            }
        }
    }
    trends
}

/// Compares one metric. Returns `None` unless every run of both sides has it.
fn row(name: &str, firsts: &[Vec<Metric>], seconds: &[Vec<Metric>], settings: &Settings) -> Option<Row> {
    let (first, second) = (metrics::of_runs(firsts, name), metrics::of_runs(seconds, name));
    if first.len() < firsts.len() || second.len() < seconds.len() {
        return None;
    }
    let better = metrics::direction(&first, &second);
    let [first, second] =
        [first, second].map(|side| side.iter().map(|metric| metric.value).collect::<Vec<f64>>());
    let ratios: Vec<f64> =
        first.iter().zip(&second).map(|(first, second)| ratio::between(*first, *second)).collect();
    let spread = Spread::from_ratios(&ratios)?;
    let verdict = spread.verdict(better, settings.noise);
    Some(Row { name: name.to_owned(), better, first, second, ratios, spread, verdict })
}

fn warnings(pairs: &[(Run, Run)]) -> Vec<String> {
    let mut warnings: Vec<String> = pairs
        .iter()
        .flat_map(|(first, second)| first.warnings().into_iter().chain(second.warnings()))
        .collect();
    for (first, second) in pairs {
        let differences = first.workload().differences(&second.workload());
        if !differences.is_empty() {
            let differences = differences.join("; ");
            warnings.push(format!(
                "{} and {} ran different workloads: {differences}.",
                first.label, second.label
            ));
        }
        if (&first.host.name, first.host.cores) != (&second.host.name, second.host.cores) {
            warnings.push(format!(
                "{} ran on {} and {} on {}; only host-independent metrics are comparable.",
                first.label, first.host.name, second.label, second.host.name
            ));
        }
    }
    let runs = pairs.iter().flat_map(|(first, second)| [first, second]);
    let unknown = runs
        .filter(|run| run.unsettled().is_none() && run.parts.iter().any(|part| !part.intervals.is_empty()));
    let unknown: Vec<&str> = unknown.map(|run| run.label.as_str()).collect();
    if !unknown.is_empty() {
        warnings.push(format!(
            "It is unknown whether these runs had settled, because they are short or their load varies: {}.",
            unknown.join(", ")
        ));
    }
    if !is_interleaved(pairs) {
        warnings.push(
            "The runs were not interleaved (A B A B …), so drift of the machine affects the ratios."
                .to_owned(),
        );
    }
    warnings
}

/// Returns whether both runs of each pair started before either run of the next pair.
fn is_interleaved(pairs: &[(Run, Run)]) -> bool {
    let mut spans: Vec<(i64, i64)> = pairs
        .iter()
        .map(|(first, second)| (first.started_unix_ms, second.started_unix_ms))
        .map(|(first, second)| (first.min(second), first.max(second)))
        .collect();
    spans.sort_unstable();
    spans.windows(2).all(|window| window[0].1 <= window[1].0)
}

impl Comparison {
    fn table(&self) -> Table {
        let (first, second) = (&self.settings.first, &self.settings.second);
        let ratio_head = format!("{second} / {first}");
        let mut table = Table::new([
            "metric",
            first.as_str(),
            second.as_str(),
            ratio_head.as_str(),
            "min–max",
            "verdict",
        ]);
        for row in &self.rows {
            let median_text = |values: &[f64]| median(values).map_or(String::new(), significant);
            table.row([
                metrics::heading(&row.name),
                median_text(&row.first),
                median_text(&row.second),
                format_ratio(row.spread.median),
                format!("{}–{}", format_ratio(row.spread.min), format_ratio(row.spread.max)),
                row.verdict.label().to_owned(),
            ]);
        }
        table
    }

    /// Returns the text that explains the table.
    fn explanation(&self) -> String {
        let Settings { first, second, noise } = &self.settings;
        let pairs = self.pairs.len();
        if self.is_unsettled {
            return format!(
                "There is no verdict, because the runs had not settled. Repeat them with a longer --warmup, or \
                 at a rate that both brokers sustain. Ratios are {second} / {first}."
            );
        }
        if pairs < ratio::PAIRS_MIN {
            let count = if pairs == 1 { "One pair" } else { "Two pairs" };
            return format!(
                "{count} cannot distinguish a difference from noise; run three or more. Ratios are \
                 {second} / {first}."
            );
        }
        let confidence = self.rows.iter().map(|row| row.spread.confidence).fold(1.0, f64::min);
        format!(
            "{pairs} pairs. Values are medians. Ratios are {second} / {first} within each pair, shown \
             as median and min–max. A difference is reported if the {:.0} % confidence interval of \
             the median ratio excludes 1 and the median differs by more than a factor of {noise}.",
            confidence * 100.0
        )
    }

    pub(crate) fn text(&self) -> String {
        let mut out = format!("{}\n{}\n", self.table().text(), self.explanation());
        for warning in &self.warnings {
            let _ = writeln!(out, "! {warning}");
        }
        out
    }

    /// Builds the page, whose charts have both sides on the same axes.
    pub(crate) fn document(&self, pairs: &[(Run, Run)]) -> Document {
        let introduce = if self.is_unsettled { Block::Lead } else { Block::Text };
        let mut blocks = vec![introduce(self.explanation())];
        if !self.warnings.is_empty() {
            blocks.extend([Block::Heading("Caveats".to_owned()), Block::List(self.warnings.clone())]);
        }
        let sides = [
            Side { name: self.settings.first.clone(), runs: pairs.iter().map(|pair| &pair.0).collect() },
            Side { name: self.settings.second.clone(), runs: pairs.iter().map(|pair| &pair.1).collect() },
        ];
        blocks.push(Block::Heading("Charts".to_owned()));
        if pairs.len() > 1 {
            let text = "Percentiles and time series are those of each side's run with the median p99. Bars are medians.";
            blocks.push(Block::Text(text.to_owned()));
        }
        blocks.extend(render::charts(&sides, &sides, None));
        blocks.extend([Block::Heading("Metrics".to_owned()), Block::Table(self.table())]);
        blocks.push(Block::Heading("Pairs".to_owned()));
        let pairs = self.pairs.iter().map(|(first, second)| format!("{first} and {second}"));
        blocks.push(Block::List(pairs.collect()));
        Document { title: format!("{} versus {}", self.settings.second, self.settings.first), blocks }
    }

    pub(crate) fn json(&self) -> Value {
        let rows = self.rows.iter().map(|row| {
            json!({
                "name": row.name,
                "better": match row.better {
                    Better::Higher => "higher",
                    Better::Lower => "lower",
                    Better::Neither => "neither",
                },
                "a": row.first, "b": row.second, "ratios": row.ratios,
                "median": row.spread.median, "least": row.spread.min, "most": row.spread.max,
                "low": row.spread.low, "high": row.spread.high, "confidence": row.spread.confidence,
                "verdict": row.verdict.label(),
            })
        });
        json!({
            "kind": "comparison", "format": 1,
            "a": self.settings.first, "b": self.settings.second, "noise": self.settings.noise,
            "pairs": self.pairs.iter().map(|(a, b)| json!({"a": a, "b": b})).collect::<Vec<_>>(),
            "doubts": self.warnings, "unsettled": self.is_unsettled,
            "figures": rows.collect::<Vec<_>>(),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::run::samples::{RunParams, run, run_from_json, run_json};

    fn settings() -> Settings {
        Settings { first: "old".to_owned(), second: "new".to_owned(), noise: 1.02 }
    }

    /// Builds interleaved pairs on a drifting machine. The second run of each pair uses `cpu` times the CPU
    /// of the first.
    fn pairs(cpu: &[f64]) -> Vec<(Run, Run)> {
        let params = |index: usize, cpu: f64| {
            let drift = 1.0 + index as f64;
            RunParams { started_ms: index as i64 * 1000, cpu_s_per_gb: drift * cpu, ..RunParams::default() }
        };
        let pair = |(index, cpu): (usize, &f64)| {
            let later = RunParams { started_ms: index as i64 * 1000 + 500, ..params(index, *cpu) };
            (run("a", params(index, 1.0)), run("b", later))
        };
        cpu.iter().enumerate().map(pair).collect()
    }

    fn verdict(comparison: &Comparison, name: &str) -> Verdict {
        comparison.rows.iter().find(|row| row.name == name).unwrap().verdict
    }

    #[test]
    fn paired_difference_is_detected_despite_larger_drift() {
        let found = compare(&pairs(&[0.8, 0.82, 0.79, 0.81]), settings()).unwrap();
        assert_eq!(verdict(&found, "broker_cpu_s_per_gb"), Verdict::Better);
        assert_eq!(verdict(&found, "latency_p99_ms"), Verdict::NoDifference);
        assert_eq!(verdict(&found, "client_cpu_s_per_gb"), Verdict::NotJudged);
        assert!(found.warnings.is_empty(), "{:?}", found.warnings);
        let text = found.text();
        let line = text.lines().find(|line| line.starts_with("broker CPU s/GB")).unwrap();
        assert!(line.contains("0.79–0.82") && line.ends_with("better"), "{line}");
    }

    #[test]
    fn ratios_on_both_sides_of_one_show_no_difference() {
        let found = compare(&pairs(&[0.8, 1.1, 0.7, 0.9]), settings()).unwrap();
        assert_eq!(verdict(&found, "broker_cpu_s_per_gb"), Verdict::NoDifference);
    }

    #[test]
    fn unsettled_run_withholds_every_verdict() {
        let mut cold = run_json(RunParams::default());
        (cold["settled"], cold["unsettled"]) = (json!(false), json!(["the p50 fell"]));
        let mut pairs = pairs(&[0.5, 0.5, 0.5]);
        pairs[0].0 = run_from_json("cold", &cold);
        let text = compare(&pairs, settings()).unwrap().text();
        assert!(!text.contains("better") && text.contains("cold had not settled: the p50 fell"), "{text}");
    }

    #[test]
    fn latency_that_falls_from_run_to_run_withholds_the_verdict() {
        let verdict_with = |p50s_ms: [f64; 3]| {
            let mut pairs = pairs(&[1.0, 1.0, 1.0]);
            for (pair, p50_ms) in pairs.iter_mut().zip(p50s_ms) {
                pair.0.parts[0].results.insert("latency_p50_ms".to_owned(), json!(p50_ms));
            }
            verdict(&compare(&pairs, settings()).unwrap(), "latency_p50_ms")
        };
        assert_eq!(verdict_with([1054.0, 230.0, 137.0]), Verdict::Unsettled);
        assert_eq!(verdict_with([139.0, 138.0, 137.0]), Verdict::Better);
    }

    #[test]
    fn smaller_batches_at_a_fixed_rate_are_not_better() {
        let verdicts = |requests: f64| {
            let mut pairs = pairs(&[1.0, 1.0, 1.0]);
            for (first, second) in &mut pairs {
                for (run, requests, cpu_us) in [(first, 100.0, 50.0), (second, requests, 30.0)] {
                    let results = json!({"records_due": 4000, "requests": requests, "requests_per_s": requests / 2.0,
                        "broker_cpu_us_per_request": cpu_us});
                    run.parts[0].results.extend(results.as_object().unwrap().clone());
                }
            }
            let found = compare(&pairs, settings()).unwrap();
            ["requests_per_s", "records_per_s", "broker_cpu_us_per_request"].map(|name| verdict(&found, name))
        };
        assert_eq!(verdicts(400.0), [Verdict::NotJudged; 3]);
        assert_eq!(verdicts(105.0), [Verdict::NotJudged, Verdict::NotJudged, Verdict::Better]);
    }

    #[test]
    fn charts_have_one_line_for_each_side() {
        let pairs = pairs(&[0.5, 0.5, 0.5]);
        let document = compare(&pairs, settings()).unwrap().document(&pairs);
        let legends = document.blocks.iter().filter_map(|block| match block {
            Block::Figure(chart, _) => Some(chart.legend()).filter(|legend| !legend.is_empty()),
            _ => None,
        });
        assert_eq!(legends.collect::<Vec<_>>(), [["old", "new"]; 4]);
    }

    #[test]
    fn json_has_every_value_and_every_ratio() {
        let json = compare(&pairs(&[0.5, 0.5, 0.5]), settings()).unwrap().json();
        assert_eq!(json["kind"], "comparison");
        let metric = json["figures"]
            .as_array()
            .unwrap()
            .iter()
            .find(|row| row["name"] == "broker_cpu_s_per_gb")
            .unwrap();
        assert_eq!(metric["ratios"], json!([0.5, 0.5, 0.5]));
        assert_eq!((&metric["verdict"], &metric["better"]), (&json!("better"), &json!("lower")));
        assert_eq!(metric["a"], json!([1.0, 2.0, 3.0]));
    }

    #[test]
    fn mismatched_pairs_produce_warnings() {
        let mut other = run_json(RunParams { started_ms: 9000, ..RunParams::default() });
        other["parts"][0]["settings"]["size"] = json!("fixed:100");
        other["host"]["name"] = json!("elsewhere");
        let mut pairs = pairs(&[1.0, 1.0]);
        pairs[0].1 = run_from_json("c", &other);
        let text = compare(&pairs, settings()).unwrap().text();
        for part in ["size: fixed:1024 and fixed:100", "elsewhere", "not interleaved"] {
            assert!(text.contains(part), "{part} in {text}");
        }
    }

    #[test]
    fn failed_runs_and_odd_counts_are_rejected() {
        let mut failed = run_json(RunParams::default());
        failed["failed"] = json!(true);
        failed["faults"] = json!(["3 lost"]);
        let error = compare(&[(run("a", RunParams::default()), run_from_json("b", &failed))], settings())
            .unwrap_err();
        assert!(error.to_string().contains("(3 lost)"), "{error}");
        assert!(pair_alternating(vec![run("a", RunParams::default())]).is_err());
        assert!(pair_by_time(vec![run("a", RunParams::default())], Vec::new()).is_err());
    }

    #[test]
    fn sides_are_paired_by_start_time() {
        let at = |label: &str, started_ms: i64| run(label, RunParams { started_ms, ..RunParams::default() });
        let pairs = pair_by_time(vec![at("a2", 30), at("a1", 10)], vec![at("b1", 20), at("b2", 40)]).unwrap();
        let labels: Vec<(&str, &str)> =
            pairs.iter().map(|(first, second)| (first.label.as_str(), second.label.as_str())).collect();
        assert_eq!(labels, [("a1", "b1"), ("a2", "b2")]);
    }
}
