//! Appends cut into pieces: what is longer than a commit.
//!
//! Whatever is staged is waited for by all that is staged later. So a heavy append of more than
//! [`HEAVY_AHEAD_BYTES`](crate::limits::HEAVY_AHEAD_BYTES) is *large*: the committing task stages one piece of it at a time, when little
//! else waits, and what others append comes between. There is one at a time; its place in its log, its room in the ring and its bytes in
//! memory are its own from the beginning.
//!
//! **What recovery relies on**: between two pieces of an append there is no other entry of its log, and no checkpoint has a record of the
//! log that was made between them. So before either the rest is staged, all at once ([`CommitLog::complete`]); and whoever can wait does
//! so before that ([`CommitLog::whole`]), for then nobody else has to.

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use wire::kafka::record_batch::{BatchHeader, HEADER_LEN, set_base_offset, set_leader_epoch};

use super::admission::AROUND_PIECE;
use super::format::{Entry, EntryKind};
use super::{CommitLimits, CommitLog, Inner, Placed, PlacedChunk, State};
use crate::error::StorageError;
use crate::limits::{BESIDE_LARGE_ONE_IN, BLOCK, HEAVY_AHEAD_BYTES, KEPT_FOR_LIGHT_ONE_IN};
use crate::log_state::tail::{Edges, Place};
use crate::log_state::{LogCell, Slot};
use crate::shares::Weight;
use crate::types::{LeaderEpoch, Position};

/// What an append is durable with.
#[derive(Clone, Copy, Debug)]
pub(crate) enum DurableWith {
    /// The commit of this sequence.
    Commit(u64),
    /// The commit with the end of the large append of this number.
    Large(u64),
}

/// A batch for a slot.
#[derive(Clone, Copy)]
pub(crate) struct Incoming<'a> {
    pub(crate) bytes: &'a Bytes,
    /// It takes the place of the one in them.
    pub(crate) header: &'a BatchHeader,
    pub(crate) epoch: LeaderEpoch,
    pub(crate) weight: Weight,
}

/// What of an append its pieces have in common.
struct Whole<'a> {
    cell: &'a Rc<LogCell>,
    slot: &'a Slot,
    bytes: &'a [u8],
    epoch: LeaderEpoch,
    header: &'a BatchHeader,
}

/// A large append that is being staged.
struct Large {
    number: u64,
    cell: Rc<LogCell>,
    slot: Slot,
    bytes: Bytes,
    epoch: LeaderEpoch,
    header: BatchHeader,
    weight: Weight,
    /// Bytes of it that are staged.
    at: usize,
}

/// The large appends of a commit log.
#[derive(Default)]
pub(super) struct LargeAppends {
    current: Option<Large>,
    /// How many there have been, the current one included.
    begun: u64,
    /// The newest that is staged as a whole, and the sequence of the commit with its end.
    staged: (u64, u64),
}

impl CommitLimits {
    /// Whether an append of so many bytes is staged piece by piece.
    pub(super) fn is_large(&self, bytes: usize, weight: Weight) -> bool {
        weight != Weight::Light && bytes > self.piece_bytes_max() && bytes > HEAVY_AHEAD_BYTES.count()
    }

    /// Bytes that an append, or its rest, takes in the ring.
    pub(super) fn ring_bytes(&self, bytes: usize) -> usize {
        let pieces = 1 + bytes.div_ceil(self.piece_bytes_max());
        bytes + pieces * (BLOCK as usize + AROUND_PIECE)
    }

    /// What is left over at the ends of the files that it goes through, at most.
    pub(super) fn left_over_bytes(&self, bytes: usize) -> u64 {
        bytes as u64 / self.file_bytes_max * self.commit_bytes_max as u64
    }
}

