//! Renders plans and model validations as text, HTML and JSON.

use serde_json::{Value, json};

use super::model::Model;
use super::planner::{Plan, Source};
use super::sizing::DISK_FILL_MAX;
use super::validate::{Metric, Validation};
use super::workload::Protocol;
use crate::chart::BarChart;
use crate::document::{self, Block, Chart, Document, Table};
use crate::number::{compact, format_ratio, significant};
use crate::units::format_size;

/// The values shown in the plan's table, with their labels. The summary sentence covers the others.
const TABLE_ROWS: [(&str, &str); 9] = [
    ("cpu_cores_busy", "busy cores"),
    ("utilization", "load relative to saturation"),
    ("memory_gb_per_node", "memory, excluding page cache"),
    ("disk_space_gb", "stored on disk"),
    ("disk_written_mb_per_s", "written to disk"),
    ("disk_read_mb_per_s", "read from disk"),
    ("network_in_mb_per_s", "network in"),
    ("network_out_mb_per_s", "network out"),
    ("partitions_per_node", "partition replicas"),
];

impl Plan {
    /// Builds the full report, including the chart and the validation table.
    pub(crate) fn document(&self) -> Document {
        let mut blocks = self.blocks();
        blocks.push(Block::Heading("Predicted and measured".to_owned()));
        blocks.push(Block::Table(self.validation.table()));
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
            "Expected headroom: {} times the ingress, with disks at most {:.0} % full and other resources at most \
         {:.0} % utilized.",
            format_ratio(self.headroom),
            DISK_FILL_MAX * 100.0,
            self.load_max * 100.0
        ));
        let mut blocks = vec![Block::Lead(self.summary.clone()), Block::List(overview)];
        blocks.extend([
            Block::Figure(Box::new(self.chart()), None),
            Block::Table(self.table()),
            Block::Heading("Under this load".to_owned()),
            Block::List(self.behavior.clone()),
            Block::Heading("Before you buy".to_owned()),
            Block::List(self.conditions.clone()),
            Block::Heading("Model accuracy".to_owned()),
            Block::Text(format!("Profile: {}. {}", self.profile, self.validation.summary())),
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
                "In percent of capacity. Monitoring will show higher CPU use, because at low load fewer \
             requests share a commit and each request costs more."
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
            let approx = if estimate.source == Source::Extrapolated { "≈ " } else { "" };
            table.row([label.to_owned(), range, format!("{approx}{value}")]);
        }
        table
    }

    pub(crate) fn json(&self) -> Value {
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
            "requirements": self.requirements, "profile": self.profile,
            "behavior": self.behavior,
            "figures": estimates,
            "bottleneck": self.bottleneck, "headroom": self.headroom, "load_max": self.load_max,
            "extrapolated_because": self.reasons,
            "errors": self.validation.json(),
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
    pub(crate) fn text(&self, model: &Model) -> String {
        let mut parameters = Table::new(["parameter", "value"]);
        for (name, value) in model.parameters() {
            parameters.row([name, significant(value)]);
        }
        let mut errors = Table::new(["held out", "workloads", "median error", "largest error", "noise"]);
        for metric in Metric::ALL {
            for protocol in [None].into_iter().chain(Protocol::ALL.map(Some)) {
                let found = self.errors(metric, protocol);
                let label = format!("{}, {}", metric.name(), protocol.map_or("all", Protocol::name));
                let [median, max, noise] = [found.median, found.max, found.noise].map(percent);
                errors.row([label, found.count.to_string(), median, max, noise]);
            }
        }
        format!("{}\n{}\n{}", parameters.text(), self.table().text(), errors.text())
    }

    /// Returns the fitted parameters and all predictions as JSON.
    pub(crate) fn full_json(&self, model: &Model) -> Value {
        let parameters: serde_json::Map<String, Value> =
            model.parameters().into_iter().map(|(name, value)| (name, json!(value))).collect();
        let cases: Vec<Value> = self
            .predictions
            .iter()
            .map(|prediction| {
                json!({"workload": prediction.name, "figure": prediction.metric.key(), "predicted": prediction.predicted,
                    "measured": prediction.measured, "error": prediction.error()})
            })
            .collect();
        json!({"kind": "validation", "format": 2, "parameters": parameters, "cases": cases, "errors": self.json()})
    }

    fn table(&self) -> Table {
        let mut table = Table::new(["workload", "metric", "predicted", "measured", "error"]);
        for prediction in &self.predictions {
            let limit = prediction.limit.map_or(String::new(), |limit| format!(" ({})", limit.label()));
            table.row([
                prediction.name.clone(),
                format!("{}{limit}", prediction.metric.unit()),
                significant(prediction.predicted),
                significant(prediction.measured),
                format!("{:+.0} %", prediction.error() * 100.0),
            ]);
        }
        table
    }

    fn summary(&self) -> String {
        let parts = Metric::ALL.map(|metric| {
            let errors = self.errors(metric, None);
            format!(
                "{} {} ({} workloads, noise {})",
                metric.name(),
                percent(errors.median),
                errors.count,
                percent(errors.noise)
            )
        });
        format!("Median error on workloads that were not fitted: {}.", parts.join(", "))
    }
}

fn percent(fraction: Option<f64>) -> String {
    fraction.map_or("unknown".to_owned(), |fraction| format!("{:.0} %", fraction * 100.0))
}
