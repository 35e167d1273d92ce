//! Retries of transient errors, such as a broker restart or a full disk. The user is notified when an error
//! persists and when it clears.

use std::thread;
use std::time::{Duration, Instant};

use wire::kafka::ErrorCode;

use crate::error::CliError;
use crate::interrupt;
use crate::output::note;

/// How long commands that must terminate keep retrying. Matches the default `delivery.timeout.ms` of the Java
/// producer.
pub const RETRY_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_BACKOFF: Duration = Duration::from_millis(200);
/// Errors that clear sooner than this are not reported.
const REPORT_DELAY: Duration = Duration::from_secs(1);

/// How long to wait for a coordinator to be elected and to load its log.
const COORDINATOR_WAIT: Duration = Duration::from_secs(30);

/// Retries `attempt` while the broker returns a retriable error, for up to [`COORDINATOR_WAIT`].
pub fn with_retries<T>(mut attempt: impl FnMut() -> Result<T, CliError>) -> Result<T, CliError> {
    let mut retry = RetryState::new(Some(COORDINATOR_WAIT));
    loop {
        match attempt() {
            Err(error @ CliError::Rejected { .. }) if error.is_transient() => retry.back_off(error)?,
            outcome => return outcome.inspect(|_| retry.reset()),
        }
    }
}

/// Tracks how long an operation has been failing and whether that has been reported.
#[derive(Debug, Default)]
pub struct RetryState {
    /// How long to keep retrying, or `None` to retry forever.
    limit: Option<Duration>,
    failing_since: Option<Instant>,
    reported: bool,
}

impl RetryState {
    /// Creates a retry state that gives up after `limit`, or never for `None`.
    pub fn new(limit: Option<Duration>) -> Self {
        Self { limit, failing_since: None, reported: false }
    }

    /// Records a failure and sleeps before the next attempt.
    ///
    /// # Errors
    /// Returns `error` once the limit has elapsed, or [`CliError::Interrupted`] after an interrupt.
    pub fn back_off(&mut self, error: CliError) -> Result<(), CliError> {
        interrupt::check()?;
        let elapsed = self.failing_since.get_or_insert_with(Instant::now).elapsed();
        if self.limit.is_some_and(|limit| elapsed >= limit) {
            return Err(error);
        }
        if elapsed >= REPORT_DELAY && !std::mem::replace(&mut self.reported, true) {
            let how_long =
                self.limit.map_or_else(String::new, |limit| format!(" for up to {} s", limit.as_secs()));
            note(&format!("{}; retrying{how_long}", error.cause()));
        }
        thread::sleep(RETRY_BACKOFF);
        Ok(())
    }

    /// Like [`Self::back_off`], but once the limit has elapsed it makes a broker error non-transient, so that
    /// outer loops do not retry it again.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::back_off`].
    pub fn back_off_or_fail(&mut self, error: CliError) -> Result<(), CliError> {
        self.back_off(error).map_err(|error| match error {
            CliError::Rejected { .. } => CliError::Failed(error.to_string()),
            other => other,
        })
    }

    /// Sleeps for `throttle_time_ms` if `outcome` is `THROTTLING_QUOTA_EXCEEDED`. Returns whether it did, in which
    /// case the request should be sent again.
    ///
    /// # Errors
    /// Returns any other error in `outcome`, and fails in the same cases as [`Self::back_off`].
    pub fn wait_if_throttled(
        &mut self,
        outcome: Result<(), CliError>,
        throttle_time_ms: i32,
    ) -> Result<bool, CliError> {
        match outcome {
            Err(error @ CliError::Rejected { code, .. })
                if code == ErrorCode::ThrottlingQuotaExceeded.code() =>
            {
                let resume_at = Instant::now() + Duration::from_millis(throttle_time_ms.max(0) as u64);
                let deadline =
                    self.limit.map(|limit| *self.failing_since.get_or_insert_with(Instant::now) + limit);
                self.back_off(error)?;
                while Instant::now() < deadline.map_or(resume_at, |deadline| deadline.min(resume_at)) {
                    interrupt::check()?;
                    thread::sleep(RETRY_BACKOFF);
                }
                Ok(true)
            }
            outcome => outcome.map(|()| false),
        }
    }

    /// Records a success, reporting the recovery if the failure was reported.
    pub fn reset(&mut self) {
        if self.reported {
            note("recovered; continuing");
        }
        (self.failing_since, self.reported) = (None, false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exhausted_error_is_no_longer_transient() {
        let error = || CliError::Rejected { context: "partition 0".to_owned(), code: 56, message: None };
        let mut retry = RetryState::new(Some(RETRY_BACKOFF));
        assert!(error().is_transient() && retry.back_off_or_fail(error()).is_ok());
        assert!(!retry.back_off_or_fail(error()).unwrap_err().is_transient());
    }

    #[test]
    fn returns_error_after_limit_and_restarts_after_reset() {
        let error = || CliError::Protocol("no".to_owned());
        let mut retry = RetryState::new(Some(RETRY_BACKOFF));
        assert!(retry.back_off(error()).is_ok());
        assert!(matches!(retry.back_off(error()), Err(CliError::Protocol(_))));
        retry.reset();
        assert!(retry.back_off(error()).is_ok());
    }
}
