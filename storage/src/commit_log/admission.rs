//! Admission control for appends: an append is staged only if it fits in the ring and in the dirty budget.
//!
//! **Heavy appends must not delay light ones.** Commits become durable in order, so everything staged delays
//! whatever is staged after it. Heavy appends therefore wait in their own queue until the backlog is at most
//! two commits. Light appends wait only for capacity, part of which is reserved for them.
//!
//! **Neither queue starves the other.** One queue could keep the dirty bytes so high that the head of the
//! other never fits. Once the head of a queue has been overtaken by as many bytes as it wants to append, it
//! is admitted above the budget. Light appends then proceed at half the rate of writeback until the excess is
//! gone.
//!
//! **Capacity can be reserved in advance.** If appends of many clients share one queue upstream, a waiting
//! heavy append would block all of them. Such an append first waits in the heavy queue for an
//! [`AppendReservation`], and is built afterwards.
//!
//! Each queue is shared fairly between clients by appended bytes (see
//! [`FairQueue`](reactor::resource::FairQueue)), so a client that sends more than the disk can take only
//! delays its own connections. The head of a queue is never skipped, however large its append is. Part of the
//! ring is reserved for carried blocks, without which no ring file could be reclaimed.

use std::rc::Rc;
use std::sync::Arc;

use reactor::resource::ClientKey;
use reactor::resource::{HoldClass, QueueTicket};
use reactor::sync::Notify;

use super::format::{ENTRY_BYTES, HEADER_BYTES};
use super::{CommitLimits, CommitLog, Inner};
use crate::error::{StageError, StorageError};
use crate::limits::{
    BATCH_BYTES_MAX, BLOCK, COMMIT_EAGER_BYTES, LIGHT_RESERVE_DIVISOR, OVERSIZE_HEADROOM_DIVISOR,
    RING_FILES_MAX, RING_REJECTION_WINDOW, RING_RESERVE_DIVISOR, SECTOR,
};
use crate::log_state::LogCell;
use crate::options::Purpose;
use crate::types::Weight;

/// Overhead of an append fragment in a commit of its own, excluding the padding of the last block.
pub(super) const FRAGMENT_OVERHEAD_BYTES: usize = HEADER_BYTES + ENTRY_BYTES + SECTOR;

impl Weight {
    const ALL: [Weight; 3] = [Weight::Light, Weight::Heavy, Weight::Reserved];
}

/// Commit log capacity reserved for a future append. Heavy appends cannot use it until this is dropped.
///
/// An append with [`Weight::Reserved`] waits neither for heavy appends nor for writeback.
#[must_use = "dropping the reservation releases the capacity"]
pub struct AppendReservation {
    inner: Rc<Inner>,
    bytes: u64,
}

impl Drop for AppendReservation {
    fn drop(&mut self) {
        self.inner.reserved.set(self.inner.reserved.get() - self.bytes);
        self.inner.admit_next();
    }
}

/// Releases ring space to heavy appends in installments. It covers the space that was available to them at
/// its creation, and dropping it lifts the limit.
#[must_use = "dropping the throttle lifts the limit"]
pub(crate) struct RingThrottle {
    inner: Rc<Inner>,
    bytes: u64,
}

impl RingThrottle {
    /// Lets heavy appends use `released` out of `parts` equal parts of the space.
    pub(crate) fn release(&self, released: u64, parts: u64) {
        assert!(released <= parts);
        self.inner.withheld.set(self.bytes - self.bytes / parts * released);
        self.inner.admit_next();
    }
}

impl Drop for RingThrottle {
    fn drop(&mut self) {
        self.inner.withheld.set(0);
        self.inner.admit_next();
    }
}

/// The reason why an append cannot be admitted yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum WaitReason {
    #[default]
    Nothing,
    /// Other appends must go first.
    Backlog,
    /// Writeback must reduce the dirty bytes.
    Writeback,
    /// The ring must have this many free bytes.
    RingSpace(u64),
}

