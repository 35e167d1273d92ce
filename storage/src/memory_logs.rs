//! Logs that keep their batches only in memory.
//!
//! A memory log has the same state as any other log, but all of its batches stay in the tail cache, and they count
//! as flushed at once. Reads therefore need no special case. The log never enters the commit log or the dirty list,
//! so writeback, checkpoints and recovery do not know about it. Its segments have no files: they are only the units
//! in which old batches are evicted.
//!
//! Nothing records where such a log ended. Instead, a log that is opened in leader epoch `n` starts at offset
//! `n * 2^32`, and an append in epoch `n` must end below `(n + 1) * 2^32`. No offset is reused as long as the caller
//! opens each successor of a log in a later epoch.

use std::ops::Range;

use wire::kafka::record_batch::{BatchHeader, HEADER_LEN};

use crate::append::Append;
use crate::error::{StageError, StorageError};
use crate::limits::{
    MEMORY_BATCH_OVERHEAD_BYTES, MEMORY_OFFSETS_PER_EPOCH, MEMORY_SEGMENT_BYTES_MAX,
    MEMORY_SEGMENT_BYTES_MIN, MEMORY_SEGMENT_DIVISOR,
};
use crate::log_start::StartAdvanced;
use crate::log_state::tail::{Chunk, Edges};
use crate::log_state::{AppendSlot, IncomingBatch, LogCore};
use crate::shard_state::handle::Log;
use crate::shard_state::removals::Removal;
use crate::types::{LeaderEpoch, Offset};

impl Log {
    /// Returns whether the log keeps its batches only in memory.
    pub fn is_in_memory(&self) -> bool {
        self.cell.core.borrow().is_in_memory
    }

    /// Moves a new memory log to the first offset of `epoch`.
    pub(crate) fn start_in_memory(&self, epoch: LeaderEpoch) {
        self.change_in_memory(|core| core.truncate_fully_and_start_at(Offset(offsets_of(epoch).start)));
    }

    /// Appends a copy of a validated batch to a memory log, and evicts older batches to make room for it.
    pub(crate) fn append_in_memory(
        &self,
        append: &Append<'_>,
        incoming: &IncomingBatch,
    ) -> Result<AppendSlot, StageError> {
        // Aborted transactions are indexed in files, and so are the timers of flagged batches.
        if incoming.transactional.is_some() || incoming.is_flagged {
            return Err(StageError::Invalid);
        }
        self.check_offsets_left(incoming)?;
        self.make_room(incoming.bytes)?;
        let reading = self.store.age_clock.reading();
        let slot = self.change_in_memory(|core| {
            // Segments grow with the log, so that an eviction takes only a small part of it.
            let segment_bytes = core.bytes.get() / MEMORY_SEGMENT_DIVISOR;
            if core.active().bytes >= segment_bytes.clamp(MEMORY_SEGMENT_BYTES_MIN, MEMORY_SEGMENT_BYTES_MAX)
            {
                core.roll();
            }
            let slot = core.append(incoming, reading)?;
            let AppendSlot { at, base_offset, next_offset } = slot;
            let header = BatchHeader {
                base_offset: base_offset.0,
                partition_leader_epoch: incoming.epoch.0,
                ..*append.header
            };
            let bytes = [&header.to_bytes()[..], &append.bytes[HEADER_LEN..]].concat().into();
            core.tail.push(Chunk { at, bytes, sequence: 0, base_offset, next_offset, edges: Edges::Whole });
            (core.flushed, core.flushed_position) = (next_offset, core.end_position());
            Some(slot)
        });
        slot.ok_or(StageError::Invalid)
    }

    /// Implements [`Self::advance_log_start`] for a memory log.
    pub(crate) fn advance_start_in_memory(
        &self,
        decide: impl FnOnce(&LogCore) -> Option<Offset>,
    ) -> Result<StartAdvanced, StorageError> {
        let core = self.cell.core.borrow();
        Self::check_not_gone(core.health)?;
        let before = decide(&core).unwrap_or(core.start);
        if !(Offset::ZERO..=core.end).contains(&before) {
            return Err(StorageError::OffsetOutOfRange { start: core.start, end: core.end });
        }
        drop(core);
        let deleted_bytes = self.evict_below(before);
        Ok(StartAdvanced { start: self.start_offset(), deleted_bytes })
    }

