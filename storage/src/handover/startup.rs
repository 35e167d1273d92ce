//! Completes, at startup, the moves that a crash has interrupted.
//!
//! The metadata may name another shard than the one that recovers a log, and a log may exist only in a handover
//! file. Before any log is created, every store of the disk therefore [offers](Store::offer_logs) the logs that it
//! should not have, which releases them. Once all have done so, each [claims](Store::claim_logs) its own from the
//! handover files.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures_util::future::LocalBoxFuture;

use super::{HandoverError, insert, rebuild};
use crate::error::StorageError;
use crate::handover_file::{self, FoundHandovers};
use crate::options::{Catalog, StoreOptions};
use crate::shard_state::handovers::{FileNeed, FileShare};
use crate::store::Store;
use crate::types::LogId;

/// The state that the stores of one disk share while they exchange logs at startup. It must not be reused for a
/// later start.
#[derive(Clone, Debug)]
pub struct LogExchange(Arc<Mutex<Exchange>>);

#[derive(Debug, Default)]
struct Exchange {
    shards: u32,
    /// The number of stores that have offered their logs.
    offers: u32,
    /// The logs that stay in a store although a handover file has them or they belong to another shard.
    held: BTreeSet<LogId>,
    /// For each handover file, the shares of the stores that have not claimed their logs yet.
    shares: BTreeMap<PathBuf, Vec<FileShare>>,
}

impl LogExchange {
    /// Creates the exchange for a disk with `shards` stores.
    pub fn new(shards: u32) -> Self {
        Self(Arc::new(Mutex::new(Exchange { shards, ..Exchange::default() })))
    }

    /// Returns whether every store has offered its logs.
    pub fn is_complete(&self) -> bool {
        let exchange = self.lock();
        exchange.offers == exchange.shards
    }

    fn lock(&self) -> MutexGuard<'_, Exchange> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns one store's share in a file. The file stays until every store has given up its share.
    fn take_share(&self, path: &Path) -> FileShare {
        let Exchange { shards, shares, .. } = &mut *self.lock();
        let shares = shares.entry(path.to_path_buf()).or_insert_with(|| {
            let first = FileShare::new(path);
            let mut all: Vec<FileShare> = (1..*shards).map(|_| first.split()).collect();
            all.push(first);
            all
        });
        let Some(share) = shares.pop() else { unreachable!("each store claims its logs once") };
        share
    }
}

impl Store {
    /// Releases the logs that belong to another shard of the disk. `shard_of` returns a log's shard, numbered as
    /// in [`StoreOptions::shard`], or `None` if the log may stay where it is.
    ///
    /// Returns the logs that could not be released. They remain in this store, and no other can create them.
    #[inline(never)]
    pub fn offer_logs<'a>(
        &'a self,
        exchange: &'a LogExchange,
        shard_of: &'a dyn Fn(LogId) -> Option<u32>,
    ) -> LocalBoxFuture<'a, Vec<(LogId, HandoverError)>> {
        Box::pin(async move {
            let (mut guards, mut failed) = (Vec::new(), Vec::new());
            for id in self.log_ids() {
                if shard_of(id).is_some_and(|shard| shard != self.inner().options.shard) {
                    match self.prepare_release(id).await {
                        Ok(guard) => guards.push(guard),
                        Err(error) => failed.push((id, error)),
                    }
                }
                reactor::yield_if_needed().await;
            }
            let ids: Vec<LogId> = guards.iter().map(super::ReleaseGuard::id).collect();
            // The targets read the released logs from the file.
            let results = ids.into_iter().zip(self.release(guards).await);
            failed.extend(results.filter_map(|(id, result)| Some((id, result.err()?))));
            let found = self.inner().handovers.found_at_startup.take();
            let mut exchange = exchange.lock();
            exchange.held.extend(found.into_iter().filter(|id| self.log(*id).is_some()));
            exchange.held.extend(failed.iter().map(|(id, _)| *id));
            exchange.offers += 1;
            failed
        })
    }

    /// Adopts this shard's logs from the handover files, and returns their number. `shard_of` must be the same as
    /// for [`Self::offer_logs`].
    ///
    /// # Errors
    /// Fails if a handover file cannot be read.
    ///
    /// # Panics
    /// Panics unless the exchange [is complete](LogExchange::is_complete).
    #[inline(never)]
    pub fn claim_logs<'a>(
        &'a self,
        exchange: &'a LogExchange,
        catalog: &'a Catalog,
        shard_of: &'a dyn Fn(LogId) -> Option<u32>,
    ) -> LocalBoxFuture<'a, Result<usize, StorageError>> {
        Box::pin(async move {
            assert!(exchange.is_complete(), "another store may have a newer state of a log");
            let (inner, held) = (self.inner(), exchange.lock().held.clone());
            let found = FoundHandovers::load(&inner.options.data_dir).await?;
            let mut adopted = 0;
            for (id, handover) in &found.latest {
                let is_ours = !held.contains(id) && shard_of(*id).unwrap_or(0) == inner.options.shard;
                let Some(spec) = catalog.live.get(*id).filter(|_| is_ours) else { continue };
                let mut core = rebuild(inner, handover, spec.config).await?;
                if core.config.compaction.is_some() {
                    core.estimate_open_times(inner.age_clock.now());
                }
                insert(inner, *id, core);
                adopted += 1;
            }
            let logs = inner.logs.borrow();
            let ours: Vec<_> = found.latest.keys().filter_map(|id| logs.get(id)).collect();
            let mut needs = inner.handovers.needs.borrow_mut();
            for path in &found.paths {
                let share = exchange.take_share(path);
                let need = |cell| FileNeed { share: share.split(), adopted: Some(Rc::clone(cell)) };
                needs.extend(ours.iter().copied().map(need));
                needs.push(FileNeed { share, adopted: None });
            }
            inner
                .handovers
                .elsewhere
                .borrow_mut()
                .extend(held.into_iter().filter(|id| !logs.contains_key(id)));
            Ok(adopted)
        })
    }
}

/// Lets the only shard of a data directory adopt all logs in handover files, and durably removes those files.
pub(crate) async fn absorb_files(options: &StoreOptions, catalog: &Catalog) -> Result<(), StorageError> {
    let dir = &options.data_dir;
    if !handover_file::list(dir)?.is_empty() {
        let (exchange, (store, _)) = (LogExchange::new(1), Store::open(options.clone(), catalog).await?);
        store.offer_logs(&exchange, &|_| None).await;
        store.claim_logs(&exchange, catalog, &|_| None).await?;
        store.checkpoint().await?;
        store.drain().await?;
    }
    if let Some(path) = handover_file::list(dir)?.first() {
        return Err(StorageError::foreign_dir(dir, format!("{} cannot be removed", path.display())));
    }
    reactor::fs::sync_dir(dir).await.map_err(StorageError::io("sync", dir))
}