impl CommitLimits {
    /// Returns the maximum size of an append, in bytes.
    pub(crate) fn append_max(&self) -> usize {
        let (total, commit) = (self.ring_bytes_max, self.commit_bytes_max as u64);
        let overhead = BLOCK + FRAGMENT_OVERHEAD_BYTES as u64;
        // Leave space for the reserve, for the current file (which is not reclaimed until it is full) and for
        // an open commit.
        let available = total - total / RING_RESERVE_DIVISOR;
        let available = available.saturating_sub(self.file_bytes_max + commit + 2 * overhead);
        let payload = available / (commit + overhead) * self.fragment_bytes_max() as u64;
        payload.min(total / 5 * 2).min(BATCH_BYTES_MAX as u64) as usize
    }
}

impl CommitLog {
    /// Admits an append of `bytes` without waiting. Fails with [`StageError::Full`] if there is no capacity
    /// or other appends are queued ahead.
    pub(crate) fn try_admit(
        &self,
        cell: &LogCell,
        bytes: usize,
        purpose: Purpose,
        weight: Weight,
    ) -> Result<(), StageError> {
        let granted = self.inner.granted.replace(false);
        let must_queue = !granted && !self.inner.queues[weight as usize].borrow().is_empty();
        if must_queue || self.is_staging_large(cell) {
            return Err(StageError::Full);
        }
        self.check(bytes, purpose, weight)?;
        self.inner.record_admitted(bytes, weight);
        Ok(())
    }

    /// Waits for admission like a heavy append of `bytes`, and reserves the capacity.
    pub(crate) async fn reserve(
        &self,
        bytes: usize,
        purpose: Purpose,
        client: ClientKey,
    ) -> Result<AppendReservation, StageError> {
        self.admit(bytes, purpose, client, Weight::Heavy, None).await?;
        self.inner.granted.set(false);
        self.inner.record_admitted(bytes, Weight::Heavy);
        self.inner.reserved.set(self.inner.reserved.get() + bytes as u64);
        Ok(AppendReservation { inner: Rc::clone(&self.inner), bytes: bytes as u64 })
    }

    /// Throttles heavy appends for a period in which no ring file is reclaimed. The caller must hold the
    /// maintenance lock, so there is at most one throttle.
    pub(crate) fn throttle_heavy(&self) -> RingThrottle {
        assert_eq!(self.inner.withheld.get(), 0);
        let total = self.inner.state.borrow().ring.total();
        let reserve = total / RING_RESERVE_DIVISOR + total / LIGHT_RESERVE_DIVISOR;
        let bytes = self.unclaimed().saturating_sub(reserve + self.inner.limits.commit_bytes_max as u64);
        RingThrottle { inner: Rc::clone(&self.inner), bytes }
    }

    /// Checks whether an append of `bytes` can be staged now, and records the reason if it has to wait.
    fn check(&self, bytes: usize, purpose: Purpose, weight: Weight) -> Result<(), StageError> {
        let reason = self.wait_reason(bytes, purpose, weight)?;
        self.inner.wait_reasons[weight as usize].set(reason);
        if reason == WaitReason::Nothing { Ok(()) } else { Err(StageError::Full) }
    }

