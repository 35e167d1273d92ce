//! Warns about records that a queue drops without processing them, and about a key that blocks it.

use std::cell::Cell;

use tracing::warn;

use super::handle::Queue;
use super::journal::now_ms;
use crate::context::Context;

/// The shortest time between two warnings of the same kind about one queue.
const WARNING_INTERVAL_MS: i64 = 60_000;

/// The warnings that have been logged about one queue.
#[derive(Default)]
pub(super) struct Warnings {
    discarded: Warning,
    deleted: Warning,
    blocked: Warning,
}

#[derive(Default)]
struct Warning {
    /// The monotonic time before which the warning is not repeated.
    next_ms: Cell<i64>,
    /// The value of the warning's counter when it was last logged.
    logged_count: Cell<u64>,
}

impl Warning {
    fn is_due(&self) -> bool {
        self.next_ms.get() <= now_ms()
    }

    fn postpone(&self) {
        self.next_ms.set(now_ms() + WARNING_INTERVAL_MS);
    }

    /// If the warning is due and its counter has grown since it was last logged, returns the increase.
    fn due_increase(&self, count: u64) -> Option<u64> {
        (count > self.logged_count.get() && self.is_due()).then(|| count - self.logged_count.get())
    }

    fn mark_logged(&self, count: u64) {
        self.logged_count.set(count);
        self.postpone();
    }
}

impl Queue {
    /// Logs the warnings that are due. Each reports all records since the previous one of its kind.
    pub(super) fn log_warnings(&self, context: &Context) {
        let (machine, limiter) = (self.machine.borrow(), &context.shard.log_limiter);
        let (Warnings { discarded, deleted, blocked }, counters) = (&self.warnings, machine.counters());
        let (group, log) = (&self.group, &self.partition.log);
        if let Some(records) = discarded.due_increase(counters.discarded)
            && limiter.allows()
        {
            discarded.mark_logged(counters.discarded);
            warn!(%group, partition = %log.name(), records, "a queue without a dead-letter topic gave up records");
        }
        if let Some(records) = deleted.due_increase(counters.deleted)
            && limiter.allows()
        {
            deleted.mark_logged(counters.deleted);
            warn!(%group, partition = %log.name(), records, "records were deleted before a queue had finished them");
        }
        if blocked.is_due()
            && let Some(offset) = machine.blocking_offset()
            && limiter.allows()
        {
            blocked.postpone();
            warn!(%group, partition = %log.name(), offset, "a queue is blocked by the records that wait for one key");
        }
    }
}
