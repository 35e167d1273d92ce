//! Stages appends, splitting those that exceed one commit into fragments.
//!
//! Everything staged delays whatever is staged after it. A heavy append above
//! [`HEAVY_BACKLOG_BYTES`] is therefore treated as *large*: the committer
//! task stages it one fragment at a time, whenever the backlog is small, and other appends are interleaved.
//! There is at most one large append at a time. Its offsets, ring space and dirty budget are claimed up
//! front.
//!
//! Recovery relies on two rules: no other entry of the same log appears between two fragments of an append,
//! and no checkpoint record of that log is captured between them. Before either happens,
//! [`CommitLog::flush_large_append`] stages all remaining fragments at once. Callers that can wait should
//! call [`CommitLog::wait_large_append`] first, which avoids delaying other appends.

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use wire::kafka::record_batch::{BatchHeader, HEADER_LEN, set_base_offset, set_leader_epoch};

use super::admission::FRAGMENT_OVERHEAD_BYTES;
use super::format::{Entry, EntryKind};
use super::{CommitLimits, CommitLog, Inner, StagedChunk, StagedEntry, State};
use crate::error::StorageError;
use crate::limits::{BLOCK, HEAVY_BACKLOG_BYTES, LIGHT_RESERVE_DIVISOR, OVERSIZE_HEADROOM_DIVISOR};
use crate::log_state::tail::{Edges, LogPosition};
use crate::log_state::{AppendSlot, LogCell};
use crate::types::Weight;
use crate::types::{LeaderEpoch, Position};

/// Identifies the commit that makes an append durable.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CommitTarget {
    /// The commit with this sequence.
    Commit(u64),
    /// The commit that will hold the last fragment of the large append with this number.
    Large(u64),
}

/// A batch to be copied into the commit log.
#[derive(Clone, Copy)]
pub(crate) struct BatchToStage<'a> {
    pub(crate) bytes: &'a Bytes,
    /// The header to store in place of the one in `bytes`.
    pub(crate) header: &'a BatchHeader,
    pub(crate) epoch: LeaderEpoch,
    pub(crate) weight: Weight,
    /// See [`Append::is_deferrable`](crate::Append::is_deferrable).
    pub(crate) is_deferrable: bool,
}

/// The data shared by all fragments of an append.
struct FragmentSource<'a> {
    cell: &'a Rc<LogCell>,
    slot: &'a AppendSlot,
    bytes: &'a [u8],
    epoch: LeaderEpoch,
    header: &'a BatchHeader,
}

/// A large append that is partly staged.
struct LargeAppend {
    number: u64,
    cell: Rc<LogCell>,
    slot: AppendSlot,
    bytes: Bytes,
    epoch: LeaderEpoch,
    header: BatchHeader,
    weight: Weight,
    /// The number of bytes staged so far.
    staged_bytes: usize,
}

/// The state of a commit log's large appends.
#[derive(Default)]
pub(super) struct LargeAppends {
    current: Option<LargeAppend>,
    /// The number of large appends started, including the current one.
    started: u64,
    /// The number of the latest fully staged large append, and the sequence of the commit with its last
    /// fragment.
    last_staged: (u64, u64),
}

impl CommitLimits {
    /// Returns whether an append of this size and weight is staged incrementally.
    pub(super) fn is_large(&self, bytes: usize, weight: Weight) -> bool {
        weight != Weight::Light && bytes > self.fragment_bytes_max() && bytes > HEAVY_BACKLOG_BYTES.count()
    }

    /// Returns an upper bound on the ring space needed for `bytes` of an append.
    pub(super) fn ring_bytes(&self, bytes: usize) -> usize {
        let fragments = 1 + bytes.div_ceil(self.fragment_bytes_max());
        bytes + fragments * (BLOCK as usize + FRAGMENT_OVERHEAD_BYTES)
    }

    /// Returns an upper bound on the space wasted at the ends of the ring files that an append spans.
    pub(super) fn wasted_bytes(&self, bytes: usize) -> u64 {
        bytes as u64 / self.file_bytes_max * self.commit_bytes_max as u64
    }
}

