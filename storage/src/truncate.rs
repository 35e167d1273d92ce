//! Cuts, for replicas: a log loses its end, or everything and begins elsewhere.
//!
//! **No batch in a segment ever takes the place of another.** The segment in which a log is cut ends there, those behind it go, and the log goes on in
//! one of the next generation, with files of its own. So a cut waits for no checkpoint and no writeback: those of many logs share a
//! commit. Who was reading or writing meanwhile has had the right bytes, or finds that they have left the log. Only a range
//! of a file that was handed out before, of bytes that are cut, may come short or end in zeros: who copies checks what he gets.
//!
//! Crash order: nothing more is staged for the log, and what was is durable → the cut is an entry of the commit log → it is durable →
//! memory is cut → writeback gives the last file its length, and a checkpoint unlinks the others. A checkpoint that comes between
//! entry and memory keeps the entry in the ring, and says that its record lacks it.

use std::rc::Rc;

use reactor::Priority;

use crate::checkpointer::{checkpoint, record_changes};
use crate::commit_log::format::{Entry, EntryKind};
use crate::error::StorageError;
use crate::log_state::offset_index::OffsetIndex;
use crate::log_state::tail::Place;
use crate::log_state::time_index::TimeIndex;
use crate::log_state::{Cutting, Health, LogCore};
use crate::segments::cold_indexes;
use crate::segments::segment_reader::SegmentReader;
use crate::shard_state::handle::Log;
use crate::types::{LeaderEpoch, Lsn, Offset};
use crate::writeback::turns::Goal;

/// See [`Log::truncate`].
pub(crate) async fn truncate(log: &Log, to: Offset, epoch: LeaderEpoch) -> Result<Offset, StorageError> {
    let cut = Cut::begin(log, epoch).await?;
    let (start, end, end_at, has_epochs_there) = {
        let core = log.cell.core.borrow();
        (
            core.start_staged,
            core.end,
            core.end_at(),
            core.epochs.latest().is_some_and(|latest| latest.start >= core.end),
        )
    };
    let outside = Err(StorageError::OffsetOutOfRange { start, end });
    if to < start {
        return outside;
    }
    if to > end || (to == end && !has_epochs_there) {
        return Ok(end);
    }
    let Found { at, offset, from_files } =
        if to == end { Found { at: end_at, offset: end, from_files: None } } else { find(log, to).await? };
    // The log cannot end inside the batch that holds its start: what came next would leave a gap.
    if offset < start {
        return outside;
    }
    let entry = Entry::note(EntryKind::Truncate, log.cell.id, at, offset);
    cut.make(entry, move |core| core.truncate(offset, at, from_files)).await?;
    log.store.cold.forget(log.cell.id, at.segment);
    Ok(offset)
}

/// See [`Log::begin_at`].
pub(crate) async fn begin_at(log: &Log, start: Offset, epoch: LeaderEpoch) -> Result<(), StorageError> {
    let cut = Cut::begin(log, epoch).await?;
    let (entry, refused) = {
        let core = log.cell.core.borrow();
        let entry = Entry::note(EntryKind::Begin, log.cell.id, core.end_at(), start);
        (entry, StorageError::OffsetOutOfRange { start: core.start, end: core.end })
    };
    if start < Offset::ZERO {
        return Err(refused);
    }
    let empty = move |core: &mut LogCore| {
        core.begin_at(start);
        0
    };
    cut.make(entry, empty).await
}

/// Waits until there is room for an entry that needs no admission. Stage it in the same poll.
///
/// # Errors
/// [`StorageError::NoSpace`] when not even a checkpoint makes any: the disk is so full that the commit log cannot be written back.
pub(crate) async fn room_for_note(log: &Log) -> Result<(), StorageError> {
    let inner = &log.store;
    if inner.commit.has_room_for_note()? {
        return Ok(());
    }
    let _turn = crate::writeback::turns::turn(inner).await?;
    let mut written = Ok(());
    if !inner.commit.has_room_for_note()? {
        // What has failed of other logs may have left room all the same.
        written = checkpoint(inner, Goal::Everything).await;
    }
    if inner.commit.has_room_for_note()? { Ok(()) } else { written.and(Err(StorageError::NoSpace)) }
}

/// A log that stands still until this is dropped: it takes no entry, ends no segment, and its start does not pass what was staged.
struct Cut {
    log: Log,
    /// Of the leadership under which it was asked for.
    epoch: LeaderEpoch,
}

