//! Keeps the memory of a shard with little traffic small.
//!
//! The tail cache, the dirty budget and the buffer pools are sized for a busy shard, and any traffic would
//! eventually fill them, because even the smallest commit takes a block. On a machine with many cores, that
//! adds up to gigabytes. A shard that commits less than [`TRICKLE_BYTES_MAX`] per [`TRICKLE_PERIOD`] therefore
//! does not grow its cache or start its pools, and takes its checkpoints early.

use reactor::Instant;

use crate::limits::{
    TRICKLE_BYTES_MAX, TRICKLE_CHECKPOINT_BYTES, TRICKLE_CHECKPOINT_BYTES_PER_LOG, TRICKLE_PERIOD,
    TRICKLE_TAIL_BYTES,
};

/// Tells a trickle of commits from a real load.
#[derive(Debug)]
pub(super) struct TrickleDetector {
    period_start: Instant,
    period_bytes: u64,
    /// Whether the previous period and the current one have stayed below the threshold.
    is_trickle: bool,
    /// The largest size of the retained commits under load, or `None` if there has been no load. Pooled
    /// buffers stay resident, so a smaller cache would save nothing.
    peak_bytes: Option<u64>,
    /// The size of the commits since segments were last synced.
    unsynced_bytes: u64,
}

impl TrickleDetector {
    pub(super) fn new(now: Instant) -> Self {
        Self { period_start: now, period_bytes: 0, is_trickle: false, peak_bytes: None, unsynced_bytes: 0 }
    }

    /// Records a durable commit of `bytes`, with which the retained commits have `retained_bytes`.
    pub(super) fn record_commit(&mut self, bytes: u64, retained_bytes: u64, now: Instant) {
        if now.since(self.period_start) >= TRICKLE_PERIOD {
            self.is_trickle = self.period_bytes < TRICKLE_BYTES_MAX;
            (self.period_start, self.period_bytes) = (now, 0);
        }
        self.period_bytes += bytes;
        self.unsynced_bytes += bytes;
        if self.period_bytes >= TRICKLE_BYTES_MAX {
            self.is_trickle = false;
            self.peak_bytes = self.peak_bytes.max(Some(retained_bytes));
        }
    }

    pub(super) fn record_sync(&mut self) {
        self.unsynced_bytes = 0;
    }

    /// Returns whether the shard has had more than a trickle at any time since it started.
    pub(super) fn has_seen_load(&self) -> bool {
        self.peak_bytes.is_some()
    }

    /// Returns whether a trickle has grown the retained commits to more than it may.
    pub(super) fn should_evict(&self, retained_bytes: u64) -> bool {
        self.is_trickle && retained_bytes > self.peak_bytes.unwrap_or(0).max(TRICKLE_TAIL_BYTES)
    }

    /// Returns whether a trickle has accumulated enough to justify a write to each of `dirty_logs`.
    pub(super) fn should_checkpoint(&self, dirty_logs: usize) -> bool {
        let threshold = TRICKLE_CHECKPOINT_BYTES.max(dirty_logs as u64 * TRICKLE_CHECKPOINT_BYTES_PER_LOG);
        self.should_evict(self.unsynced_bytes) && self.unsynced_bytes >= threshold
    }
}
