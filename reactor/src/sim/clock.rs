//! Virtual time of the simulation that runs on this thread.

use std::cell::Cell;

thread_local! {
    /// 0: no simulation runs here.
    static NOW: Cell<u64> = const { Cell::new(0) };
    /// By how much the wall clock is wrong.
    static WRONG_MS: Cell<i64> = const { Cell::new(0) };
}

/// The clock's first moment.
pub(super) const START_NS: u64 = 1_000_000_000;
/// The wall clock's reading then: some day in 2026.
const WALL_START_MS: u64 = 1_790_000_000_000;

/// Nanoseconds of virtual time, if a simulation runs on this thread.
pub(crate) fn now_ns() -> Option<u64> {
    let now = NOW.get();
    (now != 0).then_some(now)
}

/// How one machine's wall clock differs from those of all.
#[derive(Clone, Copy, Default)]
pub(crate) struct WallClock {
    pub(super) wrong_ms: i64,
    pub(super) drift_ppm: i64,
    /// When it was wrong by just that.
    pub(super) since_ns: u64,
}

impl WallClock {
    /// Its reading at a virtual moment.
    pub(super) fn read_ms(self, now_ns: u64) -> i64 {
        let passed_ms = ((now_ns - self.since_ns) / 1_000_000) as i64;
        right_ms(now_ns) + WRONG_MS.get() + self.wrong_ms + passed_ms * self.drift_ppm / 1_000_000
    }
}

/// What it would be if the clock were right.
pub(super) fn right_ms(now_ns: u64) -> i64 {
    (WALL_START_MS + now_ns / 1_000_000) as i64
}

pub(super) fn set_wrong_by(ms: i64) {
    WRONG_MS.set(ms);
}

pub(super) fn set(now_ns: u64) {
    assert!(now_ns >= NOW.get(), "time does not run backwards");
    NOW.set(now_ns);
}

pub(super) fn start() {
    assert_eq!(NOW.get(), 0, "a simulation already runs on this thread");
    NOW.set(START_NS);
    WRONG_MS.set(0);
}

pub(super) fn stop() {
    NOW.set(0);
}
