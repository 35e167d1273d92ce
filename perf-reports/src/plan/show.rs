//! Renders plans and model validations as text, HTML and JSON.

use serde_json::{Value, json};

use super::planner::{Plan, Source};
use super::sensitivity::Alternative;
use super::sizing::{DISK_FILL_MAX, NODES_MAX};
use super::validate::{Calibration, Metric, Validation};
use super::workload::Protocol;
use crate::chart::BarChart;
use crate::document::{self, Block, Chart, Document, Table};
use crate::number::{compact, format_ratio, significant};
use crate::units::format_size;

/// The values shown in the plan's table, with their labels. The summary sentence covers the others.
const TABLE_ROWS: [(&str, &str); 10] = [
    ("cpu_cores_busy", "busy cores"),
    ("cpu_utilization", "busy part of the shards"),
    ("utilization", "load relative to saturation"),
    ("memory_gb_per_node", "memory, excluding page cache"),
    ("disk_space_gb", "stored on disk"),
    ("disk_written_mb_per_s", "written to disk"),
    ("disk_read_mb_per_s", "read from disk"),
    ("network_in_mb_per_s", "network in"),
    ("network_out_mb_per_s", "network out"),
    ("partitions_per_node", "partition replicas"),
];

impl Plan<'_> {
    /// Builds the full report, including the chart and the validation table.
    pub(crate) fn document(&self) -> Document {
        let mut blocks = self.blocks();
        blocks.push(Block::Heading("Predicted and measured".to_owned()));
        blocks.push(Block::Table(self.calibration.validation.table()));
        Document { title: "Capacity plan".to_owned(), blocks }
    }

    pub(crate) fn text(&self) -> String {
        document::text(&self.blocks())
    }

    fn blocks(&self) -> Vec<Block> {
        let mut overview = Vec::new();
        if !self.reasons.is_empty() {
            overview
                .push("This plan is extrapolated, not measured. The reasons are listed below.".to_owned());
        }
        overview.push(format!("Requirements: {}.", self.requirements));
        if !self.assumptions.is_empty() {
            overview.push(format!("Assumed: {}.", self.assumptions.join(", ")));
        }
        overview.push(format!(
            "Expected headroom: {}{} times the ingress, with disks at most {:.0} % full and other resources at most \
         {:.0} % utilized.",
 self.mark(),
            format_ratio(self.headroom),
            DISK_FILL_MAX * 100.0,
            self.load_max * 100.0
        ));
        let mut blocks = vec![Block::Lead(self.summary.clone()), Block::List(overview)];
        blocks.extend([
            Block::Figure(Box::new(self.chart()), None),
            Block::Table(self.table()),
            Block::Heading("What costs the machines".to_owned()),
            Block::Table(self.alternatives_table()),
            Block::Heading("Under this load".to_owned()),
            Block::List(self.behavior.clone()),
            Block::Heading("Before you buy".to_owned()),
            Block::List(self.conditions.clone()),
            Block::Heading("Model accuracy".to_owned()),
            Block::Text(format!(
                "Measured: {}. {}",
                self.calibration.profile.description,
                self.calibration.validation.summary()
            )),
        ]);
        if !self.reasons.is_empty() {
            blocks.push(Block::Heading("Why the plan and the values marked ≈ are extrapolated".to_owned()));
            blocks.push(Block::List(self.reasons.clone()));
        }
        blocks
    }

    fn chart(&self) -> Chart {
        Chart::Bars(BarChart {
            title: "Utilization of the busiest machine".to_owned(),
            description:
                "In percent of capacity. CPU use is not proportional to the load, because at a higher load more \
             requests share a commit."
                    .to_owned(),
            unit: "%".to_owned(),
            end_min: 100.0,
            values: self.resource_usage.clone(),
        })
    }

    fn table(&self) -> Table {
        let mut table = Table::new(["busiest machine", "range", "expected"]);
        for (name, label) in TABLE_ROWS {
            let Some(estimate) = self.estimates.iter().find(|estimate| estimate.name == name) else {
                continue;
            };
            let format = |value: f64| match estimate.unit {
                "GB" => format_size(value * 1e9),
                "MB/s" => format_size(value * 1e6) + "/s",
                "" => compact(value),
                unit => format!("{} {unit}", compact(value)),
            };
            let value = format(estimate.value.expected);
            let range =
                Some(estimate.value.format(format)).filter(|range| *range != value).unwrap_or_default();
            table.row([label.to_owned(), range, format!("{}{value}", estimate.source.mark())]);
        }
        table
    }

    fn alternatives_table(&self) -> Table {
        let mut table = Table::new(["input", "machines needed", "busy cores on the planned machines"]);
        for Alternative { change, nodes, cpu_cores } in &self.alternatives {
            let mark = self.mark();
            let nodes =
                if nodes.is_finite() { format!("{mark}{nodes}") } else { format!("more than {NODES_MAX}") };
            table.row([change.clone(), nodes, format!("{mark}{}", significant(*cpu_cores))]);
        }
        table
    }

    fn mark(&self) -> &'static str {
        if self.reasons.is_empty() { Source::Measured } else { Source::Extrapolated }.mark()
    }

    pub(crate) fn json(&self) -> Value {
        let alternatives = self.alternatives.iter().map(
            |each| json!({"change": each.change, "nodes": each.nodes, "cpu_cores_busy": each.cpu_cores}),
        );
        let estimates: serde_json::Map<String, Value> = self
            .estimates
            .iter()
            .map(|estimate| {
                let value =
                    json!({"value": estimate.value.expected, "low": estimate.value.low, "high": estimate.value.high,
                        "unit": estimate.unit, "source": estimate.source.label()});
                (estimate.name.to_owned(), value)
            })
            .collect();
        json!({
            "kind": "plan", "format": 2,
            "summary": self.summary, "assumed": self.assumptions, "conditions": self.conditions,
            "requirements": self.requirements, "profile": self.calibration.profile.description,
            "suffices": self.suffices, "alternatives": alternatives.collect::<Vec<_>>(),
            "warnings": self.calibration.profile.warnings,
            "behavior": self.behavior,
            "figures": estimates,
            "bottleneck": self.bottleneck, "headroom": self.headroom, "load_max": self.load_max,
            "extrapolated_because": self.reasons,
            "errors": self.calibration.validation.json(),
        })
    }
}

