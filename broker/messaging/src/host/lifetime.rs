//! Decides when a queue without consumers is deleted, because it is auto-delete or has `x-expires`.

use std::time::Duration;

use reactor::Instant;

use crate::limits::RESUBSCRIPTION_GRACE;

/// The use of a queue, as seen by one host. After a failover, the next host learns only whether it has had a consumer.
#[derive(Clone, Copy)]
pub(super) struct Lifetime {
    last_used: Instant,
    kept_until: Instant,
    has_had_consumer: bool,
}

impl Lifetime {
    pub(super) fn new(now: Instant) -> Self {
        Self { last_used: now, kept_until: now, has_had_consumer: false }
    }

    /// Records a declaration, a `basic.get` or a new value of `x-expires`.
    pub(super) fn used(&mut self, now: Instant) {
        self.last_used = now;
    }

    pub(super) fn consumer_left(&mut self, now: Instant) {
        (self.last_used, self.has_had_consumer) = (now, true);
    }

    pub(super) fn has_had_consumer(&self) -> bool {
        self.has_had_consumer
    }

    /// Keeps the queue for consumers that may have lost their subscriptions at `since`.
    pub(super) fn expect_resubscriptions(&mut self, since: Instant) {
        self.keep_until(since + RESUBSCRIPTION_GRACE);
    }

    pub(super) fn keep_until(&mut self, time: Instant) {
        self.kept_until = self.kept_until.max(time);
    }

    /// Returns when the queue is to be deleted, provided that it has no consumers until then.
    pub(super) fn deadline(&self, is_auto_delete: bool, expires_ms: Option<i64>) -> Option<Instant> {
        let unused_for = if is_auto_delete && self.has_had_consumer { 0 } else { expires_ms? };
        Some(after_ms(self.last_used, unused_for).max(self.kept_until))
    }
}

/// Adds a duration that a client has chosen. It is limited to about 35 years, so that the sum cannot overflow.
pub(super) fn after_ms(start: Instant, duration_ms: i64) -> Instant {
    start + Duration::from_millis(duration_ms.clamp(0, 1 << 40) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: i64) -> Instant {
        after_ms(Instant::default(), ms)
    }

    #[test]
    fn auto_delete_needs_a_consumer_and_waits_for_resubscriptions() {
        let mut lifetime = Lifetime::new(at(0));
        assert_eq!(lifetime.deadline(true, None), None);
        lifetime.consumer_left(at(10));
        assert_eq!(lifetime.deadline(true, None), Some(at(10)));
        assert_eq!(lifetime.deadline(false, None), None);
        lifetime.expect_resubscriptions(at(0));
        assert_eq!(lifetime.deadline(true, None), Some(at(0) + RESUBSCRIPTION_GRACE));
    }

    #[test]
    fn use_restarts_the_expiry() {
        let mut lifetime = Lifetime::new(at(0));
        assert_eq!(lifetime.deadline(true, Some(100)), Some(at(100)));
        lifetime.used(at(50));
        assert_eq!(lifetime.deadline(false, Some(100)), Some(at(150)));
        assert!(lifetime.deadline(false, Some(i64::MAX)) > Some(at(150)));
    }
}
