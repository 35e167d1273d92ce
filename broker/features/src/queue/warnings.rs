//! Warns about the expired locks of a queue, and about a key that blocks it.

use std::cell::Cell;

use broker_server::context::Context;
use tracing::warn;

use super::handle::Queue;
use super::journal::now_ms;

/// The shortest time between two warnings of the same kind about one queue.
const WARNING_INTERVAL_MS: i64 = 60_000;
/// The time without an expired lock after which the earlier ones are no longer reported.
const LOCK_EXPIRY_MEMORY_MS: i64 = 300_000;

/// The warnings that have been logged about one queue.
#[derive(Default)]
pub(super) struct Warnings {
    blocked: Warning,
    lock_expired: Warning,
    pub(super) lock_expiries: Cell<LockExpiries>,
}

/// Counts expired locks for as long as they keep expiring, so that a problem that is over is not reported.
#[derive(Clone, Copy, Default)]
pub(super) struct LockExpiries {
    total: u64,
    recent: u64,
    /// The monotonic time at which `recent` is forgotten.
    forget_ms: i64,
}

impl Warnings {
    /// Exchanges the contents of two values.
    pub(super) fn swap(&self, other: &Self) {
        for (own, other) in [(&self.blocked, &other.blocked), (&self.lock_expired, &other.lock_expired)] {
            own.next_ms.swap(&other.next_ms);
            own.logged_count.swap(&other.logged_count);
        }
        self.lock_expiries.swap(&other.lock_expiries);
    }
}

impl LockExpiries {
    pub(super) fn recent(self, now_ms: i64) -> u64 {
        if now_ms < self.forget_ms { self.recent } else { 0 }
    }

    fn with_total(self, total: u64, now_ms: i64) -> Self {
        if total <= self.total {
            return self;
        }
        let recent = self.recent(now_ms) + total - self.total;
        Self { total, recent, forget_ms: now_ms + LOCK_EXPIRY_MEMORY_MS }
    }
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
    /// Returns whether a warning can become due without any change of the queue.
    pub(super) fn may_warn(&self) -> bool {
        let machine = self.machine.borrow();
        let is_unlogged = machine.counters().lock_expired > self.warnings.lock_expired.logged_count.get();
        machine.blocking_offset().is_some() || (is_unlogged && self.driver.rules().warns_of_expired_locks)
    }

    /// Logs the warnings that are due. Each reports all records since the previous one of its kind.
    pub(super) fn log_warnings(&self, context: &Context) {
        let (machine, limiter) = (self.machine.borrow(), &context.shard.log_limiter);
        let (Warnings { blocked, lock_expired, lock_expiries }, counters) =
            (&self.warnings, machine.counters());
        let (group, log) = (&self.group, &self.partition.log);
        lock_expiries.set(lock_expiries.get().with_total(counters.lock_expired, now_ms()));
        if let Some(records) = lock_expired.due_increase(counters.lock_expired)
            && self.driver.rules().warns_of_expired_locks
            && limiter.allows()
        {
            lock_expired.mark_logged(counters.lock_expired);
            warn!(%group, partition = %log.name(), records, "locks expired before the records were acknowledged");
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expired_locks_are_forgotten_after_a_quiet_period() {
        let expiries = LockExpiries::default().with_total(3, 0).with_total(5, 10).with_total(5, 20);
        let quiet_ms = 10 + LOCK_EXPIRY_MEMORY_MS;
        assert_eq!((expiries.recent(quiet_ms - 1), expiries.recent(quiet_ms)), (5, 0));
        assert_eq!(expiries.with_total(6, quiet_ms).recent(quiet_ms), 1);
    }
}