impl CommitLog {
    /// Stages a batch at its slot, or begins to.
    pub(crate) fn append(&self, cell: &Rc<LogCell>, slot: &Slot, batch: Incoming<'_>) -> DurableWith {
        let inner = &self.inner;
        let Incoming { bytes, header, epoch, weight } = batch;
        assert!(slot.next_offset.0 - slot.base_offset.0 == i64::from(header.last_offset_delta) + 1);
        self.complete(cell);
        let with = if inner.limits.is_large(bytes.len(), weight) {
            // There is no other when it is let in.
            while inner.stage_piece() {}
            let large = &mut inner.state.borrow_mut().large;
            assert!(large.current.is_none());
            large.begun += 1;
            let (number, cell, bytes) = (large.begun, Rc::clone(cell), bytes.clone());
            large.current =
                Some(Large { number, cell, slot: *slot, bytes, epoch, header: *header, weight, at: 0 });
            DurableWith::Large(number)
        } else {
            let state = &mut *inner.state.borrow_mut();
            let whole = Whole { cell, slot, bytes, epoch, header };
            let mut at = 0;
            while at < bytes.len() {
                at += inner.put_piece(state, &whole, at);
            }
            state.weight = state.weight.min(weight);
            DurableWith::Commit(state.next)
        };
        inner.count_dirty(bytes.len() as u64);
        inner.wake.notify_one();
        with
    }

    /// Stages what is still to come of a large append of this log. Before any other entry of the log, and before a record of it is made.
    pub(crate) fn complete(&self, cell: &LogCell) {
        while self.is_staging(cell) && self.inner.stage_piece() {}
    }

    /// Whether pieces of an append of this log are still to come.
    pub(crate) fn is_staging(&self, cell: &LogCell) -> bool {
        self.inner.state.borrow().large.current.as_ref().is_some_and(|large| large.cell.id == cell.id)
    }

    /// Waits until there are none. No other large append begins before those who wait have had their turn.
    pub(crate) async fn whole(&self, cell: &LogCell) {
        drop(self.want_whole(cell).await);
    }

    /// The same; none begins before what this returns is dropped.
    pub(super) async fn want_whole(&self, cell: &LogCell) -> Option<Wanted<'_>> {
        if !self.is_staging(cell) {
            return None;
        }
        let wanted = Wanted::new(&self.inner);
        while self.is_staging(cell) {
            self.inner.large_staged.notified().await;
        }
        Some(wanted)
    }

    /// Whether a large append of any log is being staged.
    pub(crate) fn has_large(&self) -> bool {
        self.inner.state.borrow().has_large()
    }

    /// Waits until the bytes of an append have been copied; answers the sequence of the commit with their end.
    ///
    /// # Errors
    /// The log takes nothing any more.
    pub(crate) async fn staged_with(&self, with: DurableWith) -> Result<u64, StorageError> {
        let number = match with {
            DurableWith::Commit(sequence) => return Ok(sequence),
            DurableWith::Large(number) => number,
        };
        loop {
            {
                let state = self.inner.state.borrow();
                // With a later one it is staged too.
                let (newest, sequence) = state.large.staged;
                if number <= newest {
                    return Ok(sequence);
                }
                if let Some(cause) = &state.poisoned {
                    return Err(StorageError::Poisoned(Arc::clone(cause)));
                }
                if state.large.current.is_none() {
                    return Err(StorageError::Gone);
                }
            }
            self.inner.large_staged.notified().await;
        }
    }

    /// Waits until everything that was taken before is on disk, of all logs.
    pub(crate) async fn all_durable(&self) -> Result<(), StorageError> {
        let begun = self.inner.state.borrow().large.begun;
        if begun > 0 {
            self.staged_with(DurableWith::Large(begun)).await?;
        }
        self.durable(self.staged()).await
    }
}

impl Inner {
    /// The log takes nothing any more.
    pub(super) fn give_up_large(&self) {
        self.state.borrow_mut().large.current = None;
        self.large_staged.notify_all();
    }

    /// Stages the next piece of a large append when little else waits; says whether it did.
    pub(super) fn stage_next_piece(&self) -> bool {
        let staged = self.state.borrow().staged_bytes();
        (staged == 0 || staged < HEAVY_AHEAD_BYTES.count()) && self.stage_piece()
    }

    /// Stages the next piece of the large append, if there is one.
    fn stage_piece(&self) -> bool {
        let state = &mut *self.state.borrow_mut();
        let Some(mut large) = state.large.current.take() else { return false };
        let Large { cell, slot, bytes, epoch, header, .. } = &large;
        let whole = Whole { cell, slot, bytes, epoch: *epoch, header };
        large.at += self.put_piece(state, &whole, large.at);
        if large.at < large.bytes.len() {
            state.large.current = Some(large);
        } else {
            state.weight = state.weight.min(large.weight);
            assert!(large.at == large.bytes.len() && state.large.staged.0 < large.number);
            state.large.staged = (large.number, state.next);
            self.large_staged.notify_all();
            self.admit_next();
        }
        true
    }

