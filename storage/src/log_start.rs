//! Advances the log start offset, for `DeleteRecords` and for retention.

use crate::commit_log::format::{Entry, EntryKind};
use crate::error::StorageError;
use crate::log_state::{Health, LogCore};
use crate::shard_state::handle::Log;
use crate::types::Offset;

impl Log {
    /// Durably advances the log start offset to `before` and returns the resulting start offset
    /// (`DeleteRecords`). This also works on an offline log, where it can be used to drop lost segments.
    ///
    /// # Errors
    /// [`StorageError::OffsetOutOfRange`] if `before` is negative or above the flushed offset.
    pub async fn delete_records(&self, before: Offset) -> Result<Offset, StorageError> {
        let moved = self.advance_log_start(|_| Some(before)).await?;
        let deleted = &self.store.counters.delete_records_deleted_bytes;
        deleted.add(moved.deleted_bytes);
        if !self.is_in_memory() {
            crate::checkpointer::checkpoint_changes(&self.store).await?;
        }
        Ok(moved.start)
    }

    /// Advances the log start offset to the offset returned by `decide`, if any.
    ///
    /// The change is made durable in the commit log. If the commit log has no space, the next checkpoint
    /// records it instead. On a full disk, where logs cannot be written back, that checkpoint may be the only
    /// way to free space. Callers that need durability must then call
    /// [`checkpoint_changes`](crate::checkpointer::checkpoint_changes).
    pub(crate) async fn advance_log_start(
        &self,
        decide: impl FnOnce(&LogCore) -> Option<Offset>,
    ) -> Result<StartAdvanced, StorageError> {
        if self.is_in_memory() {
            return self.advance_start_in_memory(decide);
        }
        self.store.commit.wait_large_append(&self.cell).await;
        self.wait_truncation_done().await;
        let use_commit_log = self.store.commit.has_space_for_internal()?;
        let (entry, before, start) = {
            let core = self.cell.core.borrow();
            if core.health != Health::Offline {
                self.check_alive(core.health)?;
            }
            let Some(before) = decide(&core) else {
                return Ok(StartAdvanced { start: core.start, deleted_bytes: 0 });
            };
            let end = core.flushed;
            if before > end || before < Offset::ZERO {
                return Err(StorageError::OffsetOutOfRange { start: core.start, end });
            }
            (
                Entry::without_payload(EntryKind::LogStart, self.cell.id, core.end_position(), before),
                before,
                core.start,
            )
        };
        if before <= start {
            return Ok(StartAdvanced { start, deleted_bytes: 0 });
        }
        {
            let mut core = self.cell.core.borrow_mut();
            core.changed = true;
            core.start_staged = core.start_staged.max(before);
        }
        if use_commit_log {
            let sequence = self.store.commit.stage_internal(&self.cell, &entry, &[]);
            self.store.mark_dirty(&self.cell);
            self.store.commit.wait_durable(sequence).await?;
        }
        let now = self.store.age_clock.now();
        let (moved, released) = {
            let mut core = self.cell.core.borrow_mut();
            Self::check_not_gone(core.health)?;
            let bytes = core.bytes.get();
            // While this call waited, the log may have been emptied and restarted at a lower offset.
            let is_same_log = before <= core.start_staged && before <= core.flushed;
            let mut released = if is_same_log { core.advance_start(before) } else { 0 };
            if core.active().may_roll_on_request(now) || core.health == Health::Offline {
                released += core.roll_if_fully_deleted();
            }
            assert!(core.bytes.get() <= bytes && core.start <= core.flushed);
            (StartAdvanced { start: core.start, deleted_bytes: bytes - core.bytes.get() }, released)
        };
        self.store.commit.release_dirty(released);
        self.store.mark_dirty(&self.cell);
        self.store.schedule_deletion(&self.cell);
        self.store.commit.notify([&self.cell]);
        if !use_commit_log {
            self.store.checkpoint_progress.require_checkpoint();
        }
        Ok(moved)
    }
}

/// The new log start offset, and the size of the segments that were deleted as a result.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StartAdvanced {
    pub(crate) start: Offset,
    pub(crate) deleted_bytes: u64,
}