    fn wait_reason(&self, bytes: usize, purpose: Purpose, weight: Weight) -> Result<WaitReason, StageError> {
        let inner = &self.inner;
        let max = self.append_max();
        if bytes > max {
            return Err(StageError::TooLarge { max });
        }
        let state = inner.state.borrow();
        if state.poisoned.is_some() {
            return Err(StageError::Poisoned);
        }
        if inner.closing.get() {
            return Err(StageError::Gone);
        }
        if inner.no_space.get() && !(purpose == Purpose::Coordination && inner.reserve_available.get()) {
            return Err(StageError::NoSpace);
        }
        if inner.paused.get() {
            return Ok(WaitReason::RingSpace(u64::MAX));
        }
        let claimed = state.claimed_bytes(&inner.limits);
        let needed = inner.limits.ring_bytes(bytes) + claimed + inner.limits.commit_bytes_max;
        let (total, budget) = (state.ring.total(), inner.limits.dirty_bytes);
        let light_reserve =
            |capacity: u64| if weight == Weight::Heavy { capacity / LIGHT_RESERVE_DIVISOR } else { 0 };
        let needed = total / RING_RESERVE_DIVISOR + needed as u64;
        // An append larger than the light reserve may need the entire ring, except for the current file.
        let headroom = light_reserve(total) + inner.limits.wasted_bytes(bytes);
        let headroom_fits = needed - claimed as u64 + headroom + inner.limits.file_bytes_max <= total;
        let needed =
            if bytes as u64 <= light_reserve(total) || headroom_fits { needed + headroom } else { needed };
        if state.ring.free() < needed {
            inner.largest_waiting_bytes.update(|largest| largest.max(bytes as u64));
            // A reused file starts with one block taken by an empty commit.
            let cannot_reclaim = inner.reclaim_failed.get() || needed - claimed as u64 > total - BLOCK;
            if inner.growth_blocked.get() && cannot_reclaim {
                inner.rejected_at.set(Some(reactor::now()));
                return Err(StageError::NoSpace);
            }
            return Ok(WaitReason::RingSpace(needed));
        }
        let dirty_limit = match weight {
            Weight::Light => budget.max(inner.raised_dirty_limit.get()),
            Weight::Heavy => budget - light_reserve(budget),
            Weight::Reserved => u64::MAX,
        };
        let exceeds_budget = |dirty: u64| {
            let is_starved = inner.overtaken_bytes[weight as usize].get() >= bytes as u64 && dirty <= budget;
            // A batch near or above the whole budget is admitted when there is little other dirty data.
            dirty + bytes as u64 > dirty_limit && dirty > budget / 4 && !is_starved
        };
        if exceeds_budget(inner.dirty.get()) {
            return Ok(WaitReason::Writeback);
        }
        let (reserved, withheld) =
            if weight == Weight::Heavy { (inner.reserved.get(), inner.withheld.get()) } else { (0, 0) };
        if state.ring.free() < needed + reserved + withheld || exceeds_budget(inner.dirty.get() + reserved) {
            return Ok(WaitReason::Backlog);
        }
        let reserved_waiting =
            weight == Weight::Heavy && !inner.queues[Weight::Reserved as usize].borrow().is_empty();
        if inner.limits.is_large(bytes, weight)
            && (state.has_large() || inner.large_waiters.get() > 0 || reserved_waiting)
        {
            return Ok(WaitReason::Backlog);
        }
        let staged = inner.backlog_bytes(&state);
        let has_backlog =
            staged >= COMMIT_EAGER_BYTES.count() && staged + bytes > inner.backlog_bytes_max(bytes);
        Ok(if weight == Weight::Heavy && has_backlog { WaitReason::Backlog } else { WaitReason::Nothing })
    }

    /// Returns the maximum size of an append that both the fully grown ring and segment readers support.
    pub(crate) fn append_max(&self) -> usize {
        self.current_limits().append_max()
    }

    pub(super) fn current_limits(&self) -> CommitLimits {
        CommitLimits { ring_bytes_max: self.inner.ring_bytes_max.get(), ..self.inner.limits }
    }

    /// Raises the size of the fully grown ring by files of `file_bytes` until it supports an append of `bytes`.
    /// Returns the new size, or `None` if it is unchanged.
    pub(crate) fn raise_append_max(&self, bytes: usize, file_bytes: u64) -> Option<u64> {
        let (total, files) = self.with_ring(|ring| (ring.total(), ring.len()));
        (0..=(RING_FILES_MAX - files) as u64)
            .map(|added| total + added * file_bytes)
            .find(|size| CommitLimits { ring_bytes_max: *size, ..self.inner.limits }.append_max() >= bytes)
            .filter(|size| *size > self.inner.ring_bytes_max.get())
            .inspect(|size| self.inner.ring_bytes_max.set(*size))
    }

    /// Returns whether an append was recently rejected because the ring cannot grow.
    pub(crate) fn has_rejected_recently(&self) -> bool {
        self.inner.rejected_at.get().is_some_and(|at| at.elapsed() < RING_REJECTION_WINDOW)
    }

