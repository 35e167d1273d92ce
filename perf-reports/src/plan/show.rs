//! Renders plans and model validations as text, HTML and JSON.

use serde_json::{Value, json};

use super::model::{Model, TERM_NAMES};
use super::planner::{Plan, Source};
use super::sizing::DISK_FILL_MAX;
use super::validate::{ValidatedMetric, Validation};
use crate::chart::{BarChart, LineChart, Scale, Series};
use crate::document::{self, Block, Chart, Document, Table};
use crate::number::{compact, format_ratio, significant};
use crate::units::format_size;

/// The values shown in the plan's table, with their labels. The summary sentence covers the others.
const TABLE_ROWS: [(&str, &str); 9] = [
    ("p99_ms", "produce p99"),
    ("utilisation", "load relative to CPU capacity"),
    ("memory_gb_per_node", "memory, excluding page cache"),
    ("disk_space_gb", "stored on disk"),
    ("disk_written_mb_per_s", "written to disk"),
    ("disk_read_mb_per_s", "read from disk"),
    ("network_in_mb_per_s", "network in"),
    ("network_out_mb_per_s", "network out"),
    ("partitions_per_node", "partition replicas"),
];

impl Plan {
    /// Builds the full report, including the latency curve and the validation table.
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
        overview.extend(self.latency_warning.clone());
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
        blocks.extend(self.charts().map(|chart| Block::Figure(Box::new(chart), None)));
        blocks.extend([
            Block::Table(self.table()),
            Block::Heading("Measured overheads".to_owned()),
            Block::List(self.overheads.clone()),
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

    fn charts(&self) -> [Chart; 2] {
        let utilization = BarChart {
            title: "Utilization of the busiest machine".to_owned(),
            description:
                "In percent of capacity. Monitoring will show higher CPU use, because at low load fewer \
             requests share a commit and each request costs more."
                    .to_owned(),
            unit: "%".to_owned(),
            end_min: 100.0,
            values: self.resource_usage.clone(),
        };
        let latency = LineChart::new(
            "Load and latency",
            "From the profile's latency curves, within the measured range. Lower loads are assigned \
             the p99 of the lowest measured load.",
            ("load, % of CPU capacity", Scale::Linear),
            ("p99, ms", Scale::Log),
            vec![Series { name: "produce p99".to_owned(), points: self.curve.clone() }],
        );
        [Chart::Bars(utilization), Chart::Lines(latency.with_markers(Some(self.target_p99_ms), self.planned))]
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
                "" => compact(value.round()),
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
            "kind": "plan", "format": 1,
            "answer": self.summary, "assumed": self.assumptions, "conditions": self.conditions,
            "asked": self.requirements, "profile": self.profile,
            "latency_warning": self.latency_warning, "overheads": self.overheads,
            "figures": estimates,
            "bottleneck": self.bottleneck.label(), "headroom": self.headroom, "load_max": self.load_max,
            "extrapolated_because": self.reasons,
            "errors": self.validation.json(),
        })
    }
}

impl Validation {
    pub(crate) fn json(&self) -> Value {
        let medians: serde_json::Map<String, Value> = ValidatedMetric::ALL
            .into_iter()
            .map(|metric| {
                let error = self.median_error(metric);
                (
                    metric.key().to_owned(),
                    json!({"median": error.map(|error| error.0), "points": error.map_or(0, |error| error.1),
                        "noise": self.noise_of(metric)}),
                )
            })
            .collect();
        json!({"held_out": self.held_out, "figures": medians})
    }

    /// Renders the fitted costs and a table of predicted and measured values.
    pub(crate) fn text(&self, model: &Model) -> String {
        let mut costs = Table::new(["cost", "value"]);
        for (name, cost) in TERM_NAMES.into_iter().zip(model.costs) {
            costs.row([name.to_owned(), significant(cost)]);
        }
        costs.row(["group commit duration, ms".to_owned(), significant(model.commit_s * 1e3)]);
        costs.row(["usable fraction of a core at saturation".to_owned(), significant(model.usable)]);
        format!("{}\n{}\n{}\n", costs.text(), self.table().text(), self.summary())
    }

    /// Returns the fitted costs and all predictions as JSON.
    pub(crate) fn full_json(&self, model: &Model) -> Value {
        let costs: serde_json::Map<String, Value> = TERM_NAMES
            .into_iter()
            .zip(model.costs)
            .map(|(name, cost)| (name.to_owned(), json!(cost)))
            .collect();
        let cases: Vec<Value> = self
            .predictions
            .iter()
            .map(|prediction| {
                json!({"case": prediction.case, "figure": prediction.metric.key(), "predicted": prediction.predicted,
                    "measured": prediction.measured, "error": prediction.error()})
            })
            .collect();
        json!({"kind": "validation", "format": 1, "costs": costs, "commit_ms": model.commit_s * 1e3, "usable": model.usable, "cases": cases,
            "errors": self.json()})
    }
}

#[cfg(test)]
mod tests {
    use crate::plan::samples::{sample_requirements, truth};
    use crate::plan::{compute_plan, fit_and_validate};

    #[test]
    fn plan_shows_model_errors_and_value_sources() {
        let plan = compute_plan(&truth().profile(), &sample_requirements()).unwrap();
        let text = plan.text();
        assert!(text.replace('\n', " ").contains("held out of the fit: CPU s/GB 0 %"), "{text}");
        assert_eq!(plan.table().rows.len(), super::TABLE_ROWS.len());
        let line = |prefix: &str| text.lines().find(|line| line.starts_with(prefix)).unwrap();
        assert!(
            line("written to disk").ends_with("≈ 200 MB/s") && line("stored").ends_with("  8.64 TB"),
            "{text}"
        );
        let page = plan.document().html();
        assert!(
            page.contains("<polyline") && page.contains("Median error") && page.contains("clients shared")
        );
        let json = plan.json();
        assert_eq!(json["figures"]["nodes"]["value"], 1.0);
        assert_eq!(json["figures"]["nodes"]["source"], "extrapolated");
        assert!(json["errors"]["figures"]["p99_ms"]["points"].as_u64().unwrap() >= 2);
    }

    #[test]
    fn validation_shows_predicted_and_measured_values() {
        let (model, validation) = fit_and_validate(&truth().profile()).unwrap();
        let text = validation.text(&model);
        assert!(
            text.contains("s per GB written") && text.contains("predicted") && text.contains("Median error")
        );
        let json = validation.full_json(&model);
        assert_eq!(json["cases"].as_array().unwrap().len(), validation.predictions.len());
    }
}
