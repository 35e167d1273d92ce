//! Waits for a condition by polling it.

use std::time::{Duration, Instant};

/// The time allowed for a condition or a command, even on a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(90);
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(150);

/// Calls `attempt` until it returns a value. Returns `None` if there is none within `timeout`.
///
/// The pause between attempts grows with their duration, so that an attempt that runs a command leaves the CPU
/// to the broker.
#[must_use]
pub fn poll_for<T>(timeout: Duration, mut attempt: impl FnMut() -> Option<T>) -> Option<T> {
    let deadline = Instant::now() + timeout;
    loop {
        let started = Instant::now();
        let value = attempt();
        if value.is_some() || Instant::now() >= deadline {
            return value;
        }
        std::thread::sleep((4 * started.elapsed()).clamp(PAUSE_MIN, PAUSE_MAX));
    }
}

/// Waits until `condition` holds. Panics with the description `what` after 90 seconds.
#[track_caller]
pub fn eventually(what: &str, condition: impl FnMut() -> bool) {
    eventually_within(TIMEOUT, what, condition);
}

/// Like [`eventually`], for a condition that takes longer, or that must hold before a timer of the broker expires.
#[track_caller]
pub fn eventually_within(timeout: Duration, what: &str, mut condition: impl FnMut() -> bool) {
    let held = poll_for(timeout, || condition().then_some(()));
    assert!(held.is_some(), "timed out after {timeout:?} waiting until {what}");
}