    /// Waits in the queue for its weight until an append of `bytes` can be staged. The caller must stage it
    /// in the same poll.
    pub(crate) async fn admit(
        &self,
        bytes: usize,
        purpose: Purpose,
        client: ClientKey,
        weight: Weight,
        log: Option<&LogCell>,
    ) -> Result<(), StageError> {
        loop {
            let guard = match log {
                // Wait for this log's large append outside the queue, so as not to block other logs. A heavy
                // append drops the guard, because it may queue behind a large append that the guard would
                // block.
                Some(log) if !self.inner.limits.is_large(bytes, weight) => {
                    self.wait_large_append_guarded(log).await.filter(|_| weight == Weight::Light)
                }
                _ => None,
            };
            let result = self.admit_queued(bytes, purpose, client, weight, log).await;
            drop(guard);
            if let Some(result) = result {
                return result;
            }
        }
    }

    /// The queueing step of [`Self::admit`]. Returns `None` if a large append to `log` has started in the
    /// meantime.
    async fn admit_queued(
        &self,
        bytes: usize,
        purpose: Purpose,
        client: ClientKey,
        weight: Weight,
        log: Option<&LogCell>,
    ) -> Option<Result<(), StageError>> {
        let queue = &self.inner.queues[weight as usize];
        if queue.borrow().is_empty() {
            match self.check(bytes, purpose, weight) {
                Err(StageError::Full) => {}
                result => {
                    self.inner.granted.set(result.is_ok());
                    return Some(result);
                }
            }
        }
        // A task that others are waiting on may bring thousands of batches. It must not queue behind its
        // client's other appends for each one, nor behind the large appends of similar tasks. Otherwise, a
        // client's appends are admitted in FIFO order.
        let (hold, work) = if reactor::scheduling_context().is_boosted {
            (HoldClass(1), bytes as u64)
        } else {
            (HoldClass(0), 0)
        };
        // Once this task is at the head of the queue, it blocks the rest until it has staged its append.
        let _awaited = reactor::boost_priority();
        let notify = Rc::new(Notify::new());
        let ticket = queue.borrow_mut().push_holding(client, work, hold, Rc::clone(&notify));
        let _queued = QueueGuard { inner: &self.inner, weight, ticket };
        let mut notified = false;
        loop {
            let first = queue.borrow().peek().is_some_and(|first| Rc::ptr_eq(first, &notify));
            if first {
                match self.check(bytes, purpose, weight) {
                    Err(StageError::Full) => {
                        // Wake the background tasks once per blocked append.
                        if self.inner.waits_for_capacity(weight) && !std::mem::replace(&mut notified, true) {
                            self.inner.pressure.notify_one();
                            self.inner.growth.notify_one();
                        }
                    }
                    Ok(()) if log.is_some_and(|log| self.is_staging_large(log)) => return None,
                    result => {
                        self.inner.granted.set(result.is_ok());
                        let mut queue = queue.borrow_mut();
                        if let Some((mut ticket, _)) = queue.pop() {
                            queue.charge(&mut ticket, bytes as u64);
                        }
                        return Some(result);
                    }
                }
            }
            notify.notified().await;
        }
    }

    /// Returns whether an internal entry can be staged while leaving half of the ring reserve for carried
    /// blocks. Without space for those, no ring file could be reclaimed.
    ///
    /// # Errors
    /// Fails if the commit log is poisoned or closing.
    pub(crate) fn has_space_for_internal(&self) -> Result<bool, StorageError> {
        let state = self.inner.state.borrow();
        if let Some(cause) = &state.poisoned {
            return Err(StorageError::Poisoned(Arc::clone(cause)));
        }
        if self.inner.closing.get() {
            return Err(StorageError::Gone);
        }
        let unclaimed = state.ring.free().saturating_sub(state.claimed_bytes(&self.inner.limits) as u64);
        Ok(!self.inner.paused.get() && unclaimed > state.ring.total() / RING_RESERVE_DIVISOR / 2)
    }

    /// Returns whether any append is waiting for capacity that maintenance can free.
    pub(crate) fn needs_capacity(&self) -> bool {
        self.inner.needs_capacity()
    }

