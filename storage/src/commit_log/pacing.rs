//! Decides when a small commit starts on a slow device.
//!
//! With one commit at a time, the requests of pipelining producers form two alternating groups, and each request
//! waits for two syncs. That is left as it is on a fast device. On a slow one, there are two remedies:
//!
//! * **Overlap**: a commit starts although others are in flight. This suits a device that serves commits in
//!   parallel, such as cloud block storage. On any other device the commits only queue.
//! * **Gather**: a commit waits briefly for the producers that were just acknowledged, so that the groups merge.
//!   This suits a device that flushes serially, but only if those producers send again at once.
//!
//! Each remedy is on [`Trial`] for as long as it is used, and overlapping is tried first. A commit waits only if
//! appends have recently met each other, so a producer that sends one request at a time is not delayed.

use std::time::Duration;

use reactor::Instant;

use crate::limits::{
    COMMIT_BASELINE_INTERVAL, COMMIT_BASELINE_SAMPLES, COMMIT_CONCURRENCY_MEMORY, COMMIT_DEFERRAL_MAX,
    COMMIT_GATHER_DIVISOR, COMMIT_GATHER_HORIZON_SYNCS, COMMIT_SLOW_SYNC_US, COMMIT_TRIAL_PAUSE_MAX,
    COMMIT_TRIAL_PAUSE_MIN, COMMIT_TRIAL_SCORE_INITIAL, COMMIT_TRIAL_SCORE_MAX,
};

/// A small commit that has become durable.
#[derive(Clone, Copy, Debug)]
pub(super) struct Completion {
    pub(super) started: Instant,
    /// The number of appends that were waiting for it.
    pub(super) appends: usize,
    /// Whether it started because of [`Pacing::overlap_at`].
    pub(super) is_overlapping: bool,
    /// The lowest recent latency of any commit.
    pub(super) sync_time: Duration,
}

/// The state that times the small commits of one commit log.
pub(super) struct Pacing {
    in_flight_max: u32,
    completions: u64,
    /// The lowest recent latency of any commit.
    sync_time: Duration,
    /// The time that the last commit spent beyond `sync_time`, up to the one flush that it can have waited for.
    queue_time: Duration,
    samples: [Duration; COMMIT_BASELINE_SAMPLES],
    /// The lowest median latency ever measured without overlapping. It never rises, or shards that share a
    /// device would take each other's queues for its normal latency.
    baseline: Duration,
    overlap: Trial,
    gather: Trial,
    last_sealed: Instant,
    last_completed: Instant,
    /// The appends in the open commit that a producer is waiting for.
    open_appends: usize,
    /// The appends of the last completed commit, plus those that were waiting behind it.
    expected_appends: usize,
    /// The number of further commits for which appends count as concurrent.
    concurrent_for: u32,
    /// When the open commit began to gather, and how many appends it had then.
    gathering_since: Option<(Instant, usize)>,
}

impl Pacing {
    /// Creates the state for a commit log that allows `in_flight_max` concurrent commits.
    pub(super) fn new(in_flight_max: usize, now: Instant) -> Self {
        Self {
            in_flight_max: in_flight_max as u32,
            completions: 0,
            sync_time: Duration::ZERO,
            queue_time: Duration::ZERO,
            samples: [Duration::ZERO; COMMIT_BASELINE_SAMPLES],
            baseline: Duration::MAX,
            overlap: Trial::new(),
            gather: Trial::new(),
            last_sealed: now,
            last_completed: now,
            open_appends: 0,
            expected_appends: 0,
            concurrent_for: 0,
            gathering_since: None,
        }
    }

    /// Records that the open commit has one more append that a producer is waiting for.
    pub(super) fn record_append(&mut self) {
        self.open_appends += 1;
    }

    /// Returns when the open commit may start beside the commits in flight, or `None` if it has to wait for them.
    ///
    /// Starts are spread over the latency, so that a burst does not use up the limit on commits in flight.
    pub(super) fn overlap_at(&self) -> Option<Instant> {
        (self.is_overlapping() && self.open_appends > 0)
            .then(|| self.last_sealed + self.baseline / self.in_flight_max)
    }

    /// Returns until when the open commit should gather appends, or `None` if it should start now. No commit may
    /// be in flight.
    pub(super) fn gather_until(&mut self, now: Instant) -> Option<Instant> {
        if now.since(self.last_completed) >= self.sync_time * COMMIT_GATHER_HORIZON_SYNCS {
            self.concurrent_for = 0;
        }
        if !(1..self.expected_appends).contains(&self.open_appends) {
            return None;
        }
        let is_worthwhile =
            self.is_slow() && self.concurrent_for > 0 && self.gather.is_active() && !self.is_overlapping();
        if is_worthwhile && self.gathering_since.is_none() {
            self.gathering_since = Some((now, self.open_appends));
        }
        // If shards take turns at the device, the responses to the last commit also wait for the next shard's
        // flush. This commit would spend that time in the device's queue anyway.
        let wait = self.queue_time + (self.sync_time / COMMIT_GATHER_DIVISOR).min(COMMIT_DEFERRAL_MAX);
        self.gathering_since.map(|(since, _)| since + wait).filter(|until| now < *until)
    }