impl Validation {
    /// Returns the median error and the noise of each metric.
    pub(crate) fn json(&self) -> Value {
        let figures = Metric::ALL.map(|metric| {
            let errors = self.errors(metric, None);
            let figure = json!({"median": errors.median, "workloads": errors.count, "noise": errors.noise});
            (metric.key().to_owned(), figure)
        });
        Value::Object(figures.into_iter().collect())
    }

    /// Renders the fitted parameters, the predicted and measured values, and the errors.
    pub(crate) fn text(&self, calibration: &Calibration) -> String {
        let mut parameters = Table::new(["parameter", "value"]);
        for (name, value) in calibration.parameters() {
            parameters.row([name, significant(value)]);
        }
        let mut errors = Table::new(["held out", "workloads", "median error", "largest error", "noise"]);
        for metric in Metric::ALL {
            for protocol in [None].into_iter().chain(Protocol::ALL.map(Some)) {
                let found = self.errors(metric, protocol);
                if found.count == 0 || protocol.is_some() && found.count == self.errors(metric, None).count {
                    continue;
                }
                let label = format!("{}, {}", metric.name(), protocol.map_or("all", Protocol::name));
                let [median, max, noise] = [found.median, found.max, found.noise].map(percent);
                errors.row([label, found.count.to_string(), median, max, noise]);
            }
        }
        let results = if self.predictions.is_empty() {
            self.summary() + "\n"
        } else {
            let warnings: Vec<String> = self.warnings.iter().map(|warning| format!("{warning}\n")).collect();
            format!("{}\n{}{}", self.table().text(), errors.text(), warnings.concat())
        };
        format!("{}\n{results}", parameters.text())
    }

    /// Returns the fitted parameters and all predictions as JSON.
    pub(crate) fn full_json(&self, calibration: &Calibration) -> Value {
        let parameters: serde_json::Map<String, Value> =
            calibration.parameters().into_iter().map(|(name, value)| (name, json!(value))).collect();
        let cases: Vec<Value> = self
            .predictions
            .iter()
            .map(|prediction| {
                json!({"workload": prediction.name, "figure": prediction.metric.key(), "predicted": prediction.predicted,
                    "measured": prediction.measured, "error": prediction.error(), "noise": prediction.noise()})
            })
            .collect();
        json!({"kind": "validation", "format": 2, "parameters": parameters, "cases": cases, "errors": self.json(), "warnings": self.warnings})
    }

    fn table(&self) -> Table {
        let mut table = Table::new(["workload", "metric", "predicted", "measured", "error", "noise"]);
        for prediction in &self.predictions {
            let limit = prediction.limit.map_or(String::new(), |limit| format!(" ({})", limit.label()));
            table.row([
                prediction.name.clone(),
                format!("{}{limit}", prediction.metric.unit()),
                significant(prediction.predicted),
                significant(prediction.measured),
                format!("{:+.0} %", prediction.error() * 100.0),
                percent(prediction.noise()),
            ]);
        }
        table
    }

    fn summary(&self) -> String {
        let parts = Metric::ALL.map(|metric| {
            let errors = self.errors(metric, None);
            let noise =
                errors.noise.map_or(String::new(), |noise| format!(", noise {}", percent(Some(noise))));
            format!("{} {} ({} workloads{noise})", metric.name(), percent(errors.median), errors.count)
        });
        let errors = format!("Median error on workloads that were not fitted: {}.", parts.join(", "));
        [&[errors], self.warnings.as_slice()].concat().join(" ")
    }
}

fn percent(fraction: Option<f64>) -> String {
    fraction.map_or("unknown".to_owned(), |fraction| format!("{:.0} %", fraction * 100.0))
}
