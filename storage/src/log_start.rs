//! Moving a log's start, for `DeleteRecords` and for retention.

use crate::commit_log::format::{Entry, EntryKind};
use crate::error::StorageError;
use crate::log_state::{Health, LogCore};
use crate::shard_state::handle::Log;
use crate::types::Offset;

impl Log {
    /// Moves the log start up to `before` and answers the log start when that is durable (`DeleteRecords`). Also of a log that is
    /// offline: so it gets rid of segments that are lost.
    ///
    /// # Errors
    /// [`StorageError::OffsetOutOfRange`] above the flushed offset.
    pub async fn delete_records(&self, before: Offset) -> Result<Offset, StorageError> {
        let moved = self.move_start(|_| Some(before)).await?;
        let deleted = &self.store.counters.delete_records_deleted_bytes;
        deleted.add(moved.deleted_bytes);
        crate::checkpointer::record_changes(&self.store).await?;
        Ok(moved.start)
    }

    /// The same up to where `decide` says.
    ///
    /// It is noted in the commit log, durably. When that has no room for it, the next checkpoint says so instead, which is what makes room:
    /// on a full disk, where logs cannot be written back, perhaps the only one that does. Who must know waits for it
    /// ([`record_changes`](crate::checkpointer::record_changes)).
    pub(crate) async fn move_start(
        &self,
        decide: impl FnOnce(&LogCore) -> Option<Offset>,
    ) -> Result<Moved, StorageError> {
        self.store.commit.whole(&self.cell).await;
        self.not_being_cut().await;
        let is_noted = self.store.commit.has_room_for_note()?;
        let (entry, before, start) = {
            let core = self.cell.core.borrow();
            Self::check_there(core.health)?;
            let Some(before) = decide(&core) else {
                return Ok(Moved { start: core.start, deleted_bytes: 0 });
            };
            let end = core.flushed;
            if before > end || before < Offset::ZERO {
                return Err(StorageError::OffsetOutOfRange { start: core.start, end });
            }
            (Entry::note(EntryKind::LogStart, self.cell.id, core.end_at(), before), before, core.start)
        };
        if before <= start {
            return Ok(Moved { start, deleted_bytes: 0 });
        }
        {
            let mut core = self.cell.core.borrow_mut();
            core.changed = true;
            core.start_staged = core.start_staged.max(before);
        }
        if is_noted {
            let sequence = self.store.commit.note(&self.cell, &entry, &[]);
            self.store.list(&self.cell);
            self.store.commit.durable(sequence).await?;
        }
        let now = self.store.ages.now();
        let (moved, handled) = {
            let mut core = self.cell.core.borrow_mut();
            Self::check_there(core.health)?;
            let bytes = core.bytes.get();
            // Else it has begun anew since, lower down.
            let is_same_log = before <= core.start_staged && before <= core.flushed;
            let mut handled = if is_same_log { core.advance_start(before) } else { 0 };
            if core.active().may_end(now) || core.health == Health::Offline {
                handled += core.leave_dead();
            }
            assert!(core.bytes.get() <= bytes && core.start <= core.flushed);
            (Moved { start: core.start, deleted_bytes: bytes - core.bytes.get() }, handled)
        };
        self.store.commit.handled(handled);
        self.store.list(&self.cell);
        self.store.note_doomed(&self.cell);
        self.store.commit.notify([&self.cell]);
        if !is_noted {
            self.store.recorded.note_change();
        }
        Ok(moved)
    }
}

/// Where a log begins now, and how many bytes of segments have left it for that.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moved {
    pub(crate) start: Offset,
    pub(crate) deleted_bytes: u64,
}