impl CommitLog {
    /// Stages a batch at its assigned slot. For a large append, this only starts the staging.
    pub(crate) fn append(
        &self,
        cell: &Rc<LogCell>,
        slot: &AppendSlot,
        batch: BatchToStage<'_>,
    ) -> CommitTarget {
        let inner = &self.inner;
        let BatchToStage { bytes, header, epoch, weight, is_deferrable } = batch;
        assert!(slot.next_offset.0 - slot.base_offset.0 == i64::from(header.last_offset_delta) + 1);
        self.flush_large_append(cell);
        let target = if inner.limits.is_large(bytes.len(), weight) {
            // Admission normally ensures that no other large append is in progress.
            while inner.stage_fragment() {}
            let large = &mut inner.state.borrow_mut().large;
            assert!(large.current.is_none());
            large.started += 1;
            let (number, cell, bytes) = (large.started, Rc::clone(cell), bytes.clone());
            large.current = Some(LargeAppend {
                number,
                cell,
                slot: *slot,
                bytes,
                epoch,
                header: *header,
                weight,
                staged_bytes: 0,
            });
            CommitTarget::Large(number)
        } else {
            let state = &mut *inner.state.borrow_mut();
            let source = FragmentSource { cell, slot, bytes, epoch, header };
            let (sequence, may_defer) = (state.next_sequence, state.is_deferred || state.buffer.is_empty());
            let mut at = 0;
            while at < bytes.len() {
                at += inner.put_fragment(state, &source, at);
            }
            state.weight = state.weight.min(weight);
            if !is_deferrable {
                state.pacing.record_append();
            }
            // A follower cannot get a fragmented batch until its last commit is sealed.
            state.is_deferred = is_deferrable && may_defer && state.next_sequence == sequence;
            CommitTarget::Commit(state.next_sequence)
        };
        inner.charge_dirty(bytes.len() as u64);
        inner.wake.notify_one();
        target
    }

    /// Stages all remaining fragments of this log's large append, if any. Must be called before staging
    /// another entry of the log or capturing its checkpoint record.
    pub(crate) fn flush_large_append(&self, cell: &LogCell) {
        while self.is_staging_large(cell) && self.inner.stage_fragment() {}
    }

    /// Returns whether this log has a large append with unstaged fragments.
    pub(crate) fn is_staging_large(&self, cell: &LogCell) -> bool {
        self.inner.state.borrow().large.current.as_ref().is_some_and(|large| large.cell.id == cell.id)
    }

    /// Waits until this log has no unstaged fragments. No other large append starts before the waiters have
    /// run.
    pub(crate) async fn wait_large_append(&self, cell: &LogCell) {
        drop(self.wait_large_append_guarded(cell).await);
    }

