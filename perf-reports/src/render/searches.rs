//! Presents the steps of `loadgen limit`, which has judged each of them.

use super::Side;
use crate::document::{Block, Table};
use crate::number::significant;
use crate::run::{LimitStep, Run};

/// One search for the limit.
pub(super) struct Search<'a> {
    name: String,
    /// At least one, in the order in which they ran.
    steps: Vec<(&'a Run, &'a LimitStep)>,
}

/// Returns the searches that `runs` are steps of, in the order in which they ran.
pub(super) fn group(runs: &[Run]) -> Vec<Search<'_>> {
    let mut steps: Vec<_> = runs.iter().filter_map(|run| Some((run, run.limit.as_ref()?))).collect();
    steps.sort_by_key(|(_, step)| (&step.search, step.step));
    let groups: Vec<_> = steps.chunk_by(|one, other| one.1.search == other.1.search).collect();
    let search = |steps: &[_]| {
        let (first, _): (&Run, _) = steps[0];
        let name = first.broker_name();
        let is_unique = groups.iter().filter(|other| other[0].0.broker_name() == name).count() == 1;
        Search {
            name: if is_unique { name } else { format!("{name} at {}", first.started_at) },
            steps: steps.to_vec(),
        }
    };
    groups.iter().map(|steps| search(steps)).collect()
}

/// Returns the target of the searches, if they all have the same.
pub(super) fn target_ms(searches: &[Search<'_>]) -> Option<f64> {
    let mut targets: Vec<f64> = searches.iter().map(|search| search.steps[0].1.target_p99_ms).collect();
    targets.dedup();
    targets.pop().filter(|_| targets.is_empty())
}

impl<'a> Search<'a> {
    pub(super) fn conclusion(&self) -> String {
        format!("{}: {}", self.name, self.steps[self.steps.len() - 1].1.conclusion)
    }

    /// Returns the steps that measured the broker.
    pub(super) fn curve(&self) -> Option<Side<'a>> {
        let valid = self.steps.iter().filter(|(_, step)| ["kept", "missed"].contains(&step.verdict.as_str()));
        let runs: Vec<&Run> = valid.map(|(run, _)| *run).collect();
        (!runs.is_empty()).then(|| Side { name: self.name.clone(), runs })
    }

    pub(super) fn highest_kept(&self) -> Option<Side<'a>> {
        let kept = self.steps.iter().filter(|(_, step)| step.verdict == "kept");
        let (run, step) = kept.max_by(|one, other| one.1.rate.total_cmp(&other.1.rate))?;
        Some(Side { name: format!("{} at {}/s", self.name, significant(step.rate)), runs: vec![run] })
    }

    /// Lists all steps, even if the curve leaves them out.
    pub(super) fn steps(&self) -> [Block; 2] {
        let mut table = Table::new(["step", "requested records/s", "MB/s", "p99, ms", "result"]);
        for (run, step) in &self.steps {
            let [rate, mb_per_s, p99] = [Some(step.rate), run.payload_mb_per_s(), run.main_p99_ms()]
                .map(|value| value.map_or(String::new(), significant));
            table.row([step.step.to_string(), rate, mb_per_s, p99, step.description.clone()]);
        }
        [Block::Heading(format!("Steps of {}", self.name)), Block::Table(table)]
    }
}
