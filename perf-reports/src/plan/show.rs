//! A plan, and a validation, as text and as JSON.

use serde_json::{Value, json};

use super::answer::{Plan, Source};
use super::model::{Model, TERM_NAMES};
use super::sizing::DISK_FILL_MAX;
use super::validate::{Validation, What};
use crate::chart::{Bars, Lines, Scale, Series};
use crate::document::{self, Block, Document, Drawing, Table};
use crate::number::{brief, short, times};
use crate::units::size_words;

/// The figures that the sentence does not say, and what people call them.
const SHOWN: [(&str, &str); 9] = [
    ("p99_ms", "p99 of produce"),
    ("utilisation", "load, of what its cores can carry"),
    ("memory_gb_per_node", "memory, without page cache"),
    ("disk_space_gb", "kept on disk"),
    ("disk_written_mb_per_s", "written to disk"),
    ("disk_read_mb_per_s", "read from disk"),
    ("network_in_mb_per_s", "network in"),
    ("network_out_mb_per_s", "network out"),
    ("partitions_per_node", "replicas of partitions"),
];

impl Plan {
    /// The plan as a page, with the curve that its latency comes from.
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
        let mut asked = vec![format!("Asked: {}.", self.asked)];
        if !self.assumed.is_empty() {
            asked.push(format!("Assumed: {}.", self.assumed.join(", ")));
        }
        asked.push(format!("There is room for {} times the ingress, with disks {:.0} % full and all else used to {:.0} % at most.",
            times(self.headroom), DISK_FILL_MAX * 100.0, self.load_max * 100.0));
        let mut blocks = vec![Block::Lead(self.sentence.clone()), Block::List(asked)];
        blocks.extend(self.drawings().map(|drawing| Block::Figure(Box::new(drawing), None)));
        blocks.extend([
            Block::Table(self.table()),
            Block::Heading("Before you buy".to_owned()),
            Block::List(self.conditions.clone()),
            Block::Heading("How far to believe it".to_owned()),
            Block::Text(format!("Profile: {}. {}", self.profile, self.validation.sentence())),
        ]);
        if !self.reasons.is_empty() {
            blocks.push(Block::Heading("Why the answer, and figures with ≈, are extrapolated".to_owned()));
            blocks.push(Block::List(self.reasons.clone()));
        }
        blocks
    }

    fn drawings(&self) -> [Drawing; 2] {
        let used = Bars {
            title: "What the busiest machine uses".to_owned(),
            description: "In percent of what it has. A monitor will show more CPU than this: at a low load few requests share a \
                commit, and each costs more.".to_owned(),
            unit: "%".to_owned(),
            end_min: 100.0,
            values: self.used.clone(),
        };
        let latency = Lines::new(
            "Load and latency",
            "By the curves of the profile, as far as they were measured. A lower load is given the p99 at which they begin.",
            ("load, % of what the cores can carry", Scale::Linear),
            ("p99, ms", Scale::Log),
            vec![Series { name: "p99 of produce".to_owned(), points: self.curve.clone() }],
        );
        [Drawing::Bars(used), Drawing::Lines(latency.marked(Some(self.asked_p99_ms), self.planned))]
    }

    fn table(&self) -> Table {
        let mut table = Table::new(["the busiest machine", "planned"]);
        for (name, what) in SHOWN {
            let Some(figure) = self.figures.iter().find(|figure| figure.name == name) else { continue };
            let value = match figure.unit {
                "GB" => size_words(figure.value * 1e9),
                "MB/s" => size_words(figure.value * 1e6) + "/s",
                "" => brief(figure.value.round()),
                unit => format!("{} {unit}", brief(figure.value)),
            };
            let about = if figure.source == Source::Extrapolated { "≈ " } else { "" };
            table.row([what.to_owned(), format!("{about}{value}")]);
        }
        table
    }

    pub(crate) fn json(&self) -> Value {
        let figures: serde_json::Map<String, Value> = self
            .figures
            .iter()
            .map(|figure| {
                let value =
                    json!({"value": figure.value, "unit": figure.unit, "source": figure.source.words()});
                (figure.name.to_owned(), value)
            })
            .collect();
        json!({
            "kind": "plan", "format": 1,
            "answer": self.sentence, "assumed": self.assumed, "conditions": self.conditions,
            "asked": self.asked, "profile": self.profile,
            "figures": figures,
            "bottleneck": self.bottleneck.words(), "headroom": self.headroom, "load_max": self.load_max,
            "extrapolated_because": self.reasons,
            "errors": self.validation.json(),
        })
    }
}

impl Validation {
    pub(crate) fn json(&self) -> Value {
        let medians: serde_json::Map<String, Value> = What::ALL
            .into_iter()
            .map(|what| {
                let error = self.median_error(what);
                (
                    what.key().to_owned(),
                    json!({"median": error.map(|error| error.0), "points": error.map_or(0, |error| error.1),
                        "noise": self.noise_of(what)}),
                )
            })
            .collect();
        json!({"held_out": self.held_out, "figures": medians})
    }

    /// Everything predicted beside what was measured, and the costs it comes from.
    pub(crate) fn text(&self, model: &Model) -> String {
        let mut costs = Table::new(["cost", "value"]);
        for (name, cost) in TERM_NAMES.into_iter().zip(model.costs) {
            costs.row([name.to_owned(), short(cost)]);
        }
        costs.row(["ms of a commit that requests share".to_owned(), short(model.commit_s * 1e3)]);
        costs.row(["usable share of a core at saturation".to_owned(), short(model.usable)]);
        format!("{}\n{}\n{}\n", costs.text(), self.table().text(), self.sentence())
    }

    /// The same for programs.
    pub(crate) fn full_json(&self, model: &Model) -> Value {
        let costs: serde_json::Map<String, Value> = TERM_NAMES
            .into_iter()
            .zip(model.costs)
            .map(|(name, cost)| (name.to_owned(), json!(cost)))
            .collect();
        let judged: Vec<Value> = self
            .judged
            .iter()
            .map(|judged| {
                json!({"case": judged.case, "figure": judged.what.key(), "predicted": judged.predicted,
                    "measured": judged.measured, "error": judged.error()})
            })
            .collect();
        json!({"kind": "validation", "format": 1, "costs": costs, "commit_ms": model.commit_s * 1e3, "usable": model.usable, "cases": judged,
            "errors": self.json()})
    }
}

#[cfg(test)]
mod tests {
    use crate::plan::samples::{question, truth};
    use crate::plan::{answer, model};

    #[test]
    fn every_plan_shows_its_errors_and_marks_every_figure() {
        let plan = answer(&truth().profile(), &question()).unwrap();
        let text = plan.text();
        assert!(text.replace('\n', " ").contains("held out of the fit: CPU s/GB 0 %"), "{text}");
        assert_eq!(plan.table().rows.len(), super::SHOWN.len());
        let line = |what: &str| text.lines().find(|line| line.starts_with(what)).unwrap();
        assert!(
            line("written to disk").ends_with("≈ 200 MB/s") && line("kept").ends_with("  8.64 TB"),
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
    fn a_validation_shows_predicted_beside_measured() {
        let (model, validation) = model(&truth().profile()).unwrap();
        let text = validation.text(&model);
        assert!(
            text.contains("s per GB written") && text.contains("predicted") && text.contains("Median error")
        );
        let json = validation.full_json(&model);
        assert_eq!(json["cases"].as_array().unwrap().len(), validation.judged.len());
    }
}
