//! The report's first screen, which is also in the project's README: a few fixed rows in two tables. The first
//! compares Corelane with the default mode and the durable mode of other brokers, and the second its rate and CPU
//! time with those of Kafka's default mode.

use serde_derive::Deserialize;

use super::page::is_higher_better;
use super::{Report, arithmetic_median};
use crate::document::{Block, Table};
use crate::metrics::Better;
use crate::number::significant;
use crate::ratio::{NOISE, Spread, Verdict};

/// The minimum number of rounds of a published report.
const ROUNDS_MIN: usize = 5;

/// The smallest median ratio that counts as a win. Smaller leads have changed sides from one run of the report to
/// the next. A loss only has to exceed [`NOISE`], so that doubt never favors Corelane.
const WIN_RATIO_MIN: f64 = 1.3;

/// The median ratio from which Corelane has lost even if the rounds disagree. Its own variance is then the result.
const LOSS_RATIO_MIN: f64 = 2.0;

/// The comments that enclose the generated part of a README.
const BEGIN: &str = "<!-- begin generated: perf-reports report --readme -->";
const END: &str = "<!-- end generated -->";

/// One metric of one workload. `ours`, `default` and `durable` name sides; the last two may be the same.
#[derive(Debug, Deserialize)]
pub(super) struct Headline {
    label: String,
    row: String,
    figure: String,
    ours: String,
    default: String,
    durable: String,
    /// The metric for CPU time. A row that has one is in the second table, and its `figure` is in MB/s.
    cpu: Option<String>,
}

/// The paragraphs around the tables.
#[derive(Debug, Default, Deserialize)]
pub(super) struct HeadlineText {
    /// Describes the deployments and each durable mode.
    modes: String,
    /// Describes the clients and the volumes.
    loads: String,
}

impl Report {
    /// Returns the first screen, which is empty if none of its rows was measured.
    pub(super) fn first_screen(&self) -> Vec<Block> {
        if self.rounds_min().is_none() {
            return Vec::new();
        }
        let mut blocks = vec![Block::Text(self.headline_text.modes.clone())];
        blocks.extend(self.headline_tables().map(Block::Table));
        blocks.push(Block::Text(self.legend()));
        blocks
    }

    /// Returns `readme` with its generated part replaced. `link` is the path from it to the report's directory.
    pub(crate) fn update_readme(&self, readme: &str, link: &str) -> Result<String, String> {
        let (before, after) = readme
            .split_once(BEGIN)
            .and_then(|(before, rest)| Some((before, rest.split_once(END)?.1)))
            .ok_or(format!("it lacks the lines {BEGIN} and {END}"))?;
        if self.setup["scale"].as_f64().is_some_and(|scale| scale < 1.0) {
            return Err("the report is from a trial run".to_owned());
        }
        let rounds = self.rounds_min().unwrap_or(0);
        if rounds < ROUNDS_MIN {
            return Err(format!("every comparison needs {ROUNDS_MIN} rounds, but one has {rounds}"));
        }
        let tables: Vec<String> = self.headline_tables().map(|table| table.markdown()).collect();
        Ok(format!(
            "{before}{BEGIN}\n\n{}\n\n{}\n{} The [full report]({link}/README.md) has \
             [more losses]({link}/README.md#where-corelane-loses).\n\n{END}{after}",
            self.headline_text.modes,
            tables.join("\n"),
            self.legend()
        ))
    }

    /// Returns the fewest paired rounds of any comparison that was measured.
    fn rounds_min(&self) -> Option<usize> {
        let spreads = self.headline.iter().flat_map(|line| {
            [&line.default, &line.durable].map(|peer| self.spread(line, peer, &line.figure))
        });
        spreads.flatten().map(|spread| spread.pairs).min()
    }

    fn legend(&self) -> String {
        format!(
            "{} Figures are medians, with ranges where rounds differ twofold. Corelane wins if consistently \
             better and {WIN_RATIO_MIN} times better overall. It loses if consistently worse, or {LOSS_RATIO_MIN} \
             times worse overall.",
            self.headline_text.loads
        )
    }

    /// Returns tables with every row, so that a row cannot disappear by not being measured.
    fn headline_tables(&self) -> impl Iterator<Item = Table> {
        let mut modes = Table::new(["Compared with", "Corelane", "Its default mode", "Its durable mode"]);
        let mut costs = Table::new([
            "Against default Kafka",
            "Corelane MB/s",
            "Kafka MB/s",
            "Corelane CPU s/GB",
            "Kafka CPU s/GB",
        ]);
        for line in &self.headline {
            let pair = |figure: &str| {
                vec![
                    self.median_and_range(line, &line.ours, figure),
                    self.peer_cell(line, &line.default, figure),
                ]
            };
            let (table, rest) = match &line.cpu {
                Some(cpu) => (&mut costs, pair(cpu)),
                // A single configuration gets a single verdict.
                None if line.durable == line.default => (&mut modes, vec![Some("same".to_owned())]),
                None => (&mut modes, vec![self.peer_cell(line, &line.durable, &line.figure)]),
            };
            let cells = pair(&line.figure).into_iter().chain(rest);
            let cells = cells.map(|cell| cell.unwrap_or_else(|| "not measured".to_owned()));
            table.row([line.label.clone()].into_iter().chain(cells));
        }
        [modes, costs].into_iter().filter(|table| !table.rows.is_empty())
    }

