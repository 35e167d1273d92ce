//! Tracks commit activity, so that background I/O can avoid delaying commits.
//!
//! All shards of a broker share a device, so they share two deadlines: until when commits count as frequent,
//! and until when a low-volume producer counts as active. Each shard updates them about once per second.
//! Reads of old data check the first and writeback checks the second. Nothing ever blocks on them.
//!
//! They also share one [`BandwidthPolicy`]. Each shard reports its use of the disk, and the one that completes a sample
//! publishes the verdict. A shard that finds the policy locked reports later.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use reactor::Instant;

use crate::bandwidth_policy::{BandwidthPolicy, DiskUse};
use crate::limits::{
    BANDWIDTH_INVERSION_US, BANDWIDTH_REPORT_INTERVAL, BANDWIDTH_SAMPLE_INTERVAL, CONGESTED_COMMIT_DELAY,
    FREQUENT_COMMITS, FREQUENT_COMMITS_WINDOW, LIGHT_COMMITS_DURATION_MIN, LIGHT_COMMITS_GAP_MAX,
    LIGHT_COMMITS_LINGER,
};
use crate::types::Weight;

/// Recent commit activity, shared by the shards of one broker. A default instance is private to one shard.
#[derive(Debug, Default)]
pub struct CommitActivity {
    frequent_until_ns: AtomicU64,
    light_until_ns: AtomicU64,
    is_bandwidth_limited: AtomicBool,
    bandwidth: Mutex<BandwidthSampler>,
}

#[derive(Debug, Default)]
struct BandwidthSampler {
    policy: BandwidthPolicy,
    sample: DiskUse,
    sample_start: Instant,
}

/// The reason why the appends of a shard are waiting when a commit becomes durable.
#[derive(Clone, Copy)]
pub(crate) enum DiskWait {
    /// Only for commits. `sync_time` is the lowest recent `latency`.
    Commit { latency: Duration, sync_time: Duration },
    /// For writeback or a checkpoint.
    Writeback,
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
    last_durable_at: Cell<Instant>,
    /// The use of the disk since `reported_at`, apart from the written bytes.
    unreported: Cell<DiskUse>,
    reported_at: Cell<Instant>,
    /// The value of [`reactor::written_file_bytes`] at that time.
    reported_bytes: Cell<u64>,
}

impl CommitRate {
    pub(crate) fn new(activity: Arc<CommitActivity>) -> Self {
        let now = reactor::now();
        Self {
            activity,
            window: Cell::new(now),
            count: Cell::new(0),
            light_run: Cell::new(None),
            last_durable_at: Cell::new(now),
            unreported: Cell::default(),
            reported_at: Cell::new(now),
            reported_bytes: Cell::new(0),
        }
    }

    /// Returns whether the bandwidth of the disk limits its producers.
    pub(crate) fn is_bandwidth_limited(&self) -> bool {
        self.activity.is_bandwidth_limited.load(Ordering::Relaxed)
            != BANDWIDTH_INVERSION_US.inverts(reactor::now())
    }

    /// Records a durable commit, from which the bypass has removed `saved_bytes`.
    pub(crate) fn record_disk_use(&self, wait: DiskWait, saved_bytes: u64, now: Instant) {
        let since_last = now.since(self.last_durable_at.replace(now));
        let (busy, is_congested) = match wait {
            DiskWait::Commit { latency, sync_time } => {
                (latency.min(since_last), latency > 2 * sync_time + CONGESTED_COMMIT_DELAY)
            }
            DiskWait::Writeback => (since_last.min(BANDWIDTH_SAMPLE_INTERVAL), true),
        };
        let congested = if is_congested { busy } else { Duration::ZERO };
        let mut unreported = self.unreported.get();
        unreported += DiskUse { written_bytes: 0, saved_bytes, busy, congested };
        self.unreported.set(unreported);
        self.report_disk_use(now);
    }

    /// Adds the shard's use of the disk to the current sample, unless it has just done so.
    pub(crate) fn report_disk_use(&self, now: Instant) {
        if now.since(self.reported_at.get()) < BANDWIDTH_REPORT_INTERVAL {
            return;
        }
        let Ok(mut sampler) = self.activity.bandwidth.try_lock() else { return };
        self.reported_at.set(now);
        let total_bytes = reactor::written_file_bytes();
        let written_bytes = total_bytes - self.reported_bytes.replace(total_bytes);
        sampler.sample += DiskUse { written_bytes, ..self.unreported.take() };
        let interval = now.since(sampler.sample_start);
        if interval >= BANDWIDTH_SAMPLE_INTERVAL {
            sampler.sample_start = now;
            let sample = std::mem::take(&mut sampler.sample);
            let is_limited = sampler.policy.observe(sample, interval);
            tracing::trace!(?sample, ?interval, is_limited, "sampled the disk's bandwidth");
            self.activity.is_bandwidth_limited.store(is_limited, Ordering::Relaxed);
        }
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