    /// Puts the piece that begins at `at` of an append into a commit; answers its length.
    fn put_piece(&self, state: &mut State, whole: &Whole<'_>, at: usize) -> usize {
        let Whole { cell, slot, bytes, epoch, header } = *whole;
        let length = (bytes.len() - at).min(self.limits.piece_bytes_max());
        let entry = Entry {
            kind: EntryKind::Append,
            log: cell.id,
            segment: slot.at.segment,
            position: Position(slot.at.position + at as u64),
            offset: slot.base_offset,
            total: bytes.len() as u32,
            fragment_at: at as u32,
            epoch,
            length: length as u32,
        };
        let range = self.put(state, &entry, &bytes[at..at + length]);
        if at == 0 {
            // The first piece is never smaller than the header: a cut append begins in an empty commit.
            let copy = &mut state.buffer[range.clone()];
            // Whatever its checksum says: a client can give a false time that of the true one.
            copy[..HEADER_LEN].copy_from_slice(&header.to_bytes());
            set_base_offset(copy, slot.base_offset.0);
            set_leader_epoch(copy, epoch.0);
        }
        let edges = match (at == 0, entry.completes()) {
            (true, true) => Edges::Whole,
            (true, false) => Edges::First,
            (false, false) => Edges::Middle,
            (false, true) => Edges::Last,
        };
        if edges == Edges::Whole {
            let State { buffer, body_crc, .. } = state;
            body_crc.take_batch(buffer, range.clone(), header);
        }
        let place = Place { segment: slot.at.segment, position: entry.position.0 };
        let end = Place { position: place.position + length as u64, ..place };
        let (base_offset, next_offset) = (slot.base_offset, slot.next_offset);
        let chunk = PlacedChunk { at: place, range, base_offset, next_offset, edges };
        let flushes = entry.completes().then_some((next_offset, end));
        state.placed.push(Placed { cell: Rc::clone(cell), chunk: Some(chunk), flushes });
        length
    }

    /// So many bytes more are to be written back. One append may be more than what may wait for that: light ones have their part beside it.
    fn count_dirty(&self, bytes: u64) {
        let (before, budget) = (self.dirty.get(), self.limits.dirty_bytes);
        let kept = budget / KEPT_FOR_LIGHT_ONE_IN;
        let beside = budget / BESIDE_LARGE_ONE_IN;
        self.dirty.set(before + bytes);
        // Only one that is let in for its size comes so far from there.
        if before <= budget / 4 && before + bytes > budget - kept {
            self.dirty_beside_large.set(before + bytes + beside);
        } else if before + bytes > budget {
            // It was its turn.
            self.dirty_beside_large.set(self.dirty_beside_large.get().max(before + bytes));
        }
    }
}

impl State {
    /// Bytes that have no place in the ring yet and are to get one.
    pub(super) fn claimed_bytes(&self, limits: &CommitLimits) -> usize {
        let rest = self.large.current.as_ref().map_or(0, |large| large.bytes.len() - large.at);
        let rest = if rest > 0 { limits.ring_bytes(rest) + limits.left_over_bytes(rest) as usize } else { 0 };
        self.staged_bytes() + rest
    }

    /// Whether a large append is being staged.
    pub(super) fn has_large(&self) -> bool {
        self.large.current.is_some()
    }
}

/// Somebody waits for the rest of a large append, or has, and wants his turn before another.
pub(super) struct Wanted<'a> {
    inner: &'a Inner,
}

impl<'a> Wanted<'a> {
    fn new(inner: &'a Inner) -> Self {
        inner.wanted_whole.set(inner.wanted_whole.get() + 1);
        Self { inner }
    }
}

impl Drop for Wanted<'_> {
    fn drop(&mut self) {
        self.inner.wanted_whole.set(self.inner.wanted_whole.get() - 1);
        self.inner.admit_next();
    }
}