    /// Like [`Self::wait_large_append`], but if it had to wait, returns a guard that keeps other large
    /// appends from starting.
    pub(super) async fn wait_large_append_guarded(&self, cell: &LogCell) -> Option<LargeAppendGuard<'_>> {
        if !self.is_staging_large(cell) {
            return None;
        }
        let guard = LargeAppendGuard::new(&self.inner);
        while self.is_staging_large(cell) {
            self.inner.large_staged.notified().await;
        }
        Some(guard)
    }

    /// Returns whether any log has a large append in progress.
    pub(crate) fn has_large(&self) -> bool {
        self.inner.state.borrow().has_large()
    }

    /// Waits until an append is fully staged, and returns the sequence of a commit that covers its last
    /// fragment.
    ///
    /// # Errors
    /// Fails if the commit log is poisoned or has stopped.
    pub(crate) async fn wait_staged(&self, target: CommitTarget) -> Result<u64, StorageError> {
        let number = match target {
            CommitTarget::Commit(sequence) => return Ok(sequence),
            CommitTarget::Large(number) => number,
        };
        loop {
            {
                let state = self.inner.state.borrow();
                // Large appends complete in order, so a later one implies this one.
                let (newest, sequence) = state.large.last_staged;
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

    /// Waits until everything accepted so far, for all logs, is on disk.
    pub(crate) async fn wait_all_durable(&self) -> Result<(), StorageError> {
        let started = self.inner.state.borrow().large.started;
        if started > 0 {
            self.wait_staged(CommitTarget::Large(started)).await?;
        }
        self.wait_durable(self.staged_sequence()).await
    }
}

impl Inner {
    /// Abandons the current large append, because the commit log is poisoned or has stopped.
    pub(super) fn abandon_large_append(&self) {
        self.state.borrow_mut().large.current = None;
        self.large_staged.notify_all();
    }

    /// Stages the next fragment of the large append if the backlog is small. Returns whether it did.
    pub(super) fn maybe_stage_fragment(&self) -> bool {
        let staged = self.backlog_bytes(&self.state.borrow());
        (staged == 0 || staged < self.backlog_bytes_max(self.limits.commit_bytes_max))
            && self.stage_fragment()
    }

    /// Stages the next fragment of the large append. Returns `false` if there is no large append.
    fn stage_fragment(&self) -> bool {
        let state = &mut *self.state.borrow_mut();
        let Some(mut large) = state.large.current.take() else { return false };
        let LargeAppend { cell, slot, bytes, epoch, header, .. } = &large;
        let source = FragmentSource { cell, slot, bytes, epoch: *epoch, header };
        large.staged_bytes += self.put_fragment(state, &source, large.staged_bytes);
        if large.staged_bytes < large.bytes.len() {
            state.large.current = Some(large);
        } else {
            state.weight = state.weight.min(large.weight);
            assert!(large.staged_bytes == large.bytes.len() && state.large.last_staged.0 < large.number);
            state.large.last_staged = (large.number, state.next_sequence);
            self.large_staged.notify_all();
            self.admit_next();
        }
        true
    }

    /// Writes the fragment that starts at byte `at` of the batch into the open commit. Returns its length.
    fn put_fragment(&self, state: &mut State, source: &FragmentSource<'_>, at: usize) -> usize {
        let FragmentSource { cell, slot, bytes, epoch, header } = *source;
        let length = (bytes.len() - at).min(self.limits.fragment_bytes_max());
        let entry = Entry {
            kind: EntryKind::Append,
            log: cell.id,
            segment: slot.at.segment,
            position: Position(slot.at.position + at as u64),
            offset: slot.base_offset,
            batch_bytes: bytes.len() as u32,
            fragment_start: at as u32,
            epoch,
            length: length as u32,
        };
        let range = self.put_entry(state, &entry, &bytes[at..at + length]);
        if at == 0 {
            // The first fragment always contains the whole batch header, because a fragmented append starts
            // in an empty commit.
            let copy = &mut state.buffer[range.clone()];
            // Overwrite the header even if the CRCs match: a client can forge a timestamp that has the same
            // CRC as the correct one.
            copy[..HEADER_LEN].copy_from_slice(&header.to_bytes());
            set_base_offset(copy, slot.base_offset.0);
            set_leader_epoch(copy, epoch.0);
        }
        let edges = match (at == 0, entry.is_last_fragment()) {
            (true, true) => Edges::Whole,
            (true, false) => Edges::First,
            (false, false) => Edges::Middle,
            (false, true) => Edges::Last,
        };
        if edges == Edges::Whole {
            let State { buffer, body_crc, .. } = state;
            body_crc.add_batch(buffer, range.clone(), header);
        }
        let start = LogPosition { segment: slot.at.segment, position: entry.position.0 };
        let end = LogPosition { position: start.position + length as u64, ..start };
        self.add_bypass_candidate(state.next_sequence, cell, end, length);
        let (base_offset, next_offset) = (slot.base_offset, slot.next_offset);
        let chunk = StagedChunk { at: start, range, base_offset, next_offset, edges };
        let flushes_to = entry.is_last_fragment().then_some((next_offset, end));
        state.entries.push(StagedEntry { cell: Rc::clone(cell), chunk: Some(chunk), flushes_to });
        length
    }

    /// Charges `bytes` to the dirty budget. If a single append exceeds the budget, the limit for light
    /// appends is raised so that they can proceed.
    fn charge_dirty(&self, bytes: u64) {
        let (before, budget) = (self.dirty.get(), self.limits.dirty_bytes);
        let light_reserve = budget / LIGHT_RESERVE_DIVISOR;
        let headroom = budget / OVERSIZE_HEADROOM_DIVISOR;
        self.dirty.set(before + bytes);
        // Only an oversized append can take the dirty bytes this high from such a low level.
        if before <= budget / 4 && before + bytes > budget - light_reserve {
            self.raised_dirty_limit.set(before + bytes + headroom);
        } else if before + bytes > budget {
            // The append was admitted above the budget to prevent starvation.
            self.raised_dirty_limit.set(self.raised_dirty_limit.get().max(before + bytes));
        }
    }
}

impl State {
    /// Returns the ring space that accepted but unsubmitted data will need.
    pub(super) fn claimed_bytes(&self, limits: &CommitLimits) -> usize {
        let rest = self.unstaged_bytes();
        let rest = if rest > 0 { limits.ring_bytes(rest) + limits.wasted_bytes(rest) as usize } else { 0 };
        self.staged_bytes() + rest
    }

    /// Returns the bytes of the current large append that are not in a commit yet.
    pub(super) fn unstaged_bytes(&self) -> usize {
        self.large.current.as_ref().map_or(0, |large| large.bytes.len() - large.staged_bytes)
    }

    /// Returns whether a large append is in progress.
    pub(super) fn has_large(&self) -> bool {
        self.large.current.is_some()
    }
}

/// Keeps new large appends from starting while a task waits for the current one, and until that task has run.
pub(super) struct LargeAppendGuard<'a> {
    inner: &'a Inner,
}

impl<'a> LargeAppendGuard<'a> {
    fn new(inner: &'a Inner) -> Self {
        inner.large_waiters.set(inner.large_waiters.get() + 1);
        Self { inner }
    }
}

impl Drop for LargeAppendGuard<'_> {
    fn drop(&mut self) {
        self.inner.large_waiters.set(self.inner.large_waiters.get() - 1);
        self.inner.admit_next();
    }
}
