//! The memory budget for the indexes of a shard's unfinalized segments.
//!
//! While all indexes fit, each log uses its own [`LogConfig::index_interval_bytes`](crate::LogConfig). When
//! memory runs low, a shard-wide minimum interval applies, and doubles as needed. Denser indexes are thinned
//! ([`LogCore::thin_indexes`](crate::log_state::LogCore::thin_indexes)), and new entries keep that distance.
//!
//! A read therefore scans about the same amount in every log. That amount depends on the total size of
//! unfinalized segments rather than on the number of logs, so a client has to write a lot to slow down the
//! reads of others.

use std::cell::Cell;
use std::fmt;

use reactor::sync::Notify;

use crate::limits::{
    DENSE_INDEX_DIVISOR, OPEN_INDEX_BYTES_MAX, OPEN_INDEX_LOW_DIVISOR, OPEN_INDEX_RESET_DIVISOR,
    SHARD_INTERVAL_BYTES_MAX, SHARD_INTERVAL_BYTES_MIN,
};

/// Tracks index memory and the shard-wide index interval. Shared by the logs of a shard.
pub(crate) struct IndexBudget {
    limit_bytes: usize,
    used_bytes: Cell<usize>,
    /// The shard-wide minimum interval, or 0 while all indexes fit.
    interval_bytes: Cell<u32>,
    low_memory: Notify,
}

impl Default for IndexBudget {
    fn default() -> Self {
        Self::new(OPEN_INDEX_BYTES_MAX.count())
    }
}

impl fmt::Debug for IndexBudget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IndexBudget").finish_non_exhaustive()
    }
}

impl IndexBudget {
    pub(crate) fn new(limit_bytes: usize) -> Self {
        Self {
            limit_bytes,
            used_bytes: Cell::new(0),
            interval_bytes: Cell::new(0),
            low_memory: Notify::new(),
        }
    }

    pub(crate) fn limit_bytes(&self) -> usize {
        self.limit_bytes
    }

    pub(crate) fn used_bytes(&self) -> usize {
        self.used_bytes.get()
    }

    /// Returns the effective interval for a log configured with `configured`.
    ///
    /// An interval of 0 indexes every batch, so that batches can be found even after a corrupt range. Such
    /// logs are small and are thinned much later.
    pub(crate) fn interval_bytes(&self, configured: u32) -> u32 {
        let shard_wide = self.interval_bytes.get();
        if configured == 0 { shard_wide / DENSE_INDEX_DIVISOR } else { configured.max(shard_wide) }
    }

    /// Returns whether another `bytes` fit in the budget.
    pub(crate) fn has_capacity(&self, bytes: usize) -> bool {
        self.used_bytes.get() + bytes <= self.limit_bytes
    }

    /// Records that an index changed in size from `before` to `after` bytes.
    pub(crate) fn resize(&self, before: usize, after: usize) {
        self.used_bytes.set(self.used_bytes.get() + after - before);
        if after > before && self.is_low() {
            self.low_memory.notify_one();
        }
        if self.used_bytes.get() <= self.limit_bytes / OPEN_INDEX_RESET_DIVISOR {
            self.interval_bytes.set(0);
        }
    }

    /// Returns whether memory is low enough that indexes should be thinned.
    pub(crate) fn is_low(&self) -> bool {
        self.used_bytes.get() > self.limit_bytes - self.limit_bytes / OPEN_INDEX_LOW_DIVISOR
    }

    /// Doubles the shard-wide interval, after which all indexes should be thinned. Returns `false` if it is
    /// already at its maximum.
    pub(crate) fn widen(&self) -> bool {
        let before = self.interval_bytes.get();
        let after = (2 * before).clamp(SHARD_INTERVAL_BYTES_MIN, SHARD_INTERVAL_BYTES_MAX);
        self.interval_bytes.set(after);
        after > before
    }

    /// Waits until memory is low or [`Self::wake`] is called.
    pub(crate) async fn wait_until_low(&self) {
        self.low_memory.notified().await;
    }

    pub(crate) fn wake(&self) {
        self.low_memory.notify_one();
    }
}
