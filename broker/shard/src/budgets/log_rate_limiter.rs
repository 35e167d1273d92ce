//! Rate-limits log messages that clients can trigger, such as those about connections, groups and
//! auto-created topics.
//!
//! Without a limit, any client that can connect could fill the disk with log output and slow down commits on
//! the same disk. Suppressed messages are counted here, and the underlying events are counted by reason in
//! the metrics.

use std::cell::Cell;
use std::time::Duration;

use reactor::Instant;
use tracing::info;

use crate::limits;

/// Counts the messages written and suppressed in the current one-second window.
#[derive(Debug, Default)]
pub struct LogRateLimiter {
    window_start: Cell<Option<Instant>>,
    written: Cell<u32>,
    suppressed: Cell<u64>,
}

impl LogRateLimiter {
    /// Returns whether the caller may log one message now, and counts that message.
    pub fn allows(&self) -> bool {
        let suppressed = self.roll_window(reactor::now());
        if suppressed > 0 {
            info!(suppressed, "suppressed client-triggered log messages");
        }
        self.try_acquire()
    }

    /// Starts a new window if the current one has expired. Returns the number of messages suppressed before
    /// the new window, or 0 if the window is unchanged.
    fn roll_window(&self, now: Instant) -> u64 {
        if self.window_start.get().is_some_and(|start| now.since(start) < Duration::from_secs(1)) {
            return 0;
        }
        self.window_start.set(Some(now));
        self.written.set(0);
        self.suppressed.take()
    }

    fn try_acquire(&self) -> bool {
        if self.written.get() == limits::CLIENT_LOGS_PER_SECOND {
            self.suppressed.set(self.suppressed.get() + 1);
            return false;
        }
        self.written.set(self.written.get() + 1);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_above_the_rate_are_suppressed_and_counted() {
        let (limiter, start) = (LogRateLimiter::default(), reactor::now());
        let lines = |elapsed_ms: u64| {
            let suppressed = limiter.roll_window(start + Duration::from_millis(elapsed_ms));
            (suppressed, (0..1000).filter(|_| limiter.try_acquire()).count() as u32)
        };
        let limit = limits::CLIENT_LOGS_PER_SECOND;
        assert_eq!(lines(0), (0, limit));
        assert_eq!(lines(999), (0, 0));
        assert_eq!(lines(1000), (2000 - u64::from(limit), limit));
    }
}
