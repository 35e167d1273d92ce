//! Who may stage now: room in the ring, and bytes that writeback has not handled within their budget.
//!
//! **Heavy appends keep out of the way of light ones.** Commits become durable in their order, so whatever is staged is waited for
//! by all that is staged later. Heavy appends are therefore staged only when no more than two commits wait with them, and wait in
//! a queue of their own until then; light ones wait for nothing but room, of which the heavy leave them some.
//!
//! **Neither queue starves the other.** Each may keep the bytes that wait for writeback so high that the first of the other never fits.
//! So when as many bytes have passed him as he brings, he is let in above the budget, and light ones go on at half the pace of writeback
//! until that is made good.
//!
//! **Who must not wait when he stages waits before.** Appends that stand in one line for many clients would all wait with a heavy one. So
//! its room is waited for among the heavy before it is made, and kept for it ([`Promise`]).
//!
//! In each queue clients take turns, by the bytes that they append ([`FairLine`](crate::fair_line::FairLine)): the connections of one
//! that brings more than the disk takes wait for one another. Whoever is next is waited for, however large his append is. A part of the
//! ring is kept back for carried blocks, because without them nothing would ever be freed.

use std::rc::Rc;
use std::sync::Arc;

use reactor::sync::Notify;

use super::format::{ENTRY_BYTES, HEADER_BYTES};
use super::{CommitLimits, CommitLog, Inner};
use crate::error::{StageError, StorageError};
use crate::fair_line::{Keeps, Place};
use crate::limits::{
    BATCH_BYTES_MAX, BESIDE_LARGE_ONE_IN, BLOCK, COMMIT_EAGER_BYTES, HEAVY_AHEAD_BYTES,
    KEPT_FOR_LIGHT_ONE_IN, RING_RESERVE_ONE_IN, SECTOR,
};
use crate::log_state::LogCell;
use crate::options::Purpose;
use crate::shares::Origin;
use crate::shares::Weight;

/// Bytes that a piece of an append takes in a commit of its own, beside its own and the last block's.
pub(super) const AROUND_PIECE: usize = HEADER_BYTES + ENTRY_BYTES + SECTOR;

impl Weight {
    const ALL: [Weight; 3] = [Weight::Light, Weight::Heavy, Weight::Promised];
}

/// Room for an append that is yet to be made, which heavy ones leave until this is dropped. With [`Weight::Promised`] that append waits
/// for none of them, and not for writeback.
#[must_use = "the room is kept only while this is"]
pub struct Promise {
    inner: Rc<Inner>,
    bytes: u64,
}

impl Drop for Promise {
    fn drop(&mut self) {
        self.inner.promised.set(self.inner.promised.get() - self.bytes);
        self.inner.admit_next();
    }
}

/// The room in the ring that heavy appends had when this was made, of which they get a part at a time until it is dropped.
#[must_use = "the room is rationed only while this is"]
pub(crate) struct Ration {
    inner: Rc<Inner>,
    bytes: u64,
}

impl Ration {
    /// They may have taken so many of its parts by now.
    pub(crate) fn give(&self, given: u64, parts: u64) {
        assert!(given <= parts);
        self.inner.withheld.set(self.bytes - self.bytes / parts * given);
        self.inner.admit_next();
    }
}

impl Drop for Ration {
    fn drop(&mut self) {
        self.inner.withheld.set(0);
        self.inner.admit_next();
    }
}

/// What an append has to wait for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Lack {
    #[default]
    Nothing,
    /// Until less is staged before it.
    Turn,
    /// Until writeback has handled more.
    Writeback,
    /// So many free bytes of the ring.
    Ring(u64),
}

impl CommitLimits {
    /// Largest append.
    pub(crate) fn append_max(&self) -> usize {
        let (total, commit) = (self.ring_bytes_max, self.commit_bytes_max as u64);
        let around = BLOCK + AROUND_PIECE as u64;
        // Beside it there are the reserve, the file being filled, which is not freed before it is full, and an open commit.
        let room = total - total / RING_RESERVE_ONE_IN;
        let room = room.saturating_sub(self.file_bytes_max + commit + 2 * around);
        let whole = room / (commit + around) * self.piece_bytes_max() as u64;
        whole.min(total / 5 * 2).min(BATCH_BYTES_MAX as u64) as usize
    }
}

