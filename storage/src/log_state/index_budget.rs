//! How much memory the indexes of a shard's unfinished segments may take.
//!
//! Entries lie as close as each log wants them ([`LogConfig::index_interval_bytes`](crate::LogConfig)) as long as all fit. When they
//! get short the shard has an interval of its own, which doubles: who has closer entries gives up those between
//! ([`LogCore::thin_indexes`](crate::log_state::LogCore::thin_indexes)), and new ones keep the distance. So a read that begins anywhere
//! goes through about as much in every log, and how much that is follows from the bytes in unfinished segments, not from the number
//! of logs: whoever wants to make others' reads slow must write a lot.

use std::cell::Cell;
use std::fmt;

use reactor::sync::Notify;

use crate::limits::{
    OPEN_INDEX_AMPLE_ONE_IN, OPEN_INDEX_BYTES_MAX, OPEN_INDEX_SHORT_ONE_IN, SHARD_INTERVAL_BYTES_MAX,
    SHARD_INTERVAL_BYTES_MIN, SINGLE_BATCHES_FINER,
};

/// See the module. Shared by the logs of a shard.
pub(crate) struct IndexBudget {
    limit_bytes: usize,
    used_bytes: Cell<usize>,
    /// Of the whole shard; 0 while everything fits.
    interval_bytes: Cell<u32>,
    short: Notify,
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
        Self { limit_bytes, used_bytes: Cell::new(0), interval_bytes: Cell::new(0), short: Notify::new() }
    }

    pub(crate) fn limit_bytes(&self) -> usize {
        self.limit_bytes
    }

    pub(crate) fn used_bytes(&self) -> usize {
        self.used_bytes.get()
    }

    /// The interval of a log that wants this one. 0 wants each batch, so that it is found behind damage too; such logs are small, and
    /// give up entries much later.
    pub(crate) fn interval_bytes(&self, wanted: u32) -> u32 {
        let of_all = self.interval_bytes.get();
        if wanted == 0 { of_all / SINGLE_BATCHES_FINER } else { wanted.max(of_all) }
    }

    /// Whether so many bytes more may be used.
    pub(crate) fn has_room(&self, bytes: usize) -> bool {
        self.used_bytes.get() + bytes <= self.limit_bytes
    }

    /// An index took `before` bytes and takes `after`.
    pub(crate) fn resize(&self, before: usize, after: usize) {
        self.used_bytes.set(self.used_bytes.get() + after - before);
        if after > before && self.is_short() {
            self.short.notify_one();
        }
        if self.used_bytes.get() <= self.limit_bytes / OPEN_INDEX_AMPLE_ONE_IN {
            self.interval_bytes.set(0);
        }
    }

    /// Whether entries are to be given up.
    pub(crate) fn is_short(&self) -> bool {
        self.used_bytes.get() > self.limit_bytes - self.limit_bytes / OPEN_INDEX_SHORT_ONE_IN
    }

    /// Doubles the shard's interval, by which all indexes are to be thinned now; false when there is none that is longer.
    pub(crate) fn widen(&self) -> bool {
        let before = self.interval_bytes.get();
        let after = (2 * before).clamp(SHARD_INTERVAL_BYTES_MIN, SHARD_INTERVAL_BYTES_MAX);
        self.interval_bytes.set(after);
        after > before
    }

    /// Waits until entries are to be given up, or somebody calls [`Self::wake`].
    pub(crate) async fn gets_short(&self) {
        self.short.notified().await;
    }

    pub(crate) fn wake(&self) {
        self.short.notify_one();
    }
}