impl Cut {
    /// Afterwards all of the log is durable.
    async fn begin(log: &Log, epoch: LeaderEpoch) -> Result<Cut, StorageError> {
        log.not_being_cut().await;
        log.check_serves(epoch)?;
        log.cell.core.borrow_mut().cutting = Some(Cutting::Begun);
        let cut = Cut { log: log.clone(), epoch };
        log.flushed_above(Offset(log.end_offset().0 - 1)).await?;
        // A start must find the segment that the cut names.
        if log.cell.core.borrow().swaps() > 0 {
            record_changes(&log.store).await?;
        }
        Ok(cut)
    }

    /// Stages the entry, and lets `change` do it in memory when it is durable, also if nobody waits for that any more. It answers how
    /// many bytes writeback need not go through.
    async fn make(
        self,
        entry: Entry,
        change: impl FnOnce(&mut LogCore) -> u64 + 'static,
    ) -> Result<(), StorageError> {
        let (inner, cell) = (Rc::clone(&self.log.store), Rc::clone(&self.log.cell));
        room_for_note(&self.log).await?;
        self.log.check_serves(self.epoch)?;
        let sequence = inner.commit.note(&cell, &entry, &[]);
        let behind = inner.commit.lsn();
        assert!(behind.sequence == sequence && behind.entry > 0);
        cell.core.borrow_mut().cutting = Some(Cutting::Staged(Lsn { sequence, entry: behind.entry - 1 }));
        inner.list(&cell);
        let made = async move {
            inner.commit.durable(sequence).await?;
            // One that has gone offline meanwhile is cut: its next start will be too.
            if cell.core.borrow().health == Health::Gone {
                return Err(StorageError::Gone);
            }
            let handled = change(&mut cell.core.borrow_mut());
            drop(self);
            inner.commit.handled(handled);
            inner.ended.add();
            inner.add_segment();
            inner.list(&cell);
            inner.note_doomed(&cell);
            inner.commit.notify([&cell]);
            Ok(())
        };
        reactor::spawn(Priority::Latency, "cut", made).await
    }
}

impl Drop for Cut {
    fn drop(&mut self) {
        let before = self.log.cell.core.borrow_mut().cutting.take();
        assert!(before.is_some());
        self.log.store.cut_ended.notify_all();
    }
}

/// The batch at which a log is cut.
struct Found {
    at: Place,
    offset: Offset,
    /// The indexes of its segment, unless that is the active one, which keeps its own.
    from_files: Option<(OffsetIndex, TimeIndex)>,
}

/// The batch that holds an offset of the log.
async fn find(log: &Log, offset: Offset) -> Result<Found, StorageError> {
    let (segment_id, end, floor, mut from_files) = {
        let core = log.cell.core.borrow();
        let segment = &core.segments[core.segment_index(offset)];
        let open = segment.indexes.as_ref();
        // One that has ended may be finished before it is cut.
        let copies = open
            .filter(|_| segment.id != core.active().id)
            .map(|open| (open.offsets.clone(), open.times.clone()));
        let relative = offset.relative_to(segment.id.base).unwrap_or(0);
        (segment.id, segment.bytes, open.map(|open| open.offsets.floor(relative).0), copies)
    };
    let mut position = if let Some(floor) = floor {
        floor
    } else {
        let cold = cold_indexes::indexes(log, segment_id).await?;
        from_files = Some((cold.offsets.clone(), cold.times.clone()));
        cold.offsets.floor(offset.relative_to(segment_id.base).unwrap_or(0)).0
    };
    let mut reader = SegmentReader::new(log, segment_id, end);
    let mut expected = (position == 0).then_some(segment_id.base.0);
    while position < end {
        let header = reader.following(position, expected).await?;
        if header.last_offset() >= offset.0 {
            // What is believed here is believed by every start.
            reader.checked(position, expected).await?;
            let is_first = header.base_offset == segment_id.base.0;
            if !(segment_id.base.0..=offset.0).contains(&header.base_offset) || is_first != (position == 0) {
                break;
            }
            return Ok(Found {
                at: Place { segment: segment_id, position },
                offset: Offset(header.base_offset),
                from_files,
            });
        }
        (position, expected) = (position + header.size as u64, Some(header.next_offset()));
        reactor::give_way().await;
    }
    Err(reader.damaged(position, &format!("offset {offset} is not where it should be")))
}
