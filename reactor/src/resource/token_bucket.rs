//! The rate limiter behind client quotas and the broker's other rate limits.

use std::cell::Cell;
use std::time::Duration;

use crate::time::Instant;

/// A token bucket that earns tokens at a constant rate and holds at most `burst` of them.
///
/// Use [`try_take`](Self::try_take) for work that can be rejected. Use [`charge`](Self::charge) for work that
/// is already done or must not fail: the bucket goes into debt, and the caller delays further work by
/// [`time_to_repay`](Self::time_to_repay).
///
/// The caller supplies the time, so the bucket also works in pure state machines.
#[derive(Debug, Clone)]
pub struct TokenBucket {
    per_second: f64,
    burst: f64,
    debt_max: f64,
    /// The balance as of `updated_at`. A negative balance is a debt.
    tokens: Cell<f64>,
    updated_at: Cell<Instant>,
}

impl TokenBucket {
    /// Creates a full bucket that earns `per_second` tokens per second. Its debt is unlimited.
    pub const fn new(per_second: f64, burst: f64) -> Self {
        Self {
            per_second,
            burst,
            debt_max: f64::INFINITY,
            tokens: Cell::new(burst),
            updated_at: Cell::new(Instant::from_ns(0)),
        }
    }

    /// Forgives any debt beyond `tokens`, which bounds how long past usage is remembered.
    #[must_use]
    pub const fn with_debt_max(mut self, tokens: f64) -> Self {
        self.debt_max = tokens;
        self
    }

    /// Takes over the balance of `previous`, as far as this bucket's limits allow. Use this to change a rate.
    #[must_use]
    pub fn with_balance_of(self, previous: &Self, now: Instant) -> Self {
        self.set_balance(previous.balance(now).min(self.burst), now);
        self
    }

    /// Takes `tokens` if that many are available, and returns whether it did.
    pub fn try_take(&self, tokens: f64, now: Instant) -> bool {
        self.balance(now) >= tokens && self.charge(tokens, now)
    }

    /// Takes `tokens` unconditionally. Returns `false` if that leaves the bucket in debt.
    pub fn charge(&self, tokens: f64, now: Instant) -> bool {
        let balance = self.balance(now) - tokens;
        self.set_balance(balance, now);
        balance >= 0.0
    }

    /// Returns the time until the balance reaches `tokens`, which must not exceed the burst. Returns
    /// [`Duration::MAX`] if the rate is too low for that to happen.
    pub fn time_until(&self, tokens: f64, now: Instant) -> Duration {
        let missing = tokens - self.balance(now);
        if missing <= 0.0 {
            return Duration::ZERO;
        }
        Duration::try_from_secs_f64(missing / self.per_second).unwrap_or(Duration::MAX)
    }

    /// Returns the time until the bucket is out of debt.
    pub fn time_to_repay(&self, now: Instant) -> Duration {
        self.time_until(0.0, now)
    }

    /// Returns whether the bucket is full, and therefore equivalent to a new one.
    pub fn is_full(&self, now: Instant) -> bool {
        self.balance(now) >= self.burst
    }

    fn balance(&self, now: Instant) -> f64 {
        let earned = now.since(self.updated_at.get()).as_secs_f64() * self.per_second;
        (self.tokens.get() + earned).min(self.burst)
    }

    fn set_balance(&self, tokens: f64, now: Instant) {
        self.tokens.set(tokens.max(-self.debt_max));
        self.updated_at.set(self.updated_at.get().max(now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at_ms(ms: u64) -> Instant {
        Instant::from_ns(ms * 1_000_000)
    }

    #[test]
    fn tokens_are_earned_at_the_rate_up_to_the_burst() {
        let bucket = TokenBucket::new(8.0, 4.0);
        let taken_at = |ms| (0..100).filter(|_| bucket.try_take(1.0, at_ms(ms))).count();
        assert_eq!([0, 0, 250, 60_000].map(taken_at), [4, 0, 2, 4]);
        assert_eq!(bucket.time_until(1.0, at_ms(60_000)), Duration::from_millis(125));
        assert!(!bucket.is_full(at_ms(60_499)) && bucket.is_full(at_ms(60_500)));
    }

    #[test]
    fn debt_is_repaid_at_the_rate_and_forgiven_beyond_its_limit() {
        let bucket = TokenBucket::new(8.0, 4.0).with_debt_max(16.0);
        assert!(bucket.charge(4.0, at_ms(0)) && !bucket.charge(8.0, at_ms(0)));
        assert_eq!(bucket.time_to_repay(at_ms(250)), Duration::from_millis(750));
        bucket.charge(1e9, at_ms(250));
        assert_eq!(bucket.time_to_repay(at_ms(250)), Duration::from_secs(2));
    }

    #[test]
    fn debt_survives_a_change_of_rate() {
        let slow = TokenBucket::new(1.0, 1.0);
        slow.charge(11.0, at_ms(0));
        let fast = TokenBucket::new(4.0, 4.0).with_balance_of(&slow, at_ms(2_000));
        assert_eq!(fast.time_to_repay(at_ms(2_000)), Duration::from_secs(2));
    }

    #[test]
    fn zero_rate_never_earns_a_token() {
        let bucket = TokenBucket::new(0.0, 1.0);
        assert!(bucket.try_take(1.0, at_ms(0)) && !bucket.try_take(1.0, at_ms(60_000)));
        assert_eq!(bucket.time_until(1.0, at_ms(60_000)), Duration::MAX);
        assert_eq!(bucket.time_to_repay(at_ms(60_000)), Duration::ZERO);
    }
}
