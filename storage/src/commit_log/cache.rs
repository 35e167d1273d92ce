//! Keeps recent commits and reread batches within the limit of the [policy](super::cache_policy), and returns
//! memory to the kernel when that limit falls.
//!
//! Reread batches get only the memory that recent commits leave, so a scan of old data evicts nothing recent.

use std::cell::{Cell, OnceCell, RefCell};
use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use reactor::{BufferPool, PoolBuffer, Priority};

use super::cache_policy::{CachePolicy, hold};
use super::reread_cache::{RereadCache, SegmentTag};
use super::{CommitLimits, CommitLog, Inner, State};
use crate::limits::{
    CACHE_CHUNKS_MAX, CACHE_TRIM_BYTES, COMMIT_BUFFER_BYTES, COMMIT_BUFFERS_EXTRA_BYTES,
    COMMIT_BUFFERS_READY, EVICT_BYTES_PER_STEP, EVICT_LOGS_PER_STEP, TAIL_BYTES_MIN,
};
use crate::log_state::batch_range::BatchRange;
use crate::log_state::tail::Chunk;

/// The cache state of a shard, apart from the retained commits themselves.
pub(super) struct Cache {
    pub(super) policy: RefCell<CachePolicy>,
    pool: Rc<BufferPool>,
    reread: RefCell<RereadCache>,
    /// See [`Store::limit_cache_by`](crate::Store::limit_cache_by).
    spare_bytes: OnceCell<Box<dyn Fn() -> Option<i64>>>,
    /// The most memory in use since the heap was last trimmed.
    peak_bytes: Cell<u64>,
    /// Commits up to this sequence are evicted regardless of the limit.
    expired_sequence: Cell<u64>,
}

impl Cache {
    pub(super) fn new(limits: &CommitLimits) -> Self {
        let base_bytes = limits.base_bytes();
        let pooled_bytes = (base_bytes + COMMIT_BUFFERS_EXTRA_BYTES).saturating_add(limits.cache_bytes);
        Self {
            policy: RefCell::new(CachePolicy::new(base_bytes, limits.cache_bytes, reactor::now())),
            pool: BufferPool::new(COMMIT_BUFFER_BYTES, pooled_bytes, COMMIT_BUFFERS_READY),
            reread: RefCell::default(),
            spare_bytes: OnceCell::new(),
            peak_bytes: Cell::new(0),
            expired_sequence: Cell::new(0),
        }
    }

    /// Returns a pooled buffer for commits, unless none is free or the traffic is only a trickle.
    pub(super) fn take_commit_buffer(&self) -> Option<PoolBuffer> {
        if self.policy.borrow().is_loaded(reactor::now()) {
            self.pool.take(COMMIT_BUFFER_BYTES)
        } else {
            None
        }
    }
}

impl CommitLimits {
    fn base_bytes(&self) -> u64 {
        self.tail_bytes + self.dirty_bytes
    }
}

impl CommitLog {
    /// Returns whether the shard has enough traffic to justify buffer pools.
    pub(crate) fn is_loaded(&self) -> bool {
        self.inner.cache.policy.borrow().is_loaded(reactor::now())
    }

    /// Returns whether a checkpoint should free the memory that a trickle to `dirty_logs` has accumulated.
    pub(crate) fn should_checkpoint_trickle(&self, dirty_logs: usize) -> bool {
        self.inner.cache.policy.borrow().should_checkpoint(self.dirty() + self.unsynced(), dirty_logs)
    }

    /// Records a batch that consumers are expected to read from this replica.
    pub(crate) fn record_produced(&self, bytes: u64) {
        self.inner.cache.policy.borrow_mut().record_produced(bytes);
    }

    /// Records a read from memory. It is lagging if it did not reach the end of the log.
    pub(crate) fn record_cache_hit(&self, bytes: usize, is_lagging: bool) {
        self.inner.cache.policy.borrow_mut().record_hit(bytes as u64, is_lagging);
    }

    /// Records a read from a file that a larger cache would have served.
    pub(crate) fn record_cache_miss(&self, bytes: u64) {
        self.inner.cache.policy.borrow_mut().record_miss(bytes, reactor::now());
    }

    /// Returns the memory that recent and reread records may use now.
    pub(crate) fn cache_limit_bytes(&self) -> u64 {
        self.inner.cache.policy.borrow().limit_bytes()
    }

    /// Returns the memory that holds reread batches.
    pub(crate) fn reread_bytes(&self) -> u64 {
        self.inner.cache.reread.borrow().bytes()
    }

    /// Returns the memory that is available for further reread batches.
    pub(crate) fn reread_room_bytes(&self) -> u64 {
        self.cache_limit_bytes().saturating_sub(self.inner.claimed_cache_bytes(&self.inner.state.borrow()))
    }

    /// Returns the reread bytes at the start of `range`, and a range of whole batches that includes them.
    pub(crate) fn reread(&self, tag: SegmentTag, range: Range<u64>) -> Option<(Vec<Bytes>, BatchRange)> {
        self.inner.cache.reread.borrow_mut().get(tag, range)
    }

    /// Caches a copy of validated batches, if there is room.
    pub(crate) fn cache_reread(&self, tag: SegmentTag, range: BatchRange, parts: &[Bytes]) {
        let (cache, room) = (&self.inner.cache, self.reread_room_bytes() as usize);
        cache.reread.borrow_mut().insert(tag, range, parts, |length| {
            let may_pool = (length..=room).contains(&COMMIT_BUFFER_BYTES);
            let pooled = if may_pool { cache.pool.take(COMMIT_BUFFER_BYTES) } else { None };
            pooled.or_else(|| (length <= room).then(|| PoolBuffer::plain(length)))
        });
    }

