//! A store whose files can be copied while it serves. Decision 0031.
//!
//! While it is held still no checkpoint is written, no file that one names is unlinked, and no part of the ring is used again. So its
//! checkpoint, its segments and the ring up to a [cut](Still::cut) are what a power cut would have left then. Appends go on for as long as
//! the ring and memory have room.
//!
//! The cuts of several stores are of one moment if all have [paused](Still::pause) before the first, and none resumes before the last:
//! then nothing is in one because of something that is missing in another.

use std::path::PathBuf;
use std::rc::Rc;

use reactor::sync::Permit;

use crate::commit_log::ring::{self, Ring};
use crate::error::StorageError;
use crate::shard_state::StoreInner;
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
