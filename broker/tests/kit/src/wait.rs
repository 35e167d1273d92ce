//! Waits for a condition by polling it.

use std::time::{Duration, Instant};

use crate::records::TIMEOUT;

/// The time allowed for a startup, a command, or background work such as an upload, even on a busy machine.
pub const LONG_TIMEOUT: Duration = Duration::from_secs(90);
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(150);

/// Calls `attempt` until it succeeds. Returns its last error once `timeout` has passed.
///
/// The pause between attempts grows with their duration, so that attempts that run a command leave the CPU to the
/// broker.
pub fn retry<T, E>(timeout: Duration, mut attempt: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    let deadline = Instant::now() + timeout;
    loop {
        let started = Instant::now();
        let result = attempt();
        if result.is_ok() || Instant::now() >= deadline {
            return result;
        }
        std::thread::sleep((4 * started.elapsed()).clamp(PAUSE_MIN, PAUSE_MAX));
    }
}

/// Waits until `condition` holds. Panics with the description `what` after [`TIMEOUT`].
///
/// That is shorter than the broker's default lock and session timeouts, so their expiry cannot pass a test.
#[track_caller]
pub fn eventually(what: &str, condition: impl FnMut() -> bool) {
    eventually_within(TIMEOUT, what, condition);
}

/// Like [`eventually`], with another timeout.
#[track_caller]
pub fn eventually_within(timeout: Duration, what: &str, mut condition: impl FnMut() -> bool) {
    let held = retry(timeout, || condition().then_some(()).ok_or(()));
    assert!(held.is_ok(), "timed out after {timeout:?} waiting until {what}");
}