    /// See [`Store::limit_cache_by`](crate::Store::limit_cache_by).
    pub(crate) fn limit_cache_by(&self, spare_bytes: Box<dyn Fn() -> Option<i64>>) {
        self.inner.cache.spare_bytes.get_or_init(|| spare_bytes);
        self.inner.update_cache_ceiling();
    }

    /// Adapts the cache to the demand and to the free memory. Call this once per second.
    pub(crate) async fn resize_cache(&self) {
        let (inner, cache, now) = (&self.inner, &self.inner.cache, reactor::now());
        if !cache.policy.borrow().is_trickle() {
            inner.update_cache_ceiling();
        }
        let used_bytes = inner.recent_bytes(&inner.state.borrow()) + self.reread_bytes();
        let claimed_bytes = if used_bytes > inner.limits.base_bytes() || self.reread_bytes() > 0 {
            inner.claimed_cache_bytes(&inner.state.borrow())
        } else {
            used_bytes
        };
        let is_shrinking = cache.policy.borrow_mut().tick(claimed_bytes, now);
        cache.peak_bytes.update(|peak| peak.max(used_bytes));
        if !is_shrinking && cache.peak_bytes.get() > 2 * used_bytes + CACHE_TRIM_BYTES.start {
            inner.finish_shrinking(cache.peak_bytes.take());
        }
        let unused: Vec<_> =
            cache.reread.borrow().buffers().filter(|(_, last_used)| *last_used + hold() <= now).collect();
        for (number, _) in unused {
            cache.reread.borrow_mut().evict(number);
            reactor::yield_if_needed().await;
        }
        while inner.evict() {
            reactor::yield_now().await;
        }
        let kept_bytes = || match &*cache.policy.borrow() {
            policy if policy.is_trickle() => 0,
            policy => policy.limit_bytes().saturating_add(COMMIT_BUFFERS_EXTRA_BYTES),
        };
        while cache.pool.shrink_step(kept_bytes()) {
            reactor::yield_if_needed().await;
        }
    }
}

impl Inner {
    /// Performs one step of evicting reread batches and then the oldest commits, until the rest is within the limit.
    /// Returns whether more may remain to be evicted.
    pub(super) fn evict(&self) -> bool {
        let state = &mut *self.state.borrow_mut();
        let oldest_reread = self.cache.reread.borrow().buffers().next();
        if let Some((number, _)) = oldest_reread
            && self.claimed_cache_bytes(state) > self.cache.policy.borrow().limit_bytes()
        {
            self.cache.reread.borrow_mut().evict(number);
            return true;
        }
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
        let (policy, bytes) = (self.cache.policy.borrow(), state.retained_bytes as u64);
        let expired = self.cache.expired_sequence.get();
        if policy.exceeds_trickle(bytes)
            || state.retained.front().is_some_and(|oldest| oldest.sequence <= expired)
        {
            return true;
        }
        let floor = self.limits.tail_bytes.min(TAIL_BYTES_MIN).max(self.dirty.get() + self.unsynced.get());
        bytes > floor
            && self.recent_bytes(state) > self.limits.base_bytes()
            && (state.retained_chunks > CACHE_CHUNKS_MAX
                || self.claimed_cache_bytes(state) > policy.limit_bytes())
    }

    /// Returns the memory of the retained commits and of the copies from evicted ones.
    fn recent_bytes(&self, state: &State) -> u64 {
        // Chunk metadata matters for small batches. It counts twice because vectors grow by doubling.
        (state.retained_bytes + state.retained_chunks * 2 * size_of::<Chunk>()) as u64 + self.copies.bytes()
    }

    /// Returns the memory that counts against a limit above the base size, which is reserved for recent commits.
    fn claimed_cache_bytes(&self, state: &State) -> u64 {
        let bytes =
            self.recent_bytes(state).max(self.limits.base_bytes()) + self.cache.reread.borrow().bytes();
        // Large batches leave the end of each buffer unused.
        bytes.max(self.cache.pool.used_bytes())
    }

    fn update_cache_ceiling(&self) {
        if let Some(spare_bytes) = self.cache.spare_bytes.get().and_then(|probe| probe()) {
            let resident =
                self.claimed_cache_bytes(&self.state.borrow()).max(self.cache.pool.resident_bytes());
            self.cache.policy.borrow_mut().set_ceiling(resident.saturating_add_signed(spare_bytes));
        }
    }

    /// Releases the memory that eviction leaves behind when the cache shrinks from `peak_bytes`.
    fn finish_shrinking(&self, peak_bytes: u64) {
        let state = &mut *self.state.borrow_mut();
        if self.cache.policy.borrow().is_trickle() {
            // Even one commit would keep a whole pooled buffer resident.
            self.cache.expired_sequence.set(state.durable);
            if state.buffer.is_empty() {
                state.buffer = PoolBuffer::default();
            }
            state.retained.shrink_to_fit();
        }
        let trim = reactor::trim_free_memory(peak_bytes.min(CACHE_TRIM_BYTES.end) as usize);
        reactor::spawn(Priority::Background, "cache-trim", trim).detach();
    }
}
