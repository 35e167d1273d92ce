//! Whether other use of the device should keep out of the way of commits.
//!
//! All shards of a broker share a device, so they share two marks: the moment until which commits count as frequent, and the one
//! until which some are of somebody who sends little and waits for them. A shard moves each about once a second; whoever reads old
//! data looks at the first, writeback at the second. Nothing waits for them.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use reactor::Instant;

use crate::limits::{
    FREQUENT_COMMITS, FREQUENT_COMMITS_WINDOW, LIGHT_COMMITS_APART, LIGHT_COMMITS_FROM, LIGHT_COMMITS_KEPT,
};
use crate::shares::Weight;

/// The marks that the shards of one broker share. Those made by default are a shard's own.
#[derive(Debug, Default)]
pub struct CommitMarks {
    frequent_until_ns: AtomicU64,
    light_until_ns: AtomicU64,
}

impl CommitMarks {
    /// Whether some shard has committed often, just now.
    pub fn are_frequent(&self, now: Instant) -> bool {
        self.frequent_until_ns.load(Ordering::Relaxed) > now.as_ns()
    }

    /// Whether some shard has committed for somebody who sends little, just now.
    pub(crate) fn are_light(&self, now: Instant) -> bool {
        self.light_until_ns.load(Ordering::Relaxed) > now.as_ns()
    }
}

/// How often one shard commits.
#[derive(Debug)]
pub(crate) struct CommitRate {
    marks: Arc<CommitMarks>,
    window: Cell<Instant>,
    count: Cell<u32>,
    /// When the light commits of late began, and the last of them.
    light: Cell<Option<(Instant, Instant)>>,
}

impl CommitRate {
    pub(crate) fn new(marks: Arc<CommitMarks>) -> Self {
        Self { marks, window: Cell::new(reactor::now()), count: Cell::new(0), light: Cell::new(None) }
    }

    /// Whether somebody who sends little waits for commits of late, on any shard.
    pub(crate) fn is_light(&self, now: Instant) -> bool {
        self.marks.are_light(now)
    }

    /// Whether a light commit is one of several. Whoever is going to send much is light, too, with what he sends first, for some
    /// milliseconds.
    fn is_somebody_light(&self, now: Instant) -> bool {
        let known = self.light.get().filter(|(_, last)| now.since(*last) < LIGHT_COMMITS_APART);
        let began = known.map_or(now, |(began, _)| began);
        self.light.set(Some((began, now)));
        now.since(began) >= LIGHT_COMMITS_FROM
    }

    /// Counts a commit, which may be light for one of its appends.
    pub(crate) fn count(&self, now: Instant, weight: Weight) {
        let waits_on = weight == Weight::Light && self.is_somebody_light(now);
        if waits_on && !self.marks.are_light(now + LIGHT_COMMITS_KEPT / 2) {
            let until = now + LIGHT_COMMITS_KEPT;
            self.marks.light_until_ns.fetch_max(until.as_ns(), Ordering::Relaxed);
        }
        if now.since(self.window.get()) >= FREQUENT_COMMITS_WINDOW {
            self.window.set(now);
            self.count.set(0);
        }
        self.count.set(self.count.get() + 1);
        if self.count.get() == FREQUENT_COMMITS {
            // Until the next window has had the time to fill, too.
            let until = now + 2 * FREQUENT_COMMITS_WINDOW;
            self.marks.frequent_until_ns.fetch_max(until.as_ns(), Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_commits_are_not_frequent_and_many_are_for_a_while() {
        let marks = Arc::new(CommitMarks::default());
        let (one, other) = (CommitRate::new(Arc::clone(&marks)), CommitRate::new(Arc::clone(&marks)));
        let mut now = reactor::now();
        for _ in 0..4 * FREQUENT_COMMITS {
            one.count(now, Weight::Heavy);
            other.count(now, Weight::Heavy);
            assert!(!marks.are_frequent(now));
            now = now + FREQUENT_COMMITS_WINDOW / (FREQUENT_COMMITS - 2);
        }
        for since in 0..40 * FREQUENT_COMMITS {
            other.count(now, Weight::Heavy);
            assert!(marks.are_frequent(now) || since < 2 * FREQUENT_COMMITS, "after {since} commits");
            now = now + FREQUENT_COMMITS_WINDOW / (2 * FREQUENT_COMMITS);
        }
        assert!(!marks.are_frequent(now + 2 * FREQUENT_COMMITS_WINDOW));
        assert!(!marks.are_light(now));
    }

    #[test]
    fn a_light_commit_is_kept_out_of_the_way_of_for_a_while() {
        let marks = Arc::new(CommitMarks::default());
        let rate = CommitRate::new(Arc::clone(&marks));
        let mut now = reactor::now();
        rate.count(now, Weight::Light);
        for _ in 0..20 {
            now = now + LIGHT_COMMITS_KEPT / 5;
            rate.count(now, Weight::Light);
            assert!(marks.are_light(now + LIGHT_COMMITS_KEPT / 3));
        }
        assert!(!marks.are_light(now + LIGHT_COMMITS_KEPT));
    }

    #[test]
    fn what_a_heavy_producer_sends_first_is_nobody_light() {
        let marks = Arc::new(CommitMarks::default());
        let rate = CommitRate::new(Arc::clone(&marks));
        let mut now = reactor::now();
        for _ in 0..10 {
            for _ in 0..10 {
                rate.count(now, Weight::Light);
                now = now + LIGHT_COMMITS_FROM / 20;
            }
            assert!(!marks.are_light(now));
            now = now + LIGHT_COMMITS_APART;
        }
    }
}
