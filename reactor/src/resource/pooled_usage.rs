//! A memory budget whose slices the shards of a node lend to each other.
//!
//! State that follows partitions fills the shards unevenly. Each shard therefore adds its usage to one total, and
//! compares that with the sum of all slices. It writes the total only after a change of 1/[`STEPS_PER_SLICE`] of its
//! slice, so the data path rarely touches a shared cache line, and the total can be off by that fraction.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The resolution at which a shard publishes its usage.
const STEPS_PER_SLICE: usize = 256;

/// How the shards of a node share one budget. The default is a node with one shard.
#[derive(Clone, Debug)]
pub struct Pooling {
    /// The bytes that all shards have published.
    pub total: Arc<AtomicUsize>,
    /// The number of shards, each of which contributes a slice.
    pub shards: usize,
    /// The most that one shard may hold, in bytes, unless its slice is larger.
    pub shard_bytes_max: usize,
}

/// One shard's usage of a pooled budget. It only counts, and its owner enforces [`Self::fill`].
#[derive(Debug)]
pub struct PooledUsage {
    pooling: Pooling,
    slice_bytes: usize,
    used: Cell<usize>,
    published: Cell<usize>,
}

/// How full a budget is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fill {
    /// The bytes in use, which can exceed the limit.
    pub used: usize,
    /// The limit in bytes.
    pub limit: usize,
}

impl Default for Pooling {
    fn default() -> Self {
        Self { total: Arc::default(), shards: 1, shard_bytes_max: usize::MAX }
    }
}

impl Fill {
    /// Returns whether nothing is free.
    pub fn is_full(self) -> bool {
        self.used >= self.limit
    }

    fn is_fuller_than(self, other: Self) -> bool {
        self.used as u128 * other.limit as u128 > other.used as u128 * self.limit as u128
    }
}

impl PooledUsage {
    /// Creates the usage of a shard. All shards must have the same `slice_bytes`.
    pub fn new(pooling: Pooling, slice_bytes: usize) -> Self {
        Self { pooling, slice_bytes, used: Cell::new(0), published: Cell::new(0) }
    }

    /// Returns the bytes that this shard contributes to the limit.
    pub fn slice_bytes(&self) -> usize {
        self.slice_bytes
    }

    /// Returns the bytes that this shard holds.
    #[inline]
    pub fn get(&self) -> usize {
        self.used.get()
    }

    /// Changes the bytes that this shard holds, regardless of the limit.
    #[inline]
    pub fn set(&self, bytes: usize) {
        self.used.set(bytes);
        if bytes.abs_diff(self.published.get()) > self.slice_bytes / STEPS_PER_SLICE {
            self.publish(bytes);
        }
    }

    /// Returns the usage and the limit of the node, or those of this shard if it is closer to its own maximum.
    #[inline]
    pub fn fill(&self) -> Fill {
        let others = self.pooling.total.load(Ordering::Relaxed) - self.published.get();
        let node =
            Fill { used: others + self.get(), limit: self.slice_bytes.saturating_mul(self.pooling.shards) };
        let shard = Fill { used: self.get(), limit: self.pooling.shard_bytes_max.max(self.slice_bytes) };
        if shard.is_fuller_than(node) { shard } else { node }
    }

    /// Returns the limit for this shard's metrics: its slice, or its proportional part of [`Self::fill`] if that is more.
    /// The shard that holds the most thus appears as full as the node.
    pub fn reported_limit(&self) -> usize {
        let Fill { used, limit } = self.fill();
        let part = self.get() as u128 * limit as u128 / used.max(1) as u128;
        self.slice_bytes.max(part as usize)
    }

    fn publish(&self, bytes: usize) {
        // The addition wraps, so it also subtracts.
        self.pooling.total.fetch_add(bytes.wrapping_sub(self.published.replace(bytes)), Ordering::Relaxed);
    }
}

impl Default for PooledUsage {
    /// Returns a usage without a limit.
    fn default() -> Self {
        Self::new(Pooling::default(), usize::MAX)
    }
}

impl Drop for PooledUsage {
    fn drop(&mut self) {
        self.publish(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLICE: usize = 256_000;

    fn shards(shard_bytes_max: usize) -> [PooledUsage; 4] {
        let pooling = Pooling { shards: 4, shard_bytes_max, ..Pooling::default() };
        std::array::from_fn(|_| PooledUsage::new(pooling.clone(), SLICE))
    }

    #[test]
    fn shard_uses_the_slices_that_others_leave_free() {
        let [first, second, third, _] = shards(usize::MAX);
        first.set(3 * SLICE);
        assert_eq!((first.fill().is_full(), first.reported_limit()), (false, 4 * SLICE));
        second.set(SLICE);
        assert!(first.fill().is_full() && third.fill().is_full());
        assert_eq!([&first, &second, &third].map(PooledUsage::reported_limit), [3 * SLICE, SLICE, SLICE]);
        second.set(SLICE / 2);
        drop(first);
        assert_eq!(third.fill(), Fill { used: SLICE / 2, limit: 4 * SLICE });
    }

    #[test]
    fn small_changes_are_exact_locally_and_published_in_steps() {
        let [first, second, ..] = shards(usize::MAX);
        first.set(1_000);
        assert_eq!((first.fill().used, second.fill().used), (1_000, 0));
        first.set(1_001);
        assert_eq!(second.fill().used, 1_001);
    }

    #[test]
    fn shard_stops_at_its_maximum_but_keeps_its_slice() {
        for (shard_bytes_max, limit) in [(2 * SLICE, 2 * SLICE), (1, SLICE)] {
            let [first, second, ..] = shards(shard_bytes_max);
            first.set(limit);
            assert_eq!(first.fill(), Fill { used: limit, limit });
            assert!(!second.fill().is_full());
        }
    }
}
