//! `report`: brokers side by side, from a folder that a script of `compare/` has filled.
//!
//! `runs/` has a run file for each row, side and round, which its notes name. `report.json` has no measurement: it says what
//! is shown, in which words, and what each row is held to. Ratios are of the runs of one round.

mod overview;
mod page;

use std::collections::BTreeMap;
use std::path::Path;

use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::error::ReportError;
use crate::file::FileKind;
use crate::paths::json_files;
use crate::run::Run;

const REPORT: FileKind = FileKind { name: "report", kind: Some("report"), format: 1 };

/// `report.json`, and the runs beside it.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Report {
    title: String,
    /// Paragraphs above the rows.
    text: Vec<String>,
    /// Name among a run's results, heading, digits behind the point.
    figures: Vec<(String, String, u8)>,
    /// Ratios are of the first to each other one.
    sides: Vec<Side>,
    rows: Vec<Row>,
    /// Why a broker does not take part, by its name.
    absent: BTreeMap<String, String>,
    /// Who measured.
    clients: Vec<String>,
    overview: Option<overview::Overview>,
    #[serde(skip)]
    runs: Vec<Run>,
    #[serde(skip)]
    has_notes: bool,
}

/// A broker with its settings.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Side {
    name: String,
    about: String,
    /// How it was started.
    commands: Vec<String>,
    /// Its entry in the legend of the overview.
    group: usize,
}

/// A workload.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Row {
    name: String,
    title: String,
    /// The figures that are drawn, and of many sides the only ones with ratios.
    chief: Vec<String>,
    /// Figures that say nothing here.
    without: Vec<String>,
    targets: Vec<Target>,
    /// Who could not do it, and why.
    remarks: Vec<String>,
}

/// A bound on the median of a figure of one side, or of its ratios `to` another.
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
    pub(crate) fn read(folder: &Path) -> Result<Self, ReportError> {
        let mut report: Self = REPORT.read(&folder.join("report.json"))?;
        for path in json_files(&folder.join("runs"))? {
            let run = Run::read(&path)?;
            let has_row = report.rows.iter().any(|row| row.name == note(&run, "row"));
            let has_side = report.sides.iter().any(|side| side.name == note(&run, "broker"));
            if !has_row || !has_side || note(&run, "round").is_empty() {
                return Err(ReportError::asked(format!(
                    "{} has no place in the report: its notes must name a row, a broker and a round",
                    path.display()
                )));
            }
            report.runs.push(run);
        }
        report.has_notes = folder.join("notes.md").exists();
        Ok(report)
    }

    /// Medians and targets.
    pub(crate) fn json(&self) -> Value {
        let rows = self.rows.iter().map(|row| {
            let medians = |side: &str| -> Map<String, Value> {
                let names = self.figures.iter().map(|figure| &figure.0);
                names
                    .filter_map(|name| {
                        Some((name.clone(), json!(middle(self.values(&row.name, side, name))?)))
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

    fn values(&self, row: &str, side: &str, figure: &str) -> Vec<f64> {
        self.runs_of(row, side).into_iter().filter_map(|run| result(run, figure)).collect()
    }

    /// Of each round in which both have the figure.
    fn ratios(&self, row: &str, of: &str, to: &str, figure: &str) -> Vec<f64> {
        let others = self.runs_of(row, to);
        let ratio = |run: &Run| {
            let other = others.iter().find(|other| note(other, "round") == note(run, "round"))?;
            Some(result(run, figure)? / result(other, figure)?).filter(|ratio| ratio.is_finite())
        };
        self.runs_of(row, of).into_iter().filter_map(ratio).collect()
    }

    /// Of each target whose figure was measured: its words, the value, and whether it is met.
    fn verdicts<'a>(&'a self, row: &'a Row) -> impl Iterator<Item = (&'a str, f64, bool)> {
        row.targets.iter().filter_map(|target| {
            let value = middle(match &target.to {
                Some(to) => self.ratios(&row.name, &target.of, to, &target.figure),
                None => self.values(&row.name, &target.of, &target.figure),
            })?;
            let met = target.at_least.is_none_or(|least| value >= least)
                && target.at_most.is_none_or(|most| value <= most);
            Some((target.text.as_str(), value, met))
        })
    }
}

fn note<'a>(run: &'a Run, name: &str) -> &'a str {
    run.notes.get(name).map_or("", String::as_str)
}

fn result(run: &Run, figure: &str) -> Option<f64> {
    run.parts.first()?.result(figure)
}

/// The plain median, halfway between two in the middle: some figures here are differences, and have no geometric mean.
fn middle(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    Some(f64::midpoint(*values.get(values.len() / 2)?, values[(values.len() - 1) / 2]))
}
