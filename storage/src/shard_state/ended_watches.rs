//! A log keeps watches that have ended until it grows, or others come. So that those of idle logs do not gather, all logs are gone
//! through whenever so many watches have come that this costs next to nothing for each.

use std::cell::Cell;
use std::ops::Bound;
use std::rc::Rc;

use crate::limits::WATCHERS_SWEPT_AFTER;
use crate::log_state::notifier::forget_ended;
use crate::shard_state::StoreInner;

/// When ended watches are looked for.
#[derive(Default)]
pub(crate) struct Sweeps {
    /// Watchers that have come since the last one began.
    came: Cell<usize>,
    goes_on: Cell<bool>,
}

/// A log of the store has one more watcher.
pub(crate) fn note_watcher(inner: &Rc<StoreInner>) {
    let Sweeps { came, goes_on } = &inner.sweeps;
    came.set(came.get() + 1);
    if came.get() > WATCHERS_SWEPT_AFTER.count() + inner.logs.borrow().len() && !goes_on.replace(true) {
        came.set(0);
        let sweep = sweep(Rc::clone(inner));
        reactor::spawn_for(reactor::Share::OWN, reactor::Priority::Latency, "watchers", sweep).detach();
    }
}

async fn sweep(inner: Rc<StoreInner>) {
    let mut last = Bound::Unbounded;
    loop {
        let next =
            inner.logs.borrow().range((last, Bound::Unbounded)).next().map(|(_, cell)| Rc::clone(cell));
        let Some(cell) = next else { return inner.sweeps.goes_on.set(false) };
        forget_ended(&cell).await;
        last = Bound::Excluded(cell.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log_state::watch::Watch;
    use crate::options::{Catalog, Direct, LogConfig, LogSpec, StoreOptions};
    use crate::store::Store;
    use crate::types::LogId;

    #[test]
    fn ended_watches_of_logs_that_do_not_grow_do_not_gather() {
        const LOGS: u64 = 200;
        let dir = tempfile::tempdir().unwrap();
        let options =
            StoreOptions { free_bytes_min: 0, direct: Direct::Off, ..StoreOptions::new(dir.path(), 0) };
        let test = move || async move {
            let catalog = Catalog { live: [].into(), issued_max: LogId(LOGS) };
            let (store, _) = Store::open(options, &catalog).await.unwrap();
            let mut logs = Vec::new();
            for id in 1..=LOGS {
                let spec =
                    LogSpec { id: LogId(id), name: format!("idle-{id}"), config: LogConfig::default() };
                let log = store.create_log(spec).unwrap();
                let crowd: Vec<Watch> = (0..1_000).map(|_| Watch::new(1)).collect();
                for watch in &crowd {
                    log.watch(watch, 0);
                }
                logs.push(log);
                drop(crowd);
                while logs[0].store.sweeps.goes_on.get() {
                    reactor::yield_now().await;
                }
            }
            let kept: usize =
                logs.iter().map(|log| log.cell.with_watchers(|watchers| watchers.count())).sum();
            assert!(kept <= WATCHERS_SWEPT_AFTER.count() + 2_000, "{kept}");
        };
        reactor::Builder::new("test").run(test).unwrap();
    }
}
