//! The handle of one log, and what everybody asks of it: its name and its offsets. What can be done with it is in `log.rs` and the files
//! that this names.

use std::path::PathBuf;
use std::rc::Rc;

use reactor::planted::{Planted, planted};

use crate::error::StorageError;
use crate::log_state::{Health, LogCell};
use crate::options::LogConfig;
use crate::shard_state::StoreInner;
use crate::shares::Origin;
use crate::types::{LeaderEpoch, LogId, Offset};

/// A partition's log. Cloning gives another handle of the same.
#[derive(Clone)]
pub struct Log {
    pub(crate) store: Rc<StoreInner>,
    pub(crate) cell: Rc<LogCell>,
    /// Who reads by this handle.
    pub(crate) reader: Origin,
    pub(crate) sight: Sight,
}

/// How far a handle reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Sight {
    Committed,
    Flushed,
}

impl Log {
    /// The broker's own handle.
    pub(crate) fn of(store: &Rc<StoreInner>, cell: Rc<LogCell>) -> Log {
        Log { store: Rc::clone(store), cell, reader: Origin::UNKNOWN, sight: Sight::Committed }
    }

    /// A handle by which a client reads: what takes long is done in its turns.
    #[must_use]
    pub fn on_behalf_of(&self, reader: Origin) -> Log {
        Log { reader, ..self.clone() }
    }

    /// A handle that reads above the high watermark too, all that is flushed, and passes over no hole: for whoever copies the log, or takes over its state.
    #[must_use]
    pub fn with_uncommitted(&self) -> Log {
        Log { sight: Sight::Flushed, ..self.clone() }
    }

    /// Which log.
    pub fn id(&self) -> LogId {
        self.cell.id
    }

    /// `<topic>-<partition>`.
    pub fn name(&self) -> Rc<str> {
        Rc::clone(&self.cell.core.borrow().name)
    }

    /// The folder of its segments, which is made with the first one.
    pub fn folder(&self) -> PathBuf {
        self.store.log_dir(self.cell.id, &self.name())
    }

    /// The settings.
    pub fn config(&self) -> Rc<LogConfig> {
        Rc::clone(&self.cell.core.borrow().config)
    }

    /// First offset that can be read.
    pub fn start_offset(&self) -> Offset {
        self.cell.core.borrow().start
    }

    /// Offset of the next batch to be staged.
    pub fn end_offset(&self) -> Offset {
        self.cell.core.borrow().end
    }

    /// Everything below is on disk.
    pub fn flushed_offset(&self) -> Offset {
        self.cell.core.borrow().flushed
    }

    /// Everything below is committed and on disk here; readers see no more. After a start that of a replicated log may be lower.
    pub fn high_watermark(&self) -> Offset {
        self.cell.core.borrow().committed()
    }

    /// Waits until the flushed offset is above `offset`, which is below the log's end.
    pub async fn flushed_above(&self, offset: Offset) -> Result<(), StorageError> {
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
            self.store.commit.whole(&self.cell).await;
            self.store.commit.durable(self.store.commit.staged()).await?;
            // What will never be staged is not waited for.
            self.store.commit.check_alive()?;
            if self.cell.core.borrow().health == Health::Gone {
                return Err(StorageError::Gone);
            }
        }
    }

    pub(crate) async fn not_being_cut(&self) {
        while self.cell.core.borrow().cutting.is_some() {
            self.store.cut_ended.notified().await;
        }
    }

    /// The lower of what a reader wants and what this handle shows, the flushed offset apart.
    pub(crate) fn shown(&self, up_to: Offset) -> Offset {
        let is_bounded = self.sight == Sight::Committed && !planted(Planted::WatermarkIgnored);
        self.cell.core.borrow().high_watermark.filter(|_| is_bounded).map_or(up_to, |bound| bound.min(up_to))
    }

    /// As [`Self::check_alive`], but a log may be offline.
    pub(crate) fn check_there(health: Health) -> Result<(), StorageError> {
        if health == Health::Gone { Err(StorageError::Gone) } else { Ok(()) }
    }

    /// Whether what was asked under the leadership of `epoch` may change the log. To be asked after the last wait.
    pub(crate) fn check_serves(&self, epoch: LeaderEpoch) -> Result<(), StorageError> {
        let core = self.cell.core.borrow();
        if epoch < core.fence { Err(StorageError::Fenced) } else { self.check_alive(core.health) }
    }

    pub(crate) fn check_alive(&self, health: Health) -> Result<(), StorageError> {
        match health {
            Health::Serving => Ok(()),
            Health::Offline => Err(StorageError::Offline(self.cell.id)),
            Health::Gone => Err(StorageError::Gone),
        }
    }
}
