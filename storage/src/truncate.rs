//! Truncates a replica's log, either at an offset or fully with a new start offset.
//!
//! **A position in a segment is never reused for another batch.** The segment that contains the truncation
//! point ends there, later segments are deleted, and the log continues in a segment of the next generation,
//! which has its own files. A truncation therefore waits for neither a checkpoint nor writeback, and
//! truncations of many logs share a commit. A concurrent reader or writer either sees the right bytes or
//! finds that they have left the log. A file range that was returned earlier and covers truncated bytes either
//! still has them or is short, which ends its connection (see [`file_length`](crate::writeback::file_length)).
//!
//! For crash safety, a truncation proceeds in this order:
//!
//! 1. Stop staging for the log, and wait until everything staged is durable.
//! 2. Stage the truncation as a commit log entry, and wait until it is durable.
//! 3. Apply it in memory.
//! 4. Writeback sets the length of the last file, and a checkpoint unlinks the others.
//!
//! A checkpoint between steps 2 and 3 keeps the entry in the commit log, and records an LSN that makes
//! recovery replay it.

use std::rc::Rc;

use reactor::Priority;

use crate::checkpointer::{checkpoint, checkpoint_changes};
use crate::commit_log::format::{Entry, EntryKind};
use crate::error::StorageError;
use crate::log_state::offset_index::OffsetIndex;
use crate::log_state::tail::LogPosition;
use crate::log_state::time_index::TimeIndex;
use crate::log_state::{Health, LogCore, TruncationState};
use crate::segments::cold_indexes;
use crate::segments::segment_reader::SegmentReader;
use crate::shard_state::handle::Log;
use crate::types::{LeaderEpoch, Lsn, Offset};
use crate::writeback::scheduling::CheckpointGoal;

/// See [`Log::truncate`].
pub(crate) async fn truncate(log: &Log, to: Offset, epoch: LeaderEpoch) -> Result<Offset, StorageError> {
    let truncation = Truncation::begin(log, epoch).await?;
    let (start, end, end_at, has_epoch_at_end) = {
        let core = log.cell.core.borrow();
        (
            core.start_staged,
            core.end,
            core.end_position(),
            core.epochs.latest().is_some_and(|latest| latest.start >= core.end),
        )
    };
    let out_of_range = Err(StorageError::OffsetOutOfRange { start, end });
    if to < start {
        return out_of_range;
    }
    if to > end || (to == end && !has_epoch_at_end) {
        return Ok(end);
    }
    let TruncationPoint { at, offset, loaded_indexes } = if to == end {
        TruncationPoint { at: end_at, offset: end, loaded_indexes: None }
    } else {
        find(log, to).await?
    };
    // The log cannot end inside the batch that contains its start offset, since the next append would leave a
    // gap.
    if offset < start {
        return out_of_range;
    }
    let entry = Entry::without_payload(EntryKind::Truncate, log.cell.id, at, offset);
    truncation.commit(entry, move |core| core.truncate(offset, at, loaded_indexes)).await?;
    log.store.cold.evict(log.cell.id, at.segment);
    Ok(offset)
}

/// See [`Log::truncate_fully_and_start_at`].
pub(crate) async fn truncate_fully_and_start_at(
    log: &Log,
    start: Offset,
    epoch: LeaderEpoch,
) -> Result<(), StorageError> {
    let truncation = Truncation::begin(log, epoch).await?;
    let (entry, out_of_range) = {
        let core = log.cell.core.borrow();
        let entry = Entry::without_payload(EntryKind::TruncateFully, log.cell.id, core.end_position(), start);
        (entry, StorageError::OffsetOutOfRange { start: core.start, end: core.end })
    };
    if start < Offset::ZERO {
        return Err(out_of_range);
    }
    let clear = move |core: &mut LogCore| {
        core.truncate_fully_and_start_at(start);
        0
    };
    truncation.commit(entry, clear).await
}

/// Waits until the commit log has space for an internal entry. The caller must stage it in the same poll.
///
/// # Errors
/// [`StorageError::NoSpace`] if even a checkpoint frees none, because the disk is too full for writeback.
pub(crate) async fn wait_space_for_internal(log: &Log) -> Result<(), StorageError> {
    let inner = &log.store;
    if inner.commit.has_space_for_internal()? {
        return Ok(());
    }
    let _lock = crate::writeback::scheduling::lock_maintenance(inner).await?;
    let mut written = Ok(());
    if !inner.commit.has_space_for_internal()? {
        // The checkpoint may have freed enough space even if it failed for some logs.
        written = checkpoint(inner, CheckpointGoal::Everything).await;
    }
    if inner.commit.has_space_for_internal()? { Ok(()) } else { written.and(Err(StorageError::NoSpace)) }
}

/// A truncation in progress. Until it is dropped, the log accepts no entry, rolls no segment, and its start
/// offset does not move past what was staged.
struct Truncation {
    log: Log,
    /// The leader epoch under which the truncation was requested.
    epoch: LeaderEpoch,
}

