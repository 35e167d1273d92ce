//! Decides when to ask a token endpoint again.
//!
//! A token is replaced after half of its lifetime. The other half is the time for which the endpoint may be down
//! without any effect on the client.

use std::time::{Duration, Instant};

use crate::limits::TOKEN_RETRY_DELAY;

/// The outcomes of the requests to one endpoint.
#[derive(Default)]
pub(super) struct TokenCache {
    /// The latest token and its expiry.
    token: Option<(String, Instant)>,
    /// The reason why the last request failed, if it did.
    failure: Option<String>,
    last_request: Option<Instant>,
    /// The time from the last request to the next.
    interval: Duration,
}

impl TokenCache {
    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.last_request.is_none_or(|last| now >= last + self.interval)
    }

    /// Records the outcome of a request: a token and its lifetime, or an error message.
    pub(super) fn record(&mut self, outcome: Result<(String, Duration), String>, now: Instant) {
        self.last_request = Some(now);
        (self.failure, self.interval) = match outcome {
            Ok((token, lifetime)) => {
                self.token = Some((token, now + lifetime));
                (None, lifetime / 2)
            }
            Err(reason) => (Some(reason), TOKEN_RETRY_DELAY),
        };
    }

    /// Brings the next request forward, but not so far that failing logins could flood the endpoint.
    pub(super) fn refresh_soon(&mut self) {
        self.interval = self.interval.min(TOKEN_RETRY_DELAY);
    }

    /// Returns the latest token unless it has expired.
    pub(super) fn token(&self, now: Instant) -> Result<String, String> {
        match &self.token {
            Some((token, expiry)) if now < *expiry => Ok(token.clone()),
            _ => Err(self.failure.clone().unwrap_or_else(|| "the token has expired".to_owned())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a cache with a token that lasts 100 s, and a function from seconds since then to an instant.
    fn filled() -> (TokenCache, impl Fn(u64) -> Instant) {
        let (mut cache, start) = (TokenCache::default(), Instant::now());
        assert!(cache.is_due(start));
        cache.record(Ok(("first".to_owned(), Duration::from_secs(100))), start);
        (cache, move |seconds| start + Duration::from_secs(seconds))
    }

    #[test]
    fn token_is_due_at_half_its_lifetime_and_outlasts_failures_until_it_expires() {
        let (mut cache, at) = filled();
        assert!(!cache.is_due(at(49)) && cache.is_due(at(50)));
        cache.record(Err("down".to_owned()), at(50));
        assert!(!cache.is_due(at(54)) && cache.is_due(at(55)));
        assert_eq!(cache.token(at(99)).unwrap(), "first");
        assert_eq!(cache.token(at(100)).unwrap_err(), "down");
    }

    #[test]
    fn rejected_token_is_replaced_after_the_retry_delay() {
        let (mut cache, at) = filled();
        cache.refresh_soon();
        assert!(!cache.is_due(at(4)) && cache.is_due(at(5)));
    }
}
