//! Rate-limits log messages that clients can trigger, such as those about connections, groups and
//! auto-created topics.
//!
//! Without a limit, any client that can connect could fill the disk with log output and slow down commits on
//! the same disk. Suppressed messages are counted here, and the underlying events are counted by reason in
//! the metrics.

use std::cell::Cell;

use reactor::Instant;
use reactor::resource::TokenBucket;
use tracing::info;

use crate::limits::CLIENT_LOGS_PER_SECOND;

/// Allows [`CLIENT_LOGS_PER_SECOND`] messages per second, and reports at most once per second how many it has
/// suppressed.
#[derive(Debug)]
pub struct LogRateLimiter {
    messages: TokenBucket,
    reports: TokenBucket,
    suppressed: Cell<u64>,
}

impl Default for LogRateLimiter {
    fn default() -> Self {
        let per_second = f64::from(CLIENT_LOGS_PER_SECOND);
        Self {
            messages: TokenBucket::new(per_second, per_second),
            reports: TokenBucket::new(1.0, 1.0),
            suppressed: Cell::new(0),
        }
    }
}

impl LogRateLimiter {
    /// Returns whether the caller may log one message now, and counts that message.
    pub fn allows(&self) -> bool {
        self.allows_at(reactor::now())
    }

    fn allows_at(&self, now: Instant) -> bool {
        if !self.messages.try_take(1.0, now) {
            self.suppressed.set(self.suppressed.get() + 1);
            return false;
        }
        if self.suppressed.get() > 0 && self.reports.try_take(1.0, now) {
            let suppressed = self.suppressed.take();
            info!(suppressed, "suppressed client-triggered log messages");
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn messages_above_the_rate_are_suppressed_and_counted() {
        let (limiter, start) = (LogRateLimiter::default(), reactor::now());
        let allowed_and_unreported = |elapsed_ms: u64| {
            let now = start + Duration::from_millis(elapsed_ms);
            ((0..1000).filter(|_| limiter.allows_at(now)).count() as u64, limiter.suppressed.get())
        };
        let limit = u64::from(CLIENT_LOGS_PER_SECOND);
        assert_eq!(allowed_and_unreported(0), (limit, 1000 - limit));
        assert_eq!(allowed_and_unreported(500), (limit / 2, 1000 - limit / 2));
        assert_eq!(allowed_and_unreported(1000), (limit / 2, 2000 - limit), "one report per second");
    }
}
