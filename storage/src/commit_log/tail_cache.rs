//! Keeps the newest commits in memory within the [limit](super::tail_limit) of the tail cache, and returns memory to
//! the kernel when that limit falls.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use reactor::{BufferPool, PoolBuffer, Priority};

use super::tail_limit::TailLimit;
use super::{CommitLimits, CommitLog, Inner, State};
use crate::limits::{
    COMMIT_BUFFER_BYTES, COMMIT_BUFFERS_EXTRA_BYTES, COMMIT_BUFFERS_READY, EVICT_BYTES_PER_STEP,
    EVICT_LOGS_PER_STEP, TAIL_BYTES_MIN, TAIL_LARGE_BATCH_BYTES, TAIL_TRIM_BYTES,
};
use crate::log_state::tail::Chunk;
use crate::page_cache_policy::LaggingReads;

/// The state of a shard's tail cache, apart from the retained commits themselves.
pub(super) struct TailCache {
    pub(super) limit: RefCell<TailLimit>,
    pool: Rc<BufferPool>,
    /// The most memory in use since the heap was last trimmed.
    peak_bytes: Cell<u64>,
    /// Commits up to this sequence are evicted regardless of the limit.
    expired_sequence: Cell<u64>,
}

impl TailCache {
    pub(super) fn new(limits: &CommitLimits) -> Self {
        let full_bytes = limits.full_tail_bytes();
        let pooled_bytes = full_bytes + COMMIT_BUFFERS_EXTRA_BYTES;
        Self {
            limit: RefCell::new(TailLimit::new(full_bytes, reactor::now())),
            pool: BufferPool::new(COMMIT_BUFFER_BYTES, pooled_bytes, COMMIT_BUFFERS_READY),
            peak_bytes: Cell::new(0),
            expired_sequence: Cell::new(0),
        }
    }
}

impl CommitLimits {
    /// Returns the size of the tail cache under load. It includes any unused part of the dirty budget.
    fn full_tail_bytes(&self) -> u64 {
        self.tail_bytes + self.dirty_bytes
    }
}

impl CommitLog {
    /// Returns whether the shard has enough traffic to justify buffer pools.
    pub(crate) fn uses_pools(&self) -> bool {
        self.inner.uses_pools()
    }

    /// Returns whether a checkpoint should free the memory that a trickle to `dirty_logs` has accumulated.
    pub(crate) fn should_checkpoint_trickle(&self, dirty_logs: usize) -> bool {
        self.inner.tail_cache.limit.borrow().should_checkpoint(self.dirty() + self.unsynced(), dirty_logs)
    }

    /// Shrinks the tail cache by one step if the traffic is only a trickle. Call this once per second.
    pub(crate) async fn shrink_tail_cache(&self) {
        let (inner, cache) = (&self.inner, &self.inner.tail_cache);
        let used_bytes = inner.tail_cache_bytes(&inner.state.borrow());
        let is_shrinking = cache.limit.borrow_mut().tick(used_bytes, reactor::now());
        cache.peak_bytes.update(|peak| peak.max(used_bytes));
        if !is_shrinking && cache.peak_bytes.get() > 2 * used_bytes + TAIL_TRIM_BYTES.start {
            inner.finish_shrinking(cache.peak_bytes.take());
        }
        while inner.evict() {
            reactor::yield_now().await;
        }
        while cache.limit.borrow().is_trickle() && cache.pool.shrink_step() {
            reactor::yield_if_needed().await;
        }
    }
}

impl Inner {
    /// Returns a pooled buffer for commits, unless none is free or the traffic is too low.
    pub(super) fn take_commit_buffer(&self) -> Option<PoolBuffer> {
        if self.uses_pools() { self.tail_cache.pool.take(COMMIT_BUFFER_BYTES) } else { None }
    }

    /// Only a busy shard starts to use its pools, because zeroing their huge pages can take its CPU for tens of
    /// milliseconds. It continues until the traffic is a trickle.
    fn uses_pools(&self) -> bool {
        let (cache, now) = (&self.tail_cache, reactor::now());
        self.write_load.get().is_busy(now)
            || (cache.pool.last_used().is_some() && cache.limit.borrow().is_loaded(now))
    }

    /// Performs one step of evicting the oldest commits, until the rest is within the limit. Returns whether more may
    /// remain to be evicted.
    pub(super) fn evict(&self) -> bool {
        let state = &mut *self.state.borrow_mut();
        let (mut remaining, mut copied) = (EVICT_LOGS_PER_STEP, 0);
        while self.should_evict_commit(state) {
            let Some(oldest) = state.retained.front_mut() else { return false };
            state.evicted_sequence = oldest.sequence;
            while let Some(cell) = oldest.cells.pop() {
                copied += cell.release(oldest.sequence, &self.copies);
                remaining -= 1;
                if remaining == 0 || copied >= EVICT_BYTES_PER_STEP {
                    return true;
                }
            }
            state.retained_bytes -= oldest.bytes;
            state.retained_chunks -= oldest.chunks;
            state.retained.pop_front();
            // A commit can have thousands of chunks, or a heap buffer that must be unmapped.
            if reactor::should_yield() {
                return true;
            }
        }
        false
    }

    /// Returns whether the oldest commit should be evicted. Eviction copies unsynced data, so buffers that hold only
    /// such data are kept, unless the traffic is only a trickle.
    fn should_evict_commit(&self, state: &State) -> bool {
        let (limit, bytes) = (self.tail_cache.limit.borrow(), state.retained_bytes as u64);
        let expired = self.tail_cache.expired_sequence.get();
        if limit.exceeds_trickle(bytes)
            || state.retained.front().is_some_and(|oldest| oldest.sequence <= expired)
        {
            return true;
        }
        let needed = self.dirty.get() + self.unsynced.get();
        // Large batches are cheaper to send from the page cache, so they do not borrow from the dirty budget.
        let are_large = state.retained_bytes >= state.retained_chunks * TAIL_LARGE_BATCH_BYTES;
        if are_large
            && bytes > needed + self.limits.tail_bytes
            && self.buffers_segments(LaggingReads::default())
        {
            return true;
        }
        let floor = self.limits.tail_bytes.min(TAIL_BYTES_MIN).max(needed);
        bytes > floor && self.tail_cache_bytes(state) > self.limits.full_tail_bytes()
    }

    /// Returns the memory of the retained commits and of the copies from evicted ones.
    fn tail_cache_bytes(&self, state: &State) -> u64 {
        // Chunk metadata matters for small batches. It counts twice because vectors grow by doubling.
        (state.retained_bytes + state.retained_chunks * 2 * size_of::<Chunk>()) as u64 + self.copies.bytes()
    }

    /// Releases the memory that eviction leaves behind when the tail cache shrinks from `peak_bytes`.
    fn finish_shrinking(&self, peak_bytes: u64) {
        let state = &mut *self.state.borrow_mut();
        if self.tail_cache.limit.borrow().is_trickle() {
            // Even one commit would keep a whole pooled buffer resident.
            self.tail_cache.expired_sequence.set(state.durable);
            if state.buffer.is_empty() {
                state.buffer = PoolBuffer::default();
            }
            state.retained.shrink_to_fit();
        }
        let trim = reactor::trim_free_memory(peak_bytes.min(TAIL_TRIM_BYTES.end) as usize);
        reactor::spawn(Priority::Background, "tail-trim", trim).detach();
    }
}