impl CommitLog {
    /// Whether an append of `bytes` to a log may be staged now: there is room, and nobody waits for it who came earlier.
    pub(crate) fn enter(
        &self,
        cell: &LogCell,
        bytes: usize,
        purpose: Purpose,
        (origin, weight): (Origin, Weight),
    ) -> Result<(), StageError> {
        let granted = self.inner.granted.replace(false);
        let is_behind = !granted && !self.inner.queues[weight as usize].borrow().is_empty();
        if is_behind || self.is_staging(cell) {
            return Err(StageError::Full);
        }
        self.check(bytes, purpose, weight)?;
        self.inner.has_passed(bytes, weight);
        self.inner.note_taken(origin, bytes, weight);
        Ok(())
    }

    /// Waits as a heavy append of `bytes` does, and keeps the room for it.
    pub(crate) async fn promise(
        &self,
        bytes: usize,
        purpose: Purpose,
        origin: Origin,
    ) -> Result<Promise, StageError> {
        self.admit(bytes, purpose, (origin, Weight::Heavy), None).await?;
        self.inner.granted.set(false);
        self.inner.has_passed(bytes, Weight::Heavy);
        self.inner.promised.set(self.inner.promised.get() + bytes as u64);
        Ok(Promise { inner: Rc::clone(&self.inner), bytes: bytes as u64 })
    }

    /// For a time in which nothing of the ring is freed. Holds the store's maintenance turn: there is one at a time.
    pub(crate) fn ration(&self) -> Ration {
        assert_eq!(self.inner.withheld.get(), 0);
        let total = self.inner.state.borrow().ring.total();
        let kept = total / RING_RESERVE_ONE_IN + total / KEPT_FOR_LIGHT_ONE_IN;
        let bytes = self.unclaimed().saturating_sub(kept + self.inner.limits.commit_bytes_max as u64);
        Ration { inner: Rc::clone(&self.inner), bytes }
    }

    /// Whether an append of `bytes` can be staged now; why not, if not.
    fn check(&self, bytes: usize, purpose: Purpose, weight: Weight) -> Result<(), StageError> {
        let lack = self.lack(bytes, purpose, weight)?;
        self.inner.lacks[weight as usize].set(lack);
        if lack == Lack::Nothing { Ok(()) } else { Err(StageError::Full) }
    }

    fn lack(&self, bytes: usize, purpose: Purpose, weight: Weight) -> Result<Lack, StageError> {
        let inner = &self.inner;
        let max = self.append_max();
        if bytes > max {
            return Err(StageError::TooLarge { max });
        }
        let state = inner.state.borrow();
        if state.poisoned.is_some() {
            return Err(StageError::Poisoned);
        }
        if inner.refusing.get() {
            return Err(StageError::Gone);
        }
        if inner.no_space.get() && !(purpose == Purpose::Coordination && inner.reserve_left.get()) {
            return Err(StageError::NoSpace);
        }
        if inner.held.get() {
            return Ok(Lack::Ring(u64::MAX));
        }
        let claimed = state.claimed_bytes(&inner.limits);
        let needed = inner.limits.ring_bytes(bytes) + claimed + inner.limits.commit_bytes_max;
        let (total, budget) = (state.ring.total(), inner.limits.dirty_bytes);
        let kept = |all: u64| if weight == Weight::Heavy { all / KEPT_FOR_LIGHT_ONE_IN } else { 0 };
        let needed = total / RING_RESERVE_ONE_IN + needed as u64;
        // What is larger than what is kept may need all there is: the ring but for the file being filled.
        let beside = kept(total) + inner.limits.left_over_bytes(bytes);
        let has_room = needed - claimed as u64 + beside + inner.limits.file_bytes_max <= total;
        let needed = if bytes as u64 <= kept(total) || has_room { needed + beside } else { needed };
        if state.ring.free() < needed {
            // A file that is begun again has its first block taken.
            let in_vain = inner.in_vain.get() || needed - claimed as u64 > total - BLOCK;
            let refused = inner.stuck.get() && in_vain;
            return if refused { Err(StageError::NoSpace) } else { Ok(Lack::Ring(needed)) };
        }
        let most = match weight {
            Weight::Light => budget.max(inner.dirty_beside_large.get()),
            Weight::Heavy => budget - kept(budget),
            Weight::Promised => u64::MAX,
        };
        let is_too_much = |dirty: u64| {
            let is_his_turn = inner.passed[weight as usize].get() >= bytes as u64 && dirty <= budget;
            // A batch near the budget or above it gets in when not much else is there.
            dirty + bytes as u64 > most && dirty > budget / 4 && !is_his_turn
        };
        if is_too_much(inner.dirty.get()) {
            return Ok(Lack::Writeback);
        }
        let (promised, withheld) =
            if weight == Weight::Heavy { (inner.promised.get(), inner.withheld.get()) } else { (0, 0) };
        if state.ring.free() < needed + promised + withheld || is_too_much(inner.dirty.get() + promised) {
            return Ok(Lack::Turn);
        }
        let is_passed =
            weight == Weight::Heavy && !inner.queues[Weight::Promised as usize].borrow().is_empty();
        if inner.limits.is_large(bytes, weight)
            && (state.has_large() || inner.wanted_whole.get() > 0 || is_passed)
        {
            return Ok(Lack::Turn);
        }
        let staged = state.staged_bytes();
        let ahead = staged >= COMMIT_EAGER_BYTES.count() && staged + bytes > HEAVY_AHEAD_BYTES.count();
        Ok(if weight == Weight::Heavy && ahead { Lack::Turn } else { Lack::Nothing })
    }

