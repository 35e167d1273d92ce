//! The pages of a report: for each row charts, a table, its targets and its command lines.

use std::collections::BTreeSet;

use super::{Report, Row, middle, note};
use crate::chart::Bars;
use crate::document::{self, Block, Document, Drawing, Table};
use crate::limits::COLUMNS_MAX;
use crate::number::{fixed, short};

/// Of the cores' time. A run from which a hypervisor took more says as much of the host as of the broker.
const STOLEN_PERCENT_MAX: f64 = 1.0;

const HOW_TO_READ: &str = "Each cell is the median of the runs with [least–most]. Brokers took turns, and ratios are of the runs \
    of one round. † marks runs that a hypervisor held up (docs/benchmarking.md).";

impl Report {
    /// Names and contents.
    pub(crate) fn files(&self) -> Vec<(&'static str, String)> {
        let mut document = self.document();
        let mut files = vec![("index.html", document.html())];
        document.blocks.retain(|block| !matches!(block, Block::Figure(..)));
        files.push(("README.md", document.markdown()));
        files.extend(self.overview.as_ref().map(|overview| ("chart.svg", overview.svg(self))));
        files
    }

    pub(crate) fn text(&self) -> String {
        let blocks: Vec<Block> =
            self.rows.iter().flat_map(|row| self.section(row)).chain(self.lead()).collect();
        document::text(&blocks)
    }

    fn document(&self) -> Document {
        let mut blocks = Vec::from_iter(self.lead());
        blocks.extend(self.has_notes.then_some(Block::Link("What stands out, and why", "notes.md")));
        blocks.extend(self.overview.as_ref().map(|_| Block::Picture("All in one chart", "chart.svg")));
        blocks.extend(self.text.iter().cloned().chain([HOW_TO_READ.to_owned()]).map(Block::Text));
        let sides = self.sides.iter().map(|side| {
            let runs = self.runs.iter().filter(|run| note(run, "broker") == side.name);
            let rounds = runs.map(|run| note(run, "round")).collect::<BTreeSet<_>>().len();
            let said = format!("{}, {rounds} round{}", side.name, if rounds == 1 { "" } else { "s" });
            if side.about.is_empty() { said } else { format!("{said}: {}", side.about) }
        });
        let absent = self.absent.iter().map(|(name, why)| format!("{name}: {why}"));
        blocks.push(Block::List(sides.chain(absent).collect()));
        blocks.extend(self.rows.iter().flat_map(|row| self.section(row)));
        if !self.clients.is_empty() {
            blocks.extend([Block::Heading("Who measured".to_owned()), Block::List(self.clients.clone())]);
        }
        let started: Vec<String> = self
            .sides
            .iter()
            .flat_map(|side| side.commands.iter().map(|line| format!("{}: {line}", side.name)))
            .collect();
        if !started.is_empty() {
            blocks.extend([Block::Heading("How they were started".to_owned()), Block::Code(started)]);
        }
        Document { title: self.title.clone(), blocks }
    }

    fn lead(&self) -> Option<Block> {
        let all: Vec<(&str, bool)> = self
            .rows
            .iter()
            .flat_map(|row| self.verdicts(row).map(|(_, _, met)| (row.name.as_str(), met)))
            .collect();
        let mut missed: Vec<&str> = all.iter().filter(|(_, met)| !met).map(|(row, _)| *row).collect();
        let met = all.len() - missed.len();
        missed.dedup();
        let rest =
            if missed.is_empty() { String::new() } else { format!("; misses are in {}", missed.join(", ")) };
        (!all.is_empty()).then(|| Block::Lead(format!("{met} of {} targets are met{rest}.", all.len())))
    }

    fn section(&self, row: &Row) -> Vec<Block> {
        let sides = self.sides_of(row);
        if sides.is_empty() && row.remarks.is_empty() {
            return Vec::new();
        }
        let mut blocks = vec![Block::Heading(format!("{} ({})", row.title, row.name))];
        blocks.extend(row.chief.iter().filter_map(|figure| self.bars(row, &sides, figure)));
        blocks.extend((!sides.is_empty()).then(|| Block::Table(self.table(row, &sides))));
        let mut said = row.remarks.clone();
        for (text, value, met) in self.verdicts(row) {
            said.push(format!("{}: {text}: {}", if met { "met" } else { "MISSED" }, short(value)));
        }
        let (mut commands, mut commits) = (Vec::new(), BTreeSet::new());
        for side in sides {
            let runs = self.runs_of(&row.name, side);
            said.extend(self.stolen(row, side));
            said.extend(runs.iter().flat_map(|run| run.doubts()));
            commits.extend(runs.iter().filter_map(|run| run.notes.get("commit").cloned()));
            let commanded = runs.iter().find(|run| !run.command_line.is_empty());
            commands.extend(commanded.map(|run| format!("{side}: {}", run.command_line.join(" "))));
        }
        said.extend((!commits.is_empty()).then(|| format!("commit {}", Vec::from_iter(commits).join(", "))));
        blocks.extend((!said.is_empty()).then_some(Block::List(said)));
        blocks.extend((!commands.is_empty()).then_some(Block::Code(commands)));
        blocks
    }

