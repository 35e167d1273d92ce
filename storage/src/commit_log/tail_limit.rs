//! Decides how much memory a shard's tail cache may use.
//!
//! Under load, the limit is the *full size*: `tail.bytes` plus the dirty budget. A shard that commits less than
//! [`TRICKLE_BYTES_MAX`] per [`TRICKLE_PERIOD`] has only a *trickle*. It stays far below the full size, does not use
//! its buffer pools, and takes its checkpoints early. Otherwise any traffic would eventually fill the tail cache,
//! which adds up to gigabytes on a machine with many cores.
//!
//! The limit rises at once, and falls gradually once the load has been over for [`TAIL_HOLD_MS`].

use std::time::Duration;

use reactor::Instant;

use crate::limits::{
    TAIL_HOLD_MS, TAIL_SHRINK_DIVISOR, TRICKLE_BYTES_MAX, TRICKLE_CHECKPOINT_BYTES,
    TRICKLE_CHECKPOINT_BYTES_PER_LOG, TRICKLE_PERIOD, TRICKLE_TAIL_BYTES,
};

/// The tail cache limit of one shard.
#[derive(Debug)]
pub(super) struct TailLimit {
    full_bytes: u64,
    bytes: u64,
    loaded_until: Instant,
    /// The end of the first period, before which a load cannot be told from a trickle.
    first_period_end: Instant,
    period_start: Instant,
    period_bytes: u64,
    /// The size of the commits since the last [`Self::tick`].
    tick_bytes: u64,
    /// The size of the commits since segments were last synced.
    unsynced_bytes: u64,
}

impl TailLimit {
    pub(super) fn new(full_bytes: u64, now: Instant) -> Self {
        Self {
            full_bytes,
            bytes: full_bytes,
            loaded_until: now,
            first_period_end: now + TRICKLE_PERIOD,
            period_start: now,
            period_bytes: 0,
            tick_bytes: 0,
            unsynced_bytes: 0,
        }
    }

    /// Records a durable commit that occupies `bytes` of memory.
    pub(super) fn record_commit(&mut self, bytes: u64, now: Instant) {
        if now.since(self.period_start) >= TRICKLE_PERIOD {
            (self.period_start, self.period_bytes) = (now, 0);
        }
        self.period_bytes += bytes;
        self.unsynced_bytes += bytes;
        self.tick_bytes += bytes;
        if self.period_bytes >= TRICKLE_BYTES_MAX {
            self.loaded_until = now + Duration::from_millis(TAIL_HOLD_MS.get());
            self.bytes = self.full_bytes;
        }
    }

    pub(super) fn record_sync(&mut self) {
        self.unsynced_bytes = 0;
    }

    /// Lowers the limit by one step if the traffic is a trickle, and returns whether it did. Call this once per
    /// second.
    pub(super) fn tick(&mut self, used_bytes: u64, now: Instant) -> bool {
        self.tick_bytes = 0;
        if self.bytes <= TRICKLE_TAIL_BYTES || self.is_loaded(now) || now < self.first_period_end {
            return false;
        }
        let bytes = self.bytes.min(used_bytes);
        self.bytes = TRICKLE_TAIL_BYTES.max(bytes - bytes / TAIL_SHRINK_DIVISOR);
        true
    }

    /// Returns whether the shard has recently committed more than a trickle.
    pub(super) fn is_loaded(&self, now: Instant) -> bool {
        now < self.loaded_until
    }

    /// Returns whether the limit has fallen below the full size.
    pub(super) fn is_trickle(&self) -> bool {
        self.bytes < self.full_bytes
    }

    /// Returns whether `bytes` are too many for a trickle. The latest commits do not count, because they may be the
    /// start of a load.
    pub(super) fn exceeds_trickle(&self, bytes: u64) -> bool {
        self.is_trickle() && bytes > self.bytes + self.tick_bytes
    }

    /// Returns whether a trickle has accumulated enough to justify a write to each of `dirty_logs`.
    pub(super) fn should_checkpoint(&self, dirty_bytes: u64, dirty_logs: usize) -> bool {
        let threshold = TRICKLE_CHECKPOINT_BYTES.max(dirty_logs as u64 * TRICKLE_CHECKPOINT_BYTES_PER_LOG);
        let bytes = self.unsynced_bytes.max(dirty_bytes);
        self.exceeds_trickle(bytes) && bytes >= threshold
    }
}
