//! `report`: compares brokers side by side, from a directory written by a script in `perf-reports/compare/`.
//!
//! `runs/` holds one run file per workload (row), broker (side) and round, identified by the run's notes.
//! `report.json` contains no measurements; it defines what is shown, the labels, and each row's targets.
//! Ratios compare runs of the same round.

mod headline;
mod losses;
mod overview;
mod page;

use std::collections::BTreeMap;
use std::path::Path;

use serde_derive::Deserialize;
use serde_json::{Map, Value, json};

use crate::error::ReportError;
use crate::file::FileKind;
use crate::paths::json_files;
use crate::run::Run;

const REPORT: FileKind = FileKind { name: "report", kind: Some("report"), format: 1 };

/// The contents of `report.json`, together with the runs next to it.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Report {
    title: String,
    /// The conditions that all runs share, such as the host and the scale.
    setup: Value,
    /// Introductory paragraphs.
    text: Vec<String>,
    /// The metrics to show, each as its name in the run results, its heading, and its number of decimal
    /// places.
    figures: Vec<(String, String, u8)>,
    /// The brokers being compared. Ratios are of a side's baseline, or else of the first side, to that side.
    sides: Vec<Side>,
    rows: Vec<Row>,
    /// The reason why a broker is missing from the comparison, by broker name.
    absent: BTreeMap<String, String>,
    /// Descriptions of the load generators used.
    clients: Vec<String>,
    /// The rows of the first screen.
    headline: Vec<headline::Headline>,
    headline_text: headline::HeadlineText,
    overview: Option<overview::Overview>,
    #[serde(skip)]
    runs: Vec<Run>,
    #[serde(skip)]
    has_notes: bool,
}

/// A broker with a specific configuration.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Side {
    name: String,
    about: String,
    /// The commands that started the broker.
    commands: Vec<String>,
    /// The index of the broker's entry in the overview legend.
    group: usize,
    /// The variant of Corelane that this broker is compared with. Losses are listed only for sides that have one.
    baseline: Option<String>,
}

/// One workload of the report.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Row {
    name: String,
    title: String,
    /// The primary metrics. They are charted and, in tables with many sides, are the only ones with ratios.
    chief: Vec<String>,
    /// Metrics that are not meaningful for this workload.
    without: Vec<String>,
    targets: Vec<Target>,
    /// Notes on brokers that could not run this workload.
    remarks: Vec<String>,
}

/// A bound on the median of a metric for side `of` or, if `to` is set, on its median ratio to that side.
#[derive(Debug, Deserialize)]
struct Target {
    text: String,
    figure: String,
    of: String,
    to: Option<String>,
    at_least: Option<f64>,
    at_most: Option<f64>,
}

impl Report {
    pub(crate) fn read(dir: &Path) -> Result<Self, ReportError> {
        let mut report: Self = REPORT.read(&dir.join("report.json"))?;
        for path in json_files(&dir.join("runs"))? {
            let run = Run::read(&path)?;
            let has_row = report.rows.iter().any(|row| row.name == note(&run, "row"));
            let has_side = report.sides.iter().any(|side| side.name == note(&run, "broker"));
            if !has_row || !has_side || note(&run, "round").is_empty() {
                return Err(ReportError::invalid_input(format!(
                    "{} does not belong to the report: its notes must name a known row, a known \
                     broker and a round",
                    path.display()
                )));
            }
            report.runs.push(run);
        }
        report.has_notes = dir.join("notes.md").exists();
        Ok(report)
    }

    /// Returns the medians and target results as JSON.
    pub(crate) fn json(&self) -> Value {
        let rows = self.rows.iter().map(|row| {
            let medians = |side: &str| -> Map<String, Value> {
                let names = self.figures.iter().map(|metric| &metric.0);
                names
                    .filter_map(|name| {
                        Some((name.clone(), json!(arithmetic_median(self.values(&row.name, side, name))?)))
                    })
                    .collect()
            };
            let sides: Map<String, Value> =
                self.sides_of(row).into_iter().map(|side| (side.to_owned(), medians(side).into())).collect();
            let targets: Value = self
                .verdicts(row)
                .map(|(text, value, met)| json!({"target": text, "value": value, "met": met}))
                .collect();
            json!({"name": row.name, "medians": sides, "targets": targets})
        });
        json!({"kind": "medians", "format": 1, "title": self.title, "rows": rows.collect::<Value>()})
    }

    fn sides_of(&self, row: &Row) -> Vec<&str> {
        let names = self.sides.iter().map(|side| side.name.as_str());
        names.filter(|side| !self.runs_of(&row.name, side).is_empty()).collect()
    }

    fn runs_of(&self, row: &str, side: &str) -> Vec<&Run> {
        self.runs.iter().filter(|run| note(run, "row") == row && note(run, "broker") == side).collect()
    }

    fn values(&self, row: &str, side: &str, metric: &str) -> Vec<f64> {
        self.runs_of(row, side).into_iter().filter_map(|run| result(run, metric)).collect()
    }

    /// Returns the ratio for each round in which both sides have the metric.
    fn ratios(&self, row: &str, numerator: &str, denominator: &str, metric: &str) -> Vec<f64> {
        let others = self.runs_of(row, denominator);
        let ratio = |run: &Run| {
            let other = others.iter().find(|other| note(other, "round") == note(run, "round"))?;
            Some(result(run, metric)? / result(other, metric)?).filter(|ratio| ratio.is_finite())
        };
        self.runs_of(row, numerator).into_iter().filter_map(ratio).collect()
    }

    /// Returns the description, the value and whether it is met for each target whose metric was measured.
    fn verdicts<'a>(&'a self, row: &'a Row) -> impl Iterator<Item = (&'a str, f64, bool)> {
        row.targets.iter().filter_map(|target| {
            let value = arithmetic_median(match &target.to {
                Some(to) => self.ratios(&row.name, &target.of, to, &target.figure),
                None => self.values(&row.name, &target.of, &target.figure),
            })?;
            let met = target.at_least.is_none_or(|min| value >= min)
                && target.at_most.is_none_or(|max| value <= max);
            Some((target.text.as_str(), value, met))
        })
    }
}

fn note<'a>(run: &'a Run, name: &str) -> &'a str {
    run.notes.get(name).map_or("", String::as_str)
}

fn result(run: &Run, metric: &str) -> Option<f64> {
    run.parts.first()?.result(metric)
}

/// Returns the arithmetic median. Some metrics here are differences, for which a geometric mean is undefined.
fn arithmetic_median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    Some(f64::midpoint(*values.get(values.len() / 2)?, values[(values.len() - 1) / 2]))
}
