//! Tracks commit activity, so that background I/O can avoid delaying commits.
//!
//! All shards of a broker share a device, so they share two deadlines: until when commits count as frequent,
//! and until when a low-volume producer counts as active. Each shard updates them about once per second.
//! Reads of old data check the first and writeback checks the second. Nothing ever blocks on them.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use reactor::Instant;

use crate::limits::{
    FREQUENT_COMMITS, FREQUENT_COMMITS_WINDOW, LIGHT_COMMITS_DURATION_MIN, LIGHT_COMMITS_GAP_MAX,
    LIGHT_COMMITS_LINGER,
};
use crate::types::Weight;

/// Recent commit activity, shared by the shards of one broker. A default instance is private to one shard.
#[derive(Debug, Default)]
pub struct CommitActivity {
    frequent_until_ns: AtomicU64,
    light_until_ns: AtomicU64,
}

impl CommitActivity {
    /// Returns whether any shard has recently committed frequently.
    pub fn is_frequent(&self, now: Instant) -> bool {
        self.frequent_until_ns.load(Ordering::Relaxed) > now.as_ns()
    }

    /// Returns whether any shard has recently committed for a low-volume producer.
    pub(crate) fn has_light_producer(&self, now: Instant) -> bool {
        self.light_until_ns.load(Ordering::Relaxed) > now.as_ns()
    }
}

/// Measures one shard's commit rate and publishes it to [`CommitActivity`].
#[derive(Debug)]
pub(crate) struct CommitRate {
    activity: Arc<CommitActivity>,
    /// The start of the current counting window. `count` is the number of commits in it.
    window: Cell<Instant>,
    count: Cell<u32>,
    /// The times of the first and the latest commit in the current run of light commits.
    light_run: Cell<Option<(Instant, Instant)>>,
}

impl CommitRate {
    pub(crate) fn new(activity: Arc<CommitActivity>) -> Self {
        Self { activity, window: Cell::new(reactor::now()), count: Cell::new(0), light_run: Cell::new(None) }
    }

    /// Returns whether any shard has recently committed for a low-volume producer.
    pub(crate) fn has_light_producer(&self, now: Instant) -> bool {
        self.activity.has_light_producer(now)
    }

    /// Records a light commit, and returns whether light commits have been going on for a while. Even a
    /// high-volume producer counts as light for its first few milliseconds.
    fn extend_light_run(&self, now: Instant) -> bool {
        let run = self.light_run.get().filter(|(_, last)| now.since(*last) < LIGHT_COMMITS_GAP_MAX);
        let began = run.map_or(now, |(began, _)| began);
        self.light_run.set(Some((began, now)));
        now.since(began) >= LIGHT_COMMITS_DURATION_MIN
    }

    /// Records a commit. Its weight is light if any of its appends is.
    pub(crate) fn record_commit(&self, now: Instant, weight: Weight) {
        let is_sustained = weight == Weight::Light && self.extend_light_run(now);
        if is_sustained && !self.activity.has_light_producer(now + LIGHT_COMMITS_LINGER / 2) {
            let until = now + LIGHT_COMMITS_LINGER;
            self.activity.light_until_ns.fetch_max(until.as_ns(), Ordering::Relaxed);
        }
        if now.since(self.window.get()) >= FREQUENT_COMMITS_WINDOW {
            self.window.set(now);
            self.count.set(0);
        }
        self.count.set(self.count.get() + 1);
        if self.count.get() == FREQUENT_COMMITS {
            // Stay frequent until the next window has had time to fill.
            let until = now + 2 * FREQUENT_COMMITS_WINDOW;
            self.activity.frequent_until_ns.fetch_max(until.as_ns(), Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commits_are_frequent_only_above_threshold() {
        let activity = Arc::new(CommitActivity::default());
        let (one, other) = (CommitRate::new(Arc::clone(&activity)), CommitRate::new(Arc::clone(&activity)));
        let mut now = reactor::now();
        for _ in 0..4 * FREQUENT_COMMITS {
            one.record_commit(now, Weight::Heavy);
            other.record_commit(now, Weight::Heavy);
            assert!(!activity.is_frequent(now));
            now = now + FREQUENT_COMMITS_WINDOW / (FREQUENT_COMMITS - 2);
        }
        for since in 0..40 * FREQUENT_COMMITS {
            other.record_commit(now, Weight::Heavy);
            assert!(activity.is_frequent(now) || since < 2 * FREQUENT_COMMITS, "after {since} commits");
            now = now + FREQUENT_COMMITS_WINDOW / (2 * FREQUENT_COMMITS);
        }
        assert!(!activity.is_frequent(now + 2 * FREQUENT_COMMITS_WINDOW));
        assert!(!activity.has_light_producer(now));
    }

    #[test]
    fn light_producer_stays_active_until_linger_expires() {
        let activity = Arc::new(CommitActivity::default());
        let rate = CommitRate::new(Arc::clone(&activity));
        let mut now = reactor::now();
        rate.record_commit(now, Weight::Light);
        for _ in 0..20 {
            now = now + LIGHT_COMMITS_LINGER / 5;
            rate.record_commit(now, Weight::Light);
            assert!(activity.has_light_producer(now + LIGHT_COMMITS_LINGER / 3));
        }
        assert!(!activity.has_light_producer(now + LIGHT_COMMITS_LINGER));
    }

    #[test]
    fn short_burst_of_light_commits_is_ignored() {
        let activity = Arc::new(CommitActivity::default());
        let rate = CommitRate::new(Arc::clone(&activity));
        let mut now = reactor::now();
        for _ in 0..10 {
            for _ in 0..10 {
                rate.record_commit(now, Weight::Light);
                now = now + LIGHT_COMMITS_DURATION_MIN / 20;
            }
            assert!(!activity.has_light_producer(now));
            now = now + LIGHT_COMMITS_GAP_MAX;
        }
    }
}