    /// Returns whether any append is waiting for ring space, which only a checkpoint can free.
    pub(crate) fn needs_checkpoint(&self) -> bool {
        let free = self.inner.state.borrow().ring.free();
        let is_blocked = |weight| match self.inner.wait_reasons[weight as usize].get() {
            WaitReason::RingSpace(needed) => self.inner.waits_for_capacity(weight) && free < needed,
            _ => false,
        };
        Weight::ALL.into_iter().any(is_blocked)
    }

    /// Returns the number of appends waiting for admission.
    pub(crate) fn waiting(&self) -> usize {
        self.inner.queues.iter().map(|queue| queue.borrow().len()).sum()
    }

    /// Returns `bytes` to the dirty budget after they were written back or deleted.
    pub(crate) fn release_dirty(&self, bytes: u64) {
        self.inner.release_dirty(bytes);
    }

    /// Records that `bytes` were written back without a sync.
    pub(crate) fn add_unsynced(&self, bytes: u64) {
        self.inner.unsynced.set(self.inner.unsynced.get() + bytes);
    }

    /// Records that everything written back so far has been synced.
    pub(crate) fn set_synced(&self) {
        self.inner.unsynced.set(0);
        self.inner.tail_cache.limit.borrow_mut().record_sync();
        // Let the committer evict the buffers that were waiting for the sync.
        self.inner.wake.notify_one();
    }

    /// Returns the bytes that were written back but stay in memory until they are synced.
    pub(crate) fn unsynced(&self) -> u64 {
        self.inner.unsynced.get()
    }

    /// Charges recovered bytes that still need writeback to the dirty budget.
    pub(crate) fn add_recovered_dirty(&self, bytes: u64) {
        self.inner.dirty.set(self.inner.dirty.get() + bytes);
    }

    /// Returns the appended bytes that writeback has not processed yet.
    pub(crate) fn dirty(&self) -> u64 {
        self.inner.dirty.get()
    }
}

/// Removes an entry from its admission queue when dropped.
struct QueueGuard<'a> {
    inner: &'a Inner,
    weight: Weight,
    ticket: QueueTicket,
}

impl Drop for QueueGuard<'_> {
    fn drop(&mut self) {
        self.inner.queues[self.weight as usize].borrow_mut().remove(self.ticket);
        self.inner.admit_next();
    }
}

impl Inner {
    /// See [`CommitLog::release_dirty`].
    pub(super) fn release_dirty(&self, bytes: u64) {
        let (dirty, raised_limit) = (&self.dirty, &self.raised_dirty_limit);
        assert!(bytes <= dirty.get());
        dirty.set(dirty.get() - bytes);
        let ceiling = dirty.get() + self.limits.dirty_bytes / OVERSIZE_HEADROOM_DIVISOR;
        raised_limit.set(raised_limit.get().saturating_sub(bytes.div_ceil(2)).min(ceiling));
        self.admit_next();
    }

    /// Wakes the head of each admission queue so that it checks again.
    pub(super) fn admit_next(&self) {
        for queue in &self.queues {
            let first = queue.borrow().peek().cloned();
            if let Some(first) = first {
                first.notify_one();
            }
        }
    }

    /// Records that `bytes` were admitted, possibly overtaking the head of the other queue.
    fn record_admitted(&self, bytes: usize, weight: Weight) {
        let other = match weight {
            Weight::Light => Weight::Heavy,
            Weight::Heavy => Weight::Light,
            // These bytes were counted when they were reserved.
            Weight::Reserved => return,
        };
        self.overtaken_bytes[weight as usize].set(0);
        if self.waits_for_capacity(other) {
            let overtaken = &self.overtaken_bytes[other as usize];
            overtaken.set(overtaken.get() + bytes as u64);
        }
    }

    /// See [`CommitLog::needs_capacity`].
    pub(super) fn needs_capacity(&self) -> bool {
        Weight::ALL.into_iter().any(|weight| self.waits_for_capacity(weight))
    }

    /// Returns whether an append of this weight is waiting for ring space or for writeback.
    fn waits_for_capacity(&self, weight: Weight) -> bool {
        let reason = self.wait_reasons[weight as usize].get();
        !self.queues[weight as usize].borrow().is_empty()
            && matches!(reason, WaitReason::Writeback | WaitReason::RingSpace(_))
    }
}
