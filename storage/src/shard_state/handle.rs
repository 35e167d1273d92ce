//! The [`Log`] handle and its basic accessors, such as the name and the offsets. The remaining operations are
//! in `storage/src/log.rs` and the modules that it refers to.

use std::path::PathBuf;
use std::rc::Rc;

use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::resource::ClientKey;

use crate::error::StorageError;
use crate::log_state::{Health, LogCell};
use crate::options::LogConfig;
use crate::shard_state::StoreInner;
use crate::types::{LeaderEpoch, LogId, Offset};

/// A handle to a partition's log. Clones refer to the same log.
#[derive(Clone)]
pub struct Log {
    pub(crate) store: Rc<StoreInner>,
    pub(crate) cell: Rc<LogCell>,
    /// The client on whose behalf this handle reads.
    pub(crate) reader: ClientKey,
    pub(crate) visibility: Visibility,
}

/// Whether a handle reads up to the high watermark or up to the flushed offset.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Visibility {
    Committed,
    Flushed,
}

/// A reader that is likely to fall behind. While it exists, the log's new records go through the page cache.
pub struct ExpectedLag(Rc<LogCell>);

impl Drop for ExpectedLag {
    fn drop(&mut self) {
        self.0.lagging_reads.update(|reads| reads.with_expected(-1));
    }
}

impl Log {
    /// Creates a handle for the broker's own use.
    pub(crate) fn new(store: &Rc<StoreInner>, cell: Rc<LogCell>) -> Log {
        Log { store: Rc::clone(store), cell, reader: ClientKey::UNKNOWN, visibility: Visibility::Committed }
    }

    /// Returns a handle whose expensive reads are scheduled fairly as work of the client `reader`.
    #[must_use]
    pub fn on_behalf_of(&self, reader: ClientKey) -> Log {
        Log { reader, ..self.clone() }
    }

    /// Returns a handle that reads up to the flushed offset, regardless of the high watermark, and does not
    /// skip empty batches. It is meant for replication and for loading state from the log.
    #[must_use]
    pub fn with_uncommitted(&self) -> Log {
        Log { visibility: Visibility::Flushed, ..self.clone() }
    }

    /// Announces a reader that lets a backlog build up before it reads, as a queue does.
    #[must_use]
    pub fn expect_lag(&self) -> ExpectedLag {
        self.cell.lagging_reads.update(|reads| reads.with_expected(1));
        ExpectedLag(Rc::clone(&self.cell))
    }

    /// Returns the log's id.
    pub fn id(&self) -> LogId {
        self.cell.id
    }

    /// Returns the partition name, `<topic>-<partition>`.
    pub fn name(&self) -> Rc<str> {
        Rc::clone(&self.cell.core.borrow().name)
    }

    /// Returns the log's directory, which is created together with its first segment file.
    pub fn dir(&self) -> PathBuf {
        self.store.log_dir(self.cell.id, &self.name())
    }

    /// Returns the log's configuration.
    pub fn config(&self) -> Rc<LogConfig> {
        Rc::clone(&self.cell.core.borrow().config)
    }

    /// Returns the log start offset, the first offset that can be read.
    pub fn start_offset(&self) -> Offset {
        self.cell.core.borrow().start
    }

    /// Returns the log end offset, which the next staged batch will get.
    pub fn end_offset(&self) -> Offset {
        self.cell.core.borrow().end
    }

    /// Returns the offset below which all records are durable.
    pub fn flushed_offset(&self) -> Offset {
        self.cell.core.borrow().flushed
    }

    /// Returns the offset below which records are both committed and durable on this node. Consumers read no
    /// further. For a replicated log, it may be lower after a restart.
    pub fn high_watermark(&self) -> Offset {
        self.cell.core.borrow().committed()
    }

    /// Waits until the flushed offset exceeds `offset`, which must be below the log end offset.
    pub async fn wait_flushed_above(&self, offset: Offset) -> Result<(), StorageError> {
        loop {
            {
                let core = self.cell.core.borrow();
                if core.flushed > offset {
                    return Ok(());
                }
                if core.end <= offset {
                    return Err(StorageError::OffsetOutOfRange { start: core.start, end: core.end });
                }
            }
            self.store.commit.wait_large_append(&self.cell).await;
            self.store.commit.wait_durable(self.store.commit.staged_sequence()).await?;
            // Do not wait for fragments that will never be staged.
            self.store.commit.check_alive()?;
            if self.cell.core.borrow().health == Health::Gone {
                return Err(StorageError::Gone);
            }
        }
    }

    pub(crate) async fn wait_truncation_done(&self) {
        while self.cell.core.borrow().truncation.is_some() {
            self.store.truncation_done.notified().await;
        }
    }

    /// Caps `up_to` at the high watermark if this handle reads only committed records. It does not apply the
    /// flushed offset.
    pub(crate) fn visible_limit(&self, up_to: Offset) -> Offset {
        let is_bounded =
            self.visibility == Visibility::Committed && !is_injected(InjectedBug::WatermarkIgnored);
        self.cell.core.borrow().high_watermark.filter(|_| is_bounded).map_or(up_to, |bound| bound.min(up_to))
    }

    /// Like [`Self::check_alive`], but accepts an offline log.
    pub(crate) fn check_not_gone(health: Health) -> Result<(), StorageError> {
        if health == Health::Gone { Err(StorageError::Gone) } else { Ok(()) }
    }

    /// Checks that an operation under leader epoch `epoch` may modify the log. Call this after the last await
    /// point.
    pub(crate) fn check_writable(&self, epoch: LeaderEpoch) -> Result<(), StorageError> {
        let core = self.cell.core.borrow();
        if epoch < core.fence { Err(StorageError::Fenced) } else { self.check_alive(core.health) }
    }

    pub(crate) fn check_alive(&self, health: Health) -> Result<(), StorageError> {
        match health {
            Health::Serving => Ok(()),
            Health::Offline => Err(StorageError::Offline(self.cell.id)),
            Health::Leaving | Health::Gone => Err(StorageError::Gone),
        }
    }
}