    /// Checks that a batch fits in the offsets of its leader epoch, and asks for a new epoch well before none does.
    fn check_offsets_left(&self, incoming: &IncomingBatch) -> Result<(), StageError> {
        let left =
            offsets_of(incoming.epoch).end - self.end_offset().0 - i64::from(incoming.last_offset_delta) - 1;
        let logs = &self.store.memory_logs;
        if left < MEMORY_OFFSETS_PER_EPOCH / 2
            && logs.low_on_offsets.borrow_mut().insert((self.id(), incoming.epoch))
        {
            logs.became_low_on_offsets.notify_one();
        }
        if left > 0 { Ok(()) } else { Err(StageError::Fenced) }
    }

    /// Evicts segments for a new batch: from this log for `retention.bytes`, and then from the largest logs for the
    /// shard's limit.
    fn make_room(&self, batch_bytes: u64) -> Result<(), StageError> {
        let (store, logs) = (&self.store, &self.store.memory_logs);
        let bytes_max = store.options.memory_logs_bytes.saturating_sub(MEMORY_BATCH_OVERHEAD_BYTES);
        if batch_bytes > bytes_max {
            return Err(StageError::TooLarge { max: bytes_max as usize });
        }
        let retention_bytes = self.config().retention_bytes.unwrap_or(u64::MAX);
        while self.size_bytes() > retention_bytes.saturating_sub(batch_bytes) {
            store.counters.retention_deleted_bytes.add(self.evict_first_segment(Removal::Retention));
        }
        while logs.used_bytes.get() + batch_bytes > bytes_max {
            let largest =
                logs.by_size.borrow().last().and_then(|(_, id)| store.logs.borrow().get(id).cloned());
            let Some(largest) = largest else { unreachable!("memory is charged only to existing logs") };
            store
                .counters
                .memory_evicted_bytes
                .add(Log::new(store, largest).evict_first_segment(Removal::Eviction));
        }
        Ok(())
    }

    fn evict_first_segment(&self, removal: Removal) -> u64 {
        let next_offset = self.cell.core.borrow().segments[0].next_offset;
        self.store.removals.add(self.id(), removal, (next_offset.0 - self.start_offset().0).max(0) as u64);
        let evicted_bytes = self.evict_below(next_offset);
        assert!(evicted_bytes > 0, "the first segment of a nonempty memory log has records");
        evicted_bytes
    }

    /// Advances the log start offset, and returns the size of the segments that this frees.
    fn evict_below(&self, start: Offset) -> u64 {
        self.change_in_memory(|core| {
            let bytes_before = core.bytes.get();
            core.advance_start(start);
            core.roll_if_fully_deleted();
            core.tail.shrink();
            core.segments.shrink_to(4 * core.segments.len());
            bytes_before - core.bytes.get()
        })
    }

    /// Applies a change to a memory log, updates its charge and notifies its watchers.
    fn change_in_memory<T>(&self, change: impl FnOnce(&mut LogCore) -> T) -> T {
        let mut core = self.cell.core.borrow_mut();
        assert!(core.is_in_memory, "a durable log must be changed through the commit log");
        self.store.memory_logs.release(self.id(), &core);
        let result = change(&mut core);
        core.pending_deletion = Vec::new();
        self.store.memory_logs.charge(self.id(), &core);
        drop(core);
        self.wake_watchers();
        result
    }
}

/// Returns the offsets that a leader epoch adds to the ones that a memory log may assign.
fn offsets_of(epoch: LeaderEpoch) -> Range<i64> {
    let start = i64::from(epoch.0.max(0)) * MEMORY_OFFSETS_PER_EPOCH;
    start..start.saturating_add(MEMORY_OFFSETS_PER_EPOCH)
}
