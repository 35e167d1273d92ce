//! Delays a commit briefly for the clients that the previous commit has released.
//!
//! Clients that wait for their acknowledgements otherwise settle into two groups that take turns: each arrives
//! just after the other's commit has started, and so waits for two syncs. A short wait merges the groups. A lone
//! request never waits, and waits that gather too little become exponentially rarer.

use std::time::Duration;

use reactor::Instant;

/// Decides how long the open commit waits for more entries.
#[derive(Default)]
pub(super) struct Linger {
    until: Instant,
    /// The number of entries that ends the wait.
    expected_entries: usize,
    /// The number of entries at the start of the current wait.
    initial_entries: Option<usize>,
    /// The number of commits that did not wait after the last useless wait, and how many of them remain.
    backoff: u64,
    skips_left: u64,
}

impl Linger {
    /// Records a commit that became durable. `entries` counts its own entries and those staged behind it.
    pub(super) fn record_commit(&mut self, entries: usize, latency: Duration, now: Instant) {
        let max = Duration::from_micros(reactor::experiment("linger_us", 250));
        let wait = (latency * reactor::experiment("linger_pct", 25) as u32 / 100).min(max);
        let is_useful = wait >= Duration::from_micros(reactor::experiment("linger_min_us", 100));
        self.until = now + wait;
        self.expected_entries = if self.skips_left == 0 && is_useful { entries } else { 0 };
        self.skips_left = self.skips_left.saturating_sub(1);
    }

    /// Returns until when an open commit with `entries` should wait, or `None` if it should start now.
    pub(super) fn deadline(&mut self, entries: usize, now: Instant) -> Option<Instant> {
        if entries < self.expected_entries && now < self.until {
            self.initial_entries.get_or_insert(entries);
            return Some(self.until);
        }
        None
    }

    /// Records that the open commit was sealed with `entries`.
    pub(super) fn record_seal(&mut self, entries: usize) {
        if let Some(initial) = self.initial_entries.take() {
            let has_gained = entries >= self.expected_entries || 2 * entries >= 3 * initial;
            let max = reactor::experiment("linger_backoff", 255);
            self.backoff = if has_gained { self.backoff / 2 } else { (2 * self.backoff + 1).min(max) };
            self.skips_left = if has_gained { 0 } else { self.backoff };
        }
        self.expected_entries = 0;
    }
}