    /// Largest append that the fully grown ring takes, and readers of segments do.
    pub(crate) fn append_max(&self) -> usize {
        self.inner.limits.append_max()
    }

    /// Waits until an append of `bytes` can be staged, and it is the turn of its client among those of its weight. Stage in the same
    /// poll.
    pub(crate) async fn admit(
        &self,
        bytes: usize,
        purpose: Purpose,
        of: (Origin, Weight),
        log: Option<&LogCell>,
    ) -> Result<(), StageError> {
        loop {
            let wanted = match log {
                // Outside of the queue: nobody else has to wait for it. In that of heavy ones it may come behind a large one, which must
                // not wait for it.
                Some(log) if !self.inner.limits.is_large(bytes, of.1) => {
                    self.want_whole(log).await.filter(|_| of.1 == Weight::Light)
                }
                _ => None,
            };
            let decided = self.admit_in_turn(bytes, purpose, of, log).await;
            drop(wanted);
            if let Some(decided) = decided {
                return decided;
            }
        }
    }

    /// The same in the queue; `None` when a large append of the log has begun meanwhile.
    async fn admit_in_turn(
        &self,
        bytes: usize,
        purpose: Purpose,
        (origin, weight): (Origin, Weight),
        log: Option<&LogCell>,
    ) -> Option<Result<(), StageError>> {
        let queue = &self.inner.queues[weight as usize];
        if queue.borrow().is_empty() {
            match self.check(bytes, purpose, weight) {
                Err(StageError::Full) => {}
                decided => {
                    self.inner.granted.set(decided.is_ok());
                    return Some(decided);
                }
            }
        }
        // Who keeps others waiting already may bring thousands of batches, and must not stand behind all of his client with each.
        // Nor behind the large ones of others who do. Else those of one client go in the order in which they came.
        let (keeps, work) =
            if reactor::standing().is_awaited { (Keeps(1), bytes as u64) } else { (Keeps(0), 0) };
        // Whose turn it is keeps those behind him waiting until he has staged.
        let _awaited = reactor::awaited();
        let notify = Rc::new(Notify::new());
        let place = queue.borrow_mut().add_keeping(origin, work, keeps, Rc::clone(&notify));
        let _queued = Queued { inner: &self.inner, weight, place };
        let mut notified = false;
        loop {
            let first = queue.borrow().first().is_some_and(|first| Rc::ptr_eq(first, &notify));
            if first {
                match self.check(bytes, purpose, weight) {
                    Err(StageError::Full) => {
                        // Maintenance hears once of each that it makes room for.
                        if self.inner.lacks_room(weight) && !std::mem::replace(&mut notified, true) {
                            self.inner.pressure.notify_one();
                        }
                    }
                    Ok(()) if log.is_some_and(|log| self.is_staging(log)) => return None,
                    decided => {
                        self.inner.granted.set(decided.is_ok());
                        let mut queue = queue.borrow_mut();
                        if let Some((mut place, _)) = queue.take_next() {
                            queue.count_work(&mut place, bytes as u64);
                        }
                        return Some(decided);
                    }
                }
            }
            notify.notified().await;
        }
    }

