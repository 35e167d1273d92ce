//! Removes dropped watches from idle logs.
//!
//! A log normally removes them when it grows or gets another watcher. To keep them from accumulating on idle
//! logs, all logs are swept once enough watchers have been added to amortize the cost.

use std::cell::Cell;
use std::ops::Bound;
use std::rc::Rc;

use crate::limits::WATCHER_SWEEP_THRESHOLD;
use crate::log_state::notifier::prune_watchers;
use crate::shard_state::StoreInner;

/// Decides when to sweep all logs for dropped watches.
#[derive(Default)]
pub(crate) struct WatchSweep {
    /// The number of watchers added since the last sweep started.
    added: Cell<usize>,
    is_running: Cell<bool>,
}

/// Counts a new watcher, and starts a sweep if one is due.
pub(crate) fn on_watcher_added(inner: &Rc<StoreInner>) {
    let WatchSweep { added, is_running } = &inner.watch_sweep;
    added.set(added.get() + 1);
    if added.get() > WATCHER_SWEEP_THRESHOLD.count() + inner.logs.borrow().len() && !is_running.replace(true)
    {
        added.set(0);
        let sweep = sweep(Rc::clone(inner));
        reactor::spawn_in_group(
            reactor::SchedulingGroup::SYSTEM,
            reactor::Priority::Latency,
            "watchers",
            sweep,
        )
        .detach();
    }
}

async fn sweep(inner: Rc<StoreInner>) {
    let mut last = Bound::Unbounded;
    loop {
        let next =
            inner.logs.borrow().range((last, Bound::Unbounded)).next().map(|(_, cell)| Rc::clone(cell));
        let Some(cell) = next else { return inner.watch_sweep.is_running.set(false) };
        prune_watchers(&cell).await;
        last = Bound::Excluded(cell.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log_state::watch::Watch;
    use crate::options::{Catalog, DirectIo, LogConfig, LogSpec, StoreOptions};
    use crate::store::Store;
    use crate::types::LogId;

    #[test]
    fn dropped_watches_do_not_accumulate_on_idle_logs() {
        const LOGS: u64 = 200;
        let dir = tempfile::tempdir().unwrap();
        let options =
            StoreOptions { free_bytes_min: 0, direct: DirectIo::Off, ..StoreOptions::new(dir.path(), 0) };
        let test = move || async move {
            let catalog = Catalog { live: [].into(), issued_max: LogId(LOGS) };
            let (store, _) = Store::open(options, &catalog).await.unwrap();
            let mut logs = Vec::new();
            for id in 1..=LOGS {
                let spec =
                    LogSpec { id: LogId(id), name: format!("idle-{id}"), config: LogConfig::default() };
                let log = store.create_log(spec).unwrap();
                let watches: Vec<Watch> = (0..1_000).map(|_| Watch::new(1)).collect();
                for watch in &watches {
                    log.watch(watch, 0);
                }
                logs.push(log);
                drop(watches);
                while logs[0].store.watch_sweep.is_running.get() {
                    reactor::yield_now().await;
                }
            }
            let remaining: usize =
                logs.iter().map(|log| log.cell.with_watchers(|watchers| watchers.count())).sum();
            assert!(remaining <= WATCHER_SWEEP_THRESHOLD.count() + 2_000, "{remaining}");
        };
        reactor::Builder::new("test").run(test).unwrap();
    }
}
