//! The state that the [memory logs](crate::memory_logs) of a shard share.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use reactor::sync::Notify;

use crate::limits::MEMORY_BATCH_OVERHEAD_BYTES;
use crate::log_state::LogCore;
use crate::types::{LeaderEpoch, LogId};

/// The accounting of a shard's memory logs.
#[derive(Default)]
pub(crate) struct MemoryLogs {
    /// The memory that all of the logs are charged for.
    pub(crate) used_bytes: Cell<u64>,
    /// The charge and the id of each log that has batches.
    pub(crate) by_size: RefCell<BTreeSet<(u64, LogId)>>,
    /// The logs that need a new leader epoch soon, with their current one.
    pub(crate) low_on_offsets: RefCell<BTreeSet<(LogId, LeaderEpoch)>>,
    pub(crate) became_low_on_offsets: Notify,
}

impl MemoryLogs {
    /// Releases the charge of a log that is about to be changed or deleted.
    pub(crate) fn release(&self, id: LogId, core: &LogCore) {
        let bytes = charged_bytes(core);
        let was_charged = self.by_size.borrow_mut().remove(&(bytes, id));
        assert_eq!(was_charged, bytes > 0, "a memory log has changed without being charged");
        self.used_bytes.update(|used| used - bytes);
    }

    pub(crate) fn charge(&self, id: LogId, core: &LogCore) {
        if let bytes @ 1.. = charged_bytes(core) {
            self.by_size.borrow_mut().insert((bytes, id));
            self.used_bytes.update(|used| used + bytes);
        }
    }
}

fn charged_bytes(core: &LogCore) -> u64 {
    core.bytes.get() + core.tail.chunk_count() as u64 * MEMORY_BATCH_OVERHEAD_BYTES
}
