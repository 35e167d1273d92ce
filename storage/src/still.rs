//! A store whose files can be copied while it serves. Decision 0031.
//!
//! While it is held still no checkpoint is written, no file that one names is unlinked, and no part of the ring is used again. So its
//! checkpoint, its segments and the ring up to a [cut](Still::cut) are what a power cut would have left then. Appends go on for as long as
//! the ring and memory have room.
//!
//! The cuts of several stores are of one moment if all have [paused](Still::pause) before the first, and none resumes before the last:
//! then nothing is in one because of something that is missing in another.

use std::ops::Bound;
use std::path::PathBuf;
use std::rc::Rc;

use reactor::sync::Permit;

use crate::checkpoint;
use crate::commit_log::ring::{self, Ring};
use crate::error::StorageError;
use crate::log_state::Health;
use crate::lost_segments::first_lost_of;
use crate::segments::aborted_file;
use crate::shard_state::{StoreInner, log_dir};
use crate::writeback::turns::turn;

/// Until it is dropped.
pub struct Still {
    inner: Rc<StoreInner>,
    _turn: Permit,
}

/// A file of the ring, as a copy must have it: its first bytes, and zeros behind them.
#[derive(Debug)]
pub struct RingPart {
    /// Where it is.
    pub path: PathBuf,
    /// Its length.
    pub bytes: u64,
    /// How many are to be copied.
    pub used_bytes: u64,
}

impl Still {
    pub(crate) async fn of(inner: &Rc<StoreInner>) -> Result<Self, StorageError> {
        Ok(Self { _turn: turn(inner).await?, inner: Rc::clone(inner) })
    }

    /// Appends wait from now on.
    pub fn pause(&self) {
        self.inner.commit.hold(true);
    }

    /// They go on.
    pub fn resume(&self) {
        self.inner.commit.hold(false);
    }

    /// Whether the files have what only a start would miss: the newest checkpoint, segments of its lengths, aborted transactions.
    pub async fn check(&self) -> Result<(), StorageError> {
        let (inner, dir) = (&self.inner, self.inner.options.shard_dir());
        if checkpoint::load(&dir).await?.is_none_or(|found| found.sequence < inner.slots.borrow().sequence())
        {
            return Err(StorageError::corrupt(dir, "its newest checkpoint cannot be read"));
        }
        let behind = |last| {
            inner.logs.borrow().range((last, Bound::Unbounded)).next().map(|(_, cell)| Rc::clone(cell))
        };
        let mut last = Bound::Unbounded;
        while let Some(cell) = behind(last) {
            last = Bound::Excluded(cell.id);
            let mut lost = first_lost_of(&inner.options, &cell, |_| true).await;
            let (dir, filed) = {
                let core = cell.core.borrow();
                (
                    log_dir(&inner.options, cell.id, &core.name),
                    core.transactions.iter().flat_map(|all| all.filed.clone()).collect::<Vec<_>>(),
                )
            };
            for one in filed {
                lost = lost.or(aborted_file::read(&dir, one).await.err());
            }
            lost.filter(|_| cell.core.borrow().health != Health::Gone).map_or(Ok(()), Err)?;
            reactor::give_way().await;
        }
        Ok(())
    }

    /// The ring with all that was taken so far.
    pub async fn cut(&self) -> Result<Vec<RingPart>, StorageError> {
        let (commit, dir) = (&self.inner.commit, self.inner.options.ring_dir());
        commit.all_durable().await?;
        let extents = commit.with_ring(Ring::extents);
        // The store's own may have got a place meanwhile.
        commit.all_durable().await?;
        let part =
            |(number, bytes, used_bytes)| RingPart { path: ring::file_path(&dir, number), bytes, used_bytes };
        Ok(extents.into_iter().map(part).collect())
    }
}

impl Drop for Still {
    fn drop(&mut self) {
        self.resume();
    }
}
