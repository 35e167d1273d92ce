//! Decides how much memory a shard uses for cached records (decision 0110).
//!
//! Fresh memory costs CPU time, and unlike the page cache it cannot be reclaimed by the kernel. The limit
//! therefore follows the highest [`Demand`] of the last [`CACHE_HOLD_MS`]. It rises at once, and falls gradually
//! once no reader is catching up.
//!
//! The *base size* is the tail cache plus the dirty budget. A shard without any demand has only a *trickle*. It
//! stays far below the base size, does not use its buffer pools, and takes its checkpoints early. Otherwise any
//! traffic would eventually fill the base size, which adds up to gigabytes on a machine with many cores.

use std::time::Duration;

use reactor::Instant;

use crate::limits::{
    CACHE_BACKLOG_BYTES_MAX, CACHE_BACKLOG_DIVISOR, CACHE_BACKLOG_RATE_DIVISOR, CACHE_HOLD_MS,
    CACHE_READ_RATE_DIVISOR, CACHE_SHRINK_DIVISOR, TRICKLE_BYTES_MAX, TRICKLE_CHECKPOINT_BYTES,
    TRICKLE_CHECKPOINT_BYTES_PER_LOG, TRICKLE_PERIOD, TRICKLE_TAIL_BYTES,
};

/// A reason to use memory.
#[derive(Clone, Copy, Debug)]
enum Demand {
    /// Commits exceed a trickle.
    Load,
    /// Records are produced faster than they are read.
    Backlog,
    /// Readers use the disk for records that a larger cache would hold.
    Misses,
}

/// The cache limit of one shard.
#[derive(Debug)]
pub(super) struct CachePolicy {
    base_bytes: u64,
    /// The most that the cache may add to the base size.
    growth_bytes_max: u64,
    /// The growth that [`Demand::Misses`] asks for. Each miss raises the limit by its own size.
    miss_growth_bytes: u64,
    limit_bytes: u64,
    /// The most that the free memory allowed at the last check.
    ceiling_bytes: u64,
    /// When each [`Demand`] ends.
    demanded_until: [Instant; 3],
    /// The limit does not fall before this time.
    held_until: Instant,
    period_start: Instant,
    period_bytes: u64,
    /// The recent excess of produced bytes over those read from memory.
    backlog_bytes: u64,
    since_tick: Traffic,
    /// The size of the commits since segments were last synced.
    unsynced_bytes: u64,
}

/// Byte counts of a shard's activity.
#[derive(Debug, Default)]
struct Traffic {
    committed: u64,
    lagging_hits: u64,
    misses: u64,
}