    /// Whether another entry of the log's own, which needs no admission, leaves half of the reserve to carried blocks: without room for
    /// these nothing would ever be freed.
    ///
    /// # Errors
    /// The log takes nothing any more.
    pub(crate) fn has_room_for_note(&self) -> Result<bool, StorageError> {
        let state = self.inner.state.borrow();
        if let Some(cause) = &state.poisoned {
            return Err(StorageError::Poisoned(Arc::clone(cause)));
        }
        if self.inner.refusing.get() {
            return Err(StorageError::Gone);
        }
        let unclaimed = state.ring.free().saturating_sub(state.claimed_bytes(&self.inner.limits) as u64);
        Ok(!self.inner.held.get() && unclaimed > state.ring.total() / RING_RESERVE_ONE_IN / 2)
    }

    /// Appends wait for room, which maintenance makes.
    pub(crate) fn wants_room(&self) -> bool {
        Weight::ALL.into_iter().any(|weight| self.inner.lacks_room(weight))
    }

    /// An append waits for room in the ring, which only a checkpoint makes.
    pub(crate) fn wants_checkpoint(&self) -> bool {
        let free = self.inner.state.borrow().ring.free();
        let wants = |weight| match self.inner.lacks[weight as usize].get() {
            Lack::Ring(needed) => self.inner.lacks_room(weight) && free < needed,
            _ => false,
        };
        Weight::ALL.into_iter().any(wants)
    }

    /// Appends that wait to be admitted.
    pub(crate) fn waiting(&self) -> usize {
        self.inner.queues.iter().map(|queue| queue.borrow().len()).sum()
    }

    /// Writeback has gone through this many bytes.
    pub(crate) fn handled(&self, bytes: u64) {
        let (dirty, beside) = (&self.inner.dirty, &self.inner.dirty_beside_large);
        assert!(bytes <= dirty.get());
        dirty.set(dirty.get() - bytes);
        let most = dirty.get() + self.inner.limits.dirty_bytes / BESIDE_LARGE_ONE_IN;
        beside.set(beside.get().saturating_sub(bytes.div_ceil(2)).min(most));
        self.inner.admit_next();
    }

    /// So many bytes were written back without a sync.
    pub(crate) fn note_unsynced(&self, bytes: u64) {
        self.inner.unsynced.set(self.inner.unsynced.get() + bytes);
    }

    /// All that was written back is durable.
    pub(crate) fn set_synced(&self) {
        self.inner.unsynced.set(0);
        // Buffers that stayed for it are given up.
        self.inner.wake.notify_one();
    }

    /// Bytes that wait in memory for a sync.
    pub(crate) fn unsynced(&self) -> u64 {
        self.inner.unsynced.get()
    }

    /// Bytes that were recovered and are to be handled.
    pub(crate) fn recovered_dirty(&self, bytes: u64) {
        self.inner.dirty.set(self.inner.dirty.get() + bytes);
    }

    /// Appended bytes that writeback has not gone through.
    pub(crate) fn dirty(&self) -> u64 {
        self.inner.dirty.get()
    }
}

/// A place in the queue for admission, left when dropped.
struct Queued<'a> {
    inner: &'a Inner,
    weight: Weight,
    place: Place,
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        self.inner.queues[self.weight as usize].borrow_mut().remove(self.place);
        self.inner.admit_next();
    }
}

impl Inner {
    /// Lets the first in each queue look again.
    pub(super) fn admit_next(&self) {
        for queue in &self.queues {
            let first = queue.borrow().first().cloned();
            if let Some(first) = first {
                first.notify_one();
            }
        }
    }

    /// So many bytes have been let in, perhaps before the first of the other queue.
    fn has_passed(&self, bytes: usize, weight: Weight) {
        let other = match weight {
            Weight::Light => Weight::Heavy,
            Weight::Heavy => Weight::Light,
            // When they were promised.
            Weight::Promised => return,
        };
        self.passed[weight as usize].set(0);
        if self.lacks_room(other) {
            let passed = &self.passed[other as usize];
            passed.set(passed.get() + bytes as u64);
        }
    }

    /// Whether somebody of this weight waits, and for room.
    fn lacks_room(&self, weight: Weight) -> bool {
        let lack = self.lacks[weight as usize].get();
        !self.queues[weight as usize].borrow().is_empty() && matches!(lack, Lack::Writeback | Lack::Ring(_))
    }
}
