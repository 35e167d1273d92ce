//! Freezes a store so that its files can be copied for a backup while it keeps serving.
//!
//! While a store is frozen, no checkpoint is written, no file that a checkpoint refers to is unlinked, and no
//! ring file is reused. Its checkpoint, its segments and a [snapshot of its commit
//! log](FrozenStore::snapshot_ring) are therefore what a power failure at that moment would have left.
//! Appends continue as long as the commit log and memory have space. Large batches still extend segment files,
//! so their lengths must be taken after the snapshot.
//!
//! The snapshots of several stores are consistent if all stores [pause](FrozenStore::pause) before the first
//! snapshot and none resumes before the last. No snapshot then contains an effect whose cause is missing from
//! another. No log may [move](crate::handover) between them from the first freeze to the last snapshot.

use std::ops::Bound;
use std::path::PathBuf;
use std::rc::Rc;

use reactor::sync::Permit;

use crate::checkpoint;
use crate::commit_log::ring::{self, Ring};
use crate::error::StorageError;
use crate::log_state::Health;
use crate::lost_segments::first_lost_among;
use crate::segments::aborted_file;
use crate::shard_state::{StoreInner, log_dir};
use crate::writeback::scheduling::lock_maintenance;

/// Keeps a store frozen for a backup until it is dropped.
pub struct FrozenStore {
    inner: Rc<StoreInner>,
    _lock: Permit,
}

/// The part of a ring file that a backup needs. The copy has the first `used_bytes` bytes, followed by zeros.
#[derive(Debug)]
pub struct RingFileExtent {
    /// The path of the file.
    pub path: PathBuf,
    /// The size of the file.
    pub bytes: u64,
    /// The number of leading bytes to copy.
    pub used_bytes: u64,
}

impl FrozenStore {
    pub(crate) async fn new(inner: &Rc<StoreInner>) -> Result<Self, StorageError> {
        let lock = lock_maintenance(inner).await?;
        // A backup has no handover files.
        crate::maintenance::settle_handovers(inner).await?;
        Ok(Self { _lock: lock, inner: Rc::clone(inner) })
    }

    /// Makes appends wait until [`Self::resume`] is called.
    pub fn pause(&self) {
        self.inner.commit.set_paused(true);
    }

    /// Lets appends proceed again.
    pub fn resume(&self) {
        self.inner.commit.set_paused(false);
    }

    /// Checks the files whose loss would otherwise be noticed only at startup: the latest checkpoint, the
    /// segment lengths and the aborted transaction files.
    pub async fn check(&self) -> Result<(), StorageError> {
        let (inner, dir) = (&self.inner, self.inner.options.shard_dir());
        if checkpoint::load(&dir).await?.is_none_or(|found| found.sequence < inner.slots.borrow().sequence())
        {
            return Err(StorageError::corrupt(dir, "the latest checkpoint cannot be read"));
        }
        let next_log = |last| {
            inner.logs.borrow().range((last, Bound::Unbounded)).next().map(|(_, cell)| Rc::clone(cell))
        };
        let mut last = Bound::Unbounded;
        while let Some(cell) = next_log(last) {
            last = Bound::Excluded(cell.id);
            let mut lost = first_lost_among(&inner.options, &cell, |_| true).await;
            let (dir, files) = {
                let core = cell.core.borrow();
                (
                    log_dir(&inner.options, cell.id, &core.name),
                    core.transactions
                        .iter()
                        .flat_map(|transactions| transactions.files.clone())
                        .collect::<Vec<_>>(),
                )
            };
            for file in files {
                lost = lost.or(aborted_file::read(&dir, file).await.err());
            }
            lost.filter(|_| cell.core.borrow().health != Health::Gone).map_or(Ok(()), Err)?;
            reactor::yield_if_needed().await;
        }
        Ok(())
    }

    /// Waits until everything accepted so far is durable, and returns the parts of the ring files to copy.
    pub async fn snapshot_ring(&self) -> Result<Vec<RingFileExtent>, StorageError> {
        let (commit, dir) = (&self.inner.commit, self.inner.options.ring_dir());
        commit.wait_all_durable().await?;
        let extents = commit.with_ring(Ring::extents);
        // Internal entries may have been assigned ring space in the meantime.
        commit.wait_all_durable().await?;
        let part = |(number, bytes, used_bytes)| RingFileExtent {
            path: ring::file_path(&dir, number),
            bytes,
            used_bytes,
        };
        Ok(extents.into_iter().map(part).collect())
    }
}

impl Drop for FrozenStore {
    fn drop(&mut self) {
        self.resume();
    }
}