    /// Returns whether the open commit has waited for more appends.
    pub(super) fn has_gathered(&self) -> bool {
        self.gathering_since.is_some()
    }

    /// Records that the open commit was sealed. Returns the number of appends that are waiting for it.
    pub(super) fn record_seal(&mut self, now: Instant) -> usize {
        let appends = std::mem::take(&mut self.open_appends);
        if let Some((since, delayed)) = self.gathering_since.take() {
            // Each gathered append has saved about one commit. With arrivals that are independent of the responses,
            // the saving equals the cost on average, so it must be clearly higher.
            let saved = (self.sync_time + self.queue_time) * (appends - delayed) as u32;
            self.gather.vote(saved > now.since(since) * delayed as u32 * 3 / 2);
            self.concurrent_for = if appends > delayed { COMMIT_CONCURRENCY_MEMORY } else { 0 };
        }
        self.expected_appends = 0;
        self.last_sealed = now;
        appends
    }

    /// Records that a small commit has become durable.
    pub(super) fn record_completion(&mut self, commit: Completion, now: Instant) {
        let latency = now.since(commit.started);
        // A commit that has barely overlapped its predecessor is fast on any device.
        if commit.is_overlapping && self.last_completed.since(commit.started) >= self.baseline / 2 {
            self.overlap.vote(latency.saturating_sub(self.baseline) <= self.baseline / 3);
        }
        self.record_latency(latency);
        self.overlap.count_commit();
        self.gather.count_commit();
        let is_concurrent = commit.appends > 0 && self.open_appends > 0;
        self.concurrent_for =
            if is_concurrent { COMMIT_CONCURRENCY_MEMORY } else { self.concurrent_for.saturating_sub(1) };
        self.expected_appends = commit.appends + self.open_appends;
        self.sync_time = commit.sync_time;
        self.queue_time = latency.saturating_sub(commit.sync_time).min(commit.sync_time);
        self.last_completed = now;
    }

    fn record_latency(&mut self, latency: Duration) {
        if let Some(index) = self.sample_index() {
            self.samples[index] = latency;
            if index + 1 == COMMIT_BASELINE_SAMPLES {
                self.samples.sort_unstable();
                self.baseline = self.baseline.min(self.samples[COMMIT_BASELINE_SAMPLES / 2]);
            }
        }
        self.completions += 1;
    }

    /// Returns the index of the next sample while the baseline is being measured.
    fn sample_index(&self) -> Option<usize> {
        Some((self.completions % COMMIT_BASELINE_INTERVAL) as usize)
            .filter(|index| *index < self.samples.len())
    }

    fn is_slow(&self) -> bool {
        self.sync_time >= Duration::from_micros(COMMIT_SLOW_SYNC_US.get())
    }

    fn is_overlapping(&self) -> bool {
        self.in_flight_max > 1 && self.is_slow() && self.overlap.is_active() && self.sample_index().is_none()
    }
}

/// Keeps a remedy in use while most of its outcomes are good, and otherwise retries it with exponential backoff.
struct Trial {
    /// Good outcomes minus bad ones. The upper limit bounds how long a remedy outlasts its benefit.
    score: u32,
    /// The number of commits until the remedy is used again.
    paused_for: u32,
    next_pause: u32,
}

impl Trial {
    fn new() -> Self {
        Self { score: COMMIT_TRIAL_SCORE_INITIAL, paused_for: 0, next_pause: COMMIT_TRIAL_PAUSE_MIN }
    }

    fn is_active(&self) -> bool {
        self.paused_for == 0
    }

    fn count_commit(&mut self) {
        self.paused_for = self.paused_for.saturating_sub(1);
    }

    fn vote(&mut self, is_good: bool) {
        if !self.is_active() {
            return;
        }
        self.score = if is_good { (self.score + 1).min(COMMIT_TRIAL_SCORE_MAX) } else { self.score - 1 };
        if self.score == COMMIT_TRIAL_SCORE_MAX {
            self.next_pause = COMMIT_TRIAL_PAUSE_MIN;
        } else if self.score == 0 {
            let next_pause = (2 * self.next_pause).min(COMMIT_TRIAL_PAUSE_MAX);
            *self = Self { paused_for: self.next_pause, next_pause, ..Self::new() };
        }
    }
}

#[cfg(test)]
mod tests;