    fn bars(&self, row: &Row, sides: &[&str], figure: &str) -> Option<Block> {
        let title = self.figures.iter().find(|known| known.0 == figure)?.1.clone();
        let median = |side: &&str| Some(((*side).to_owned(), middle(self.values(&row.name, side, figure))?));
        let values = sides.iter().filter_map(median).collect();
        let description =
            format!("Medians; {} is better.", if figure.ends_with("_per_s") { "more" } else { "less" });
        let bars = Bars { title, description, unit: String::new(), end_min: 0.0, values };
        (bars.values.len() > 1).then(|| Block::Figure(Box::new(Drawing::Bars(bars)), None))
    }

    /// A column for each side and each ratio; many sides are lines instead.
    fn table(&self, row: &Row, sides: &[&str]) -> Table {
        let (first, many) = (sides[0], sides.len() > COLUMNS_MAX);
        let others = if many { &[] } else { &sides[1..] };
        let mut heads = vec![if many { "broker" } else { "figure" }.to_owned()];
        heads.extend(
            sides.iter().map(|side| format!("{side}{}", self.stolen(row, side).map_or("", |_| " †"))),
        );
        heads.extend(others.iter().map(|other| format!("{first} / {other}")));
        let mut table = Table::new(heads);
        for (name, heading, digits) in self.figures.iter().filter(|figure| !row.without.contains(&figure.0)) {
            let values = |side: &&str| self.values(&row.name, side, name);
            if sides.iter().flat_map(values).all(|value| value == 0.0) {
                continue;
            }
            let ratio = |side: &&str| {
                // What is shown as 0, or is a difference below it, has no ratio.
                let least = 0.5 / 10_f64.powi(i32::from(*digits));
                let has_one =
                    *side != first && [first, *side].iter().flat_map(values).all(|value| value >= least);
                if has_one { cell(self.ratios(&row.name, first, side, name), 2) } else { String::new() }
            };
            let cells = sides.iter().map(|side| cell(values(side), *digits));
            table.row([heading.clone()].into_iter().chain(cells).chain(others.iter().map(ratio)));
            if many && row.chief.contains(name) {
                table.row([format!("{first} / it: {heading}")].into_iter().chain(sides.iter().map(ratio)));
            }
        }
        let from: Vec<&str> =
            sides.iter().map(|side| note(self.runs_of(&row.name, side)[0], "latency_from")).collect();
        if from.iter().any(|from| !from.is_empty()) {
            table.row(["latency from"].into_iter().chain(from).chain(others.iter().map(|_| "")));
        }
        if many { table.turned() } else { table }
    }

    fn stolen(&self, row: &Row, side: &str) -> Option<String> {
        let all = self.values(&row.name, side, "stolen_percent");
        let over: Vec<String> = all
            .iter()
            .filter(|share| **share > STOLEN_PERCENT_MAX)
            .map(|share| format!("{share:.1} %"))
            .collect();
        (!over.is_empty()).then(|| {
            format!(
                "† {side}: in {} of {} runs the host took {} of the cores' time",
                over.len(),
                all.len(),
                over.join(", ")
            )
        })
    }
}

fn cell(values: Vec<f64>, digits: u8) -> String {
    let least = fixed(values.iter().copied().fold(f64::INFINITY, f64::min), digits);
    let most = fixed(values.iter().copied().fold(f64::NEG_INFINITY, f64::max), digits);
    middle(values).map_or(String::new(), |middle| format!("{} [{least}–{most}]", fixed(middle, digits)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::run::samples::{Made, named, value};

    #[test]
    fn ratios_are_of_one_round_and_what_went_wrong_is_said() {
        let targets = json!([
            {"text": "thrice", "figure": "rate", "of": "ours", "to": "theirs", "at_least": 3},
            {"text": "slow", "figure": "rate", "of": "ours", "at_most": 5},
            {"text": "not measured", "figure": "other", "of": "ours", "at_most": 5}]);
        let described = json!({"figures": [["rate", "MB/s", 0]], "sides": [{"name": "ours"}, {"name": "theirs"}],
            "absent": {"nats": "Go is needed"},
            "rows": [{"name": "r", "targets": targets}, {"name": "s", "remarks": ["it could not"]}, {"name": "unrun"}]});
        let mut report: Report = serde_json::from_value(described).unwrap();
        for (side, round, rate, stolen) in [
            ("ours", "1", 9, 0.0),
            ("ours", "2", 8, 1.0),
            ("ours", "3", 6, 2.5),
            ("theirs", "3", 1, 0.5),
            ("theirs", "2", 4, 0.0),
        ] {
            let mut run = value(Made::default());
            run["notes"] = json!({"row": "r", "broker": side, "round": round});
            run["parts"][0]["results"] = json!({"rate": rate, "stolen_percent": stolen});
            report.runs.push(named(side, &run));
        }
        let page = report.document().markdown();
        for part in [
            "1 of 2 targets are met; misses are in r.",
            "| figure | ours † | theirs |",
            "| MB/s | 8 [6–9] |",
            "| 4.00 [2.00–6.00] |",
            "- met: thrice: 4.00",
            "- MISSED: slow: 8.00",
            "in 1 of 3 runs the host took 2.5 %",
            "- it could not",
            "- nats: Go is needed",
        ] {
            assert!(page.contains(part), "{part} in {page}");
        }
        assert!(!page.contains("unrun") && !page.contains("notes.md"), "{page}");
    }
}