    fn peer_cell(&self, line: &Headline, peer: &str, figure: &str) -> Option<String> {
        let spread = self.spread(line, peer, figure)?;
        let better = if is_higher_better(figure) { Better::Higher } else { Better::Lower };
        let worse_by = if is_higher_better(figure) { spread.median.recip() } else { spread.median };
        let outcome = match (spread.verdict(better, WIN_RATIO_MIN), spread.verdict(better, NOISE)) {
            (Verdict::TooFewPairs, _) => "too few rounds",
            (Verdict::Better, _) => "Corelane wins",
            (_, Verdict::Worse) => "Corelane loses",
            _ if worse_by >= LOSS_RATIO_MIN => "Corelane loses",
            _ => "no winner",
        };
        Some(format!("{} ({outcome})", self.median_and_range(line, peer, figure)?))
    }

    fn spread(&self, line: &Headline, peer: &str, figure: &str) -> Option<Spread> {
        Spread::from_ratios(&self.ratios(&line.row, &line.ours, peer, figure))
    }

    /// Returns the median, followed by the range if the median alone would hide a factor of two.
    fn median_and_range(&self, line: &Headline, side: &str, figure: &str) -> Option<String> {
        let values = self.values(&line.row, side, figure);
        let min = values.iter().copied().reduce(f64::min)?;
        let max = values.iter().copied().reduce(f64::max)?;
        let median = significant(arithmetic_median(values)?);
        Some(if max < 2.0 * min {
            median
        } else {
            format!("{median} [{}–{}]", significant(min), significant(max))
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::run::samples::{RunParams, run_from_json, run_json};

    /// Returns a report in which Corelane measured 100 in every round, and the default mode `theirs`.
    fn report(figure: &str, theirs: &[u32]) -> Report {
        let line = |row| json!({"label": row, "row": row, "figure": figure, "ours": "ours", "default": "peer", "durable": "sync"});
        let mut report: Report =
            serde_json::from_value(json!({"headline": [line("r"), line("unrun")]})).unwrap();
        for (round, theirs) in theirs.iter().enumerate() {
            for (side, value) in [("ours", 100), ("peer", *theirs)] {
                let mut run = run_json(RunParams::default());
                run["notes"] = json!({"row": "r", "broker": side, "round": round.to_string()});
                run["parts"][0]["results"] = json!({figure: value, "cpu": value + 1});
                report.runs.push(run_from_json(side, &run));
            }
        }
        report
    }

    fn rows(report: &Report, table: usize) -> Vec<Vec<String>> {
        report.headline_tables().nth(table).unwrap().rows
    }

    #[test]
    fn wins_must_be_consistent_and_large_and_losses_either() {
        for (figure, theirs, cell) in [
            ("mb_per_s", &[50, 60, 70][..], "60.0 (Corelane wins)"),
            ("ms", &[50, 60, 70], "60.0 (Corelane loses)"),
            ("ms", &[150, 160, 170], "160 (Corelane wins)"),
            ("mb_per_s", &[89, 90, 91], "90.0 (no winner)"),
            ("mb_per_s", &[109, 110, 111], "110 (Corelane loses)"),
            ("mb_per_s", &[10, 20, 101], "20.0 [10.0–101] (no winner)"),
            ("ms", &[10, 20, 101], "20.0 [10.0–101] (Corelane loses)"),
            ("mb_per_s", &[50, 50], "50.0 (too few rounds)"),
        ] {
            assert_eq!(rows(&report(figure, theirs), 0)[0], ["r", "100", cell, "not measured"]);
        }
    }

    #[test]
    fn unmeasured_rows_stay_visible_and_a_single_mode_has_one_verdict() {
        let mut report = report("ms", &[50; 5]);
        report.headline[0].durable = "peer".to_owned();
        let missing = "not measured";
        assert_eq!(
            rows(&report, 0),
            [["r", "100", "50.0 (Corelane loses)", "same"], ["unrun", missing, missing, missing]]
        );
    }

    #[test]
    fn rate_and_cpu_time_get_separate_verdicts_in_the_second_table() {
        let mut report = report("mb_per_s", &[50; 5]);
        report.headline[0].cpu = Some("cpu".to_owned());
        assert_eq!(rows(&report, 0).len(), 1);
        assert_eq!(rows(&report, 1), [["r", "100", "50.0 (Corelane wins)", "101", "51.0 (Corelane loses)"]]);
    }

    #[test]
    fn readme_is_updated_between_its_markers_and_only_from_a_complete_report() {
        let (readme, complete) = (format!("above\n{BEGIN}\nstale\n{END}\nbelow\n"), report("ms", &[50; 5]));
        let updated = complete.update_readme(&readme, "dir").unwrap();
        for part in ["above\n", "| r | 100 | 50.0 (Corelane loses) |", "(dir/README.md)", "below\n"] {
            assert!(updated.contains(part) && !updated.contains("stale"), "{part} in {updated}");
        }
        assert_eq!(complete.update_readme(&updated, "dir").unwrap(), updated);
        assert!(report("ms", &[50; 4]).update_readme(&readme, "dir").unwrap_err().contains("one has 4"));
        assert!(complete.update_readme("text", "dir").unwrap_err().contains("lacks"));
        let trial = Report { setup: json!({"scale": 0.5}), ..complete };
        assert!(trial.update_readme(&readme, "dir").unwrap_err().contains("trial"));
    }
}