impl CachePolicy {
    pub(super) fn new(base_bytes: u64, growth_bytes_max: u64, now: Instant) -> Self {
        Self {
            base_bytes,
            growth_bytes_max,
            miss_growth_bytes: 0,
            limit_bytes: base_bytes,
            ceiling_bytes: u64::MAX,
            demanded_until: [now; 3],
            held_until: now + TRICKLE_PERIOD,
            period_start: now,
            period_bytes: 0,
            backlog_bytes: 0,
            since_tick: Traffic::default(),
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
        self.since_tick.committed += bytes;
        if self.period_bytes >= TRICKLE_BYTES_MAX {
            self.demand(Demand::Load, now);
        }
        if self.backlog_bytes > self.base_bytes / CACHE_BACKLOG_DIVISOR {
            self.backlog_bytes = self.base_bytes / CACHE_BACKLOG_DIVISOR;
            self.demand(Demand::Backlog, now);
        }
    }

    /// Records a batch that consumers are expected to read from this replica.
    pub(super) fn record_produced(&mut self, bytes: u64) {
        self.backlog_bytes += bytes;
    }

    /// Records a read from memory. It is lagging if it did not reach the end of the log.
    pub(super) fn record_hit(&mut self, bytes: u64, is_lagging: bool) {
        self.backlog_bytes = self.backlog_bytes.saturating_sub(bytes);
        if is_lagging {
            self.since_tick.lagging_hits += bytes;
        }
    }

    /// Records a read from a file that a larger cache would have served.
    pub(super) fn record_miss(&mut self, bytes: u64, now: Instant) {
        self.since_tick.misses += bytes;
        if self.growth_bytes_max > 0 && self.since_tick.misses > self.base_bytes / CACHE_READ_RATE_DIVISOR {
            self.miss_growth_bytes =
                self.limit_bytes.saturating_sub(self.base_bytes).max(CACHE_BACKLOG_BYTES_MAX) + bytes;
            self.demand(Demand::Misses, now);
        }
    }

    pub(super) fn record_sync(&mut self) {
        self.unsynced_bytes = 0;
    }

    /// Caps the limit, though never below the base size.
    pub(super) fn set_ceiling(&mut self, bytes: u64) {
        self.ceiling_bytes = bytes.max(self.base_bytes);
    }

    /// Lowers the limit by one step if it exceeds the demand, and returns whether it did. Call this once per
    /// second.
    pub(super) fn tick(&mut self, used_bytes: u64, now: Instant) -> bool {
        if std::mem::take(&mut self.since_tick).lagging_hits > self.base_bytes / CACHE_READ_RATE_DIVISOR {
            self.held_until = now + hold();
        }
        self.backlog_bytes = self.backlog_bytes.saturating_sub(self.base_bytes / CACHE_BACKLOG_RATE_DIVISOR);
        let wanted = [Demand::Misses, Demand::Backlog, Demand::Load]
            .into_iter()
            .find(|demand| now < self.demanded_until[*demand as usize])
            .map_or(TRICKLE_TAIL_BYTES.min(self.base_bytes), |demand| self.bytes_for(demand));
        if self.limit_bytes <= wanted {
            return false;
        }
        if now < self.held_until {
            // Keep the cached records, but stop growing.
            self.limit_bytes = self.limit_bytes.min(used_bytes.max(wanted).max(self.base_bytes));
            return false;
        }
        let bytes = self.limit_bytes.min(used_bytes);
        self.limit_bytes = wanted.max(bytes - bytes / CACHE_SHRINK_DIVISOR);
        true
    }

    /// Returns the memory that cached records may use now.
    pub(super) fn limit_bytes(&self) -> u64 {
        self.limit_bytes.min(self.ceiling_bytes)
    }

    /// Returns whether the shard has recently committed more than a trickle.
    pub(super) fn is_loaded(&self, now: Instant) -> bool {
        now < self.demanded_until[Demand::Load as usize]
    }

    /// Returns whether the limit has fallen below the base size.
    pub(super) fn is_trickle(&self) -> bool {
        self.limit_bytes < self.base_bytes
    }

    /// Returns whether `bytes` are too many for a trickle. The latest commits do not count, because they may be the
    /// start of a load.
    pub(super) fn exceeds_trickle(&self, bytes: u64) -> bool {
        self.is_trickle() && bytes > self.limit_bytes + self.since_tick.committed
    }

    /// Returns whether a trickle has accumulated enough to justify a write to each of `dirty_logs`.
    pub(super) fn should_checkpoint(&self, dirty_bytes: u64, dirty_logs: usize) -> bool {
        let threshold = TRICKLE_CHECKPOINT_BYTES.max(dirty_logs as u64 * TRICKLE_CHECKPOINT_BYTES_PER_LOG);
        let bytes = self.unsynced_bytes.max(dirty_bytes);
        self.exceeds_trickle(bytes) && bytes >= threshold
    }

    fn demand(&mut self, demand: Demand, now: Instant) {
        self.demanded_until[demand as usize] = now + hold();
        self.limit_bytes = self.limit_bytes.max(self.bytes_for(demand));
    }

    fn bytes_for(&self, demand: Demand) -> u64 {
        let growth_bytes = match demand {
            Demand::Load => 0,
            Demand::Backlog => CACHE_BACKLOG_BYTES_MAX,
            Demand::Misses => self.miss_growth_bytes,
        };
        self.base_bytes + growth_bytes.min(self.growth_bytes_max)
    }
}

/// Returns how long the cache keeps memory that is no longer used.
pub(super) fn hold() -> Duration {
    Duration::from_millis(CACHE_HOLD_MS.get())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misses_raise_the_limit_by_their_size_up_to_the_maximum() {
        let now = reactor::now();
        let mut policy = CachePolicy::new(60 << 20, 2_000 << 20, now);
        let limits_mib = [100, 200, 5_000].map(|mib| {
            policy.record_miss(mib << 20, now);
            policy.tick(0, now);
            policy.limit_bytes() >> 20
        });
        assert_eq!(limits_mib, [928, 1_128, 2_060]);
    }
}
