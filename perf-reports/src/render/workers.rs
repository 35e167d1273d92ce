//! The table of the workers that generated the load of the runs.

use crate::document::{Block, Table};
use crate::number::significant;
use crate::run::Run;

/// Returns a heading and a row per worker, or nothing if no run had workers.
pub(super) fn blocks(runs: &[Run]) -> Vec<Block> {
    if runs.iter().all(|run| run.workers.is_empty()) {
        return Vec::new();
    }
    let mut table = Table::new(["run", "worker", "cores", "CPU s", "clock error, ms", "state"]);
    let known = |value: Option<f64>| value.map_or_else(|| "unknown".to_owned(), significant);
    for run in runs {
        for worker in &run.workers {
            let state = match (&worker.lost, &worker.warning) {
                (Some(_), _) => "lost",
                (None, Some(_)) => "bottleneck",
                (None, None) => "kept up",
            };
            table.row([
                run.label.clone(),
                worker.name.clone(),
                worker.host.cores.to_string(),
                known(worker.usage.as_ref().and_then(|usage| usage.cpu_s)),
                known(worker.clock_error_ms),
                state.to_owned(),
            ]);
        }
    }
    vec![Block::Heading("Workers".to_owned()), Block::Table(table)]
}