impl Truncation {
    /// Starts a truncation, and waits until all of the log is durable.
    async fn begin(log: &Log, epoch: LeaderEpoch) -> Result<Truncation, StorageError> {
        log.wait_truncation_done().await;
        log.check_writable(epoch)?;
        log.cell.core.borrow_mut().truncation = Some(TruncationState::Locating);
        let truncation = Truncation { log: log.clone(), epoch };
        log.wait_flushed_above(Offset(log.end_offset().0 - 1)).await?;
        // Recovery must know the segment that the truncation refers to, which compaction may have just
        // created.
        if log.cell.core.borrow().swaps() > 0 {
            checkpoint_changes(&log.store).await?;
        }
        Ok(truncation)
    }

    /// Stages `entry` and, once it is durable, applies `change` in memory, even if the caller has stopped
    /// waiting. `change` returns the dirty bytes that no longer need writeback.
    async fn commit(
        self,
        entry: Entry,
        change: impl FnOnce(&mut LogCore) -> u64 + 'static,
    ) -> Result<(), StorageError> {
        let (inner, cell) = (Rc::clone(&self.log.store), Rc::clone(&self.log.cell));
        wait_space_for_internal(&self.log).await?;
        self.log.check_writable(self.epoch)?;
        let sequence = inner.commit.stage_internal(&cell, &entry, &[]);
        let next_lsn = inner.commit.lsn();
        assert!(next_lsn.sequence == sequence && next_lsn.entry > 0);
        cell.core.borrow_mut().truncation =
            Some(TruncationState::Staged(Lsn { sequence, entry: next_lsn.entry - 1 }));
        inner.mark_dirty(&cell);
        let apply = async move {
            inner.commit.wait_durable(sequence).await?;
            // Truncate even if the log has gone offline in the meantime, because recovery will do the same.
            if cell.core.borrow().health == Health::Gone {
                return Err(StorageError::Gone);
            }
            let released = change(&mut cell.core.borrow_mut());
            drop(self);
            inner.commit.release_dirty(released);
            inner.rolled.add();
            inner.add_segment();
            inner.mark_dirty(&cell);
            inner.schedule_deletion(&cell);
            inner.commit.notify([&cell]);
            Ok(())
        };
        reactor::spawn(Priority::Latency, "truncate-log", apply).await
    }
}

impl Drop for Truncation {
    fn drop(&mut self) {
        let before = self.log.cell.core.borrow_mut().truncation.take();
        assert!(before.is_some());
        self.log.store.truncation_done.notify_all();
    }
}

/// The batch at which a log is truncated.
struct TruncationPoint {
    at: LogPosition,
    offset: Offset,
    /// The indexes of the batch's segment, unless it is the active segment, which keeps its own.
    loaded_indexes: Option<(OffsetIndex, TimeIndex)>,
}

/// Locates the batch that contains `offset`.
async fn find(log: &Log, offset: Offset) -> Result<TruncationPoint, StorageError> {
    let (segment_id, end, floor, mut loaded_indexes) = {
        let core = log.cell.core.borrow();
        let segment = &core.segments[core.segment_index(offset)];
        let open = segment.indexes.as_ref();
        // Copy the indexes of a rolled segment, since it may be finalized before the truncation is applied.
        let copies = open
            .filter(|_| segment.id != core.active().id)
            .map(|open| (open.offsets.clone(), open.times.clone()));
        let relative = offset.relative_to(segment.id.base).unwrap_or(0);
        (segment.id, segment.bytes, open.map(|open| open.offsets.floor(relative).0), copies)
    };
    let mut position = if let Some(floor) = floor {
        floor
    } else {
        let cold = cold_indexes::load(log, segment_id).await?;
        loaded_indexes = Some((cold.offsets.clone(), cold.times.clone()));
        cold.offsets.floor(offset.relative_to(segment_id.base).unwrap_or(0)).0
    };
    let mut reader = SegmentReader::new(log, segment_id, end);
    let mut expected = (position == 0).then_some(segment_id.base.0);
    while position < end {
        let header = reader.next_header(position, expected).await?;
        if header.last_offset() >= offset.0 {
            // Verify the CRC, because every later recovery will trust this position.
            reader.validated_header(position, expected).await?;
            let is_first = header.base_offset == segment_id.base.0;
            if !(segment_id.base.0..=offset.0).contains(&header.base_offset) || is_first != (position == 0) {
                break;
            }
            return Ok(TruncationPoint {
                at: LogPosition { segment: segment_id, position },
                offset: Offset(header.base_offset),
                loaded_indexes,
            });
        }
        (position, expected) = (position + header.size as u64, Some(header.next_offset()));
        reactor::yield_if_needed().await;
    }
    Err(reader.corruption(position, &format!("offset {offset} not found at its expected position")))
}
