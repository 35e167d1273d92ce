//! The virtual clock of the simulation on this thread.

use std::cell::Cell;

thread_local! {
    /// The virtual time in nanoseconds, or 0 if no simulation is running.
    static NOW: Cell<u64> = const { Cell::new(0) };
    /// The skew that applies to all wall clocks.
    static GLOBAL_SKEW_MS: Cell<i64> = const { Cell::new(0) };
}

/// The virtual time at which a simulation starts.
pub(super) const START_NS: u64 = 1_000_000_000;
/// The wall clock time at the start of a simulation, a day in 2026.
const WALL_START_MS: u64 = 1_790_000_000_000;

/// Returns the virtual time in nanoseconds, or `None` if no simulation is running on this thread.
pub(crate) fn now_ns() -> Option<u64> {
    let now = NOW.get();
    (now != 0).then_some(now)
}

/// The skew and drift of one machine's wall clock relative to the others.
#[derive(Clone, Copy, Default)]
pub(crate) struct WallClock {
    pub(super) skew_ms: i64,
    pub(super) drift_ppm: i64,
    /// The virtual time at which the skew was exactly `skew_ms`.
    pub(super) since_ns: u64,
}

impl WallClock {
    /// Returns the clock's reading at virtual time `now_ns`.
    pub(super) fn read_ms(self, now_ns: u64) -> i64 {
        let elapsed_ms = ((now_ns - self.since_ns) / 1_000_000) as i64;
        true_time_ms(now_ns) + GLOBAL_SKEW_MS.get() + self.skew_ms + elapsed_ms * self.drift_ppm / 1_000_000
    }
}

/// Returns the true wall clock time at virtual time `now_ns`.
pub(super) fn true_time_ms(now_ns: u64) -> i64 {
    (WALL_START_MS + now_ns / 1_000_000) as i64
}

pub(super) fn set_global_skew(ms: i64) {
    GLOBAL_SKEW_MS.set(ms);
}

pub(super) fn set(now_ns: u64) {
    assert!(now_ns >= NOW.get(), "virtual time must not go backward");
    NOW.set(now_ns);
}

pub(super) fn start() {
    assert_eq!(NOW.get(), 0, "a simulation is already running on this thread");
    NOW.set(START_NS);
    GLOBAL_SKEW_MS.set(0);
}

pub(super) fn stop() {
    NOW.set(0);
}
