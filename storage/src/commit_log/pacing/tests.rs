//! Tests of the decisions, given scripted latencies and arrivals.

use super::*;
use crate::limits::COMMITS_IN_FLIGHT_MAX;

const SYNC: Duration = Duration::from_millis(1);
const ROUND_TRIP: Duration = Duration::from_micros(100);

/// A commit log on a device whose idle latency is `sync_time`.
struct Script {
    pacing: Pacing,
    sync_time: Duration,
    now: Instant,
}

impl Script {
    /// Returns a commit log that has measured its baseline.
    fn new(sync_time: Duration, in_flight_max: usize) -> Self {
        let now = Instant::from_ns(0);
        let mut script = Self { pacing: Pacing::new(in_flight_max, now), sync_time, now };
        for _ in 0..COMMIT_BASELINE_SAMPLES {
            assert_eq!(script.request(1), Duration::ZERO);
        }
        script
    }

    fn append(&mut self, count: usize) {
        (0..count).for_each(|_| self.pacing.record_append());
    }

    fn seal(&mut self, is_overlapping: bool) -> Completion {
        let appends = self.pacing.record_seal(self.now);
        Completion { started: self.now, appends, is_overlapping, sync_time: self.sync_time }
    }

    fn complete(&mut self, commit: Completion, latency: Duration) {
        self.now = self.now.max(commit.started + latency);
        self.pacing.record_completion(commit, self.now);
    }

    /// Commits the open commit, during which `arrivals` appends arrive.
    fn commit(&mut self, arrivals: usize) {
        let commit = self.seal(false);
        self.append(arrivals);
        self.complete(commit, self.sync_time);
    }

    /// Commits a lone request of `appends` batches, and returns for how long it was held.
    fn request(&mut self, appends: usize) -> Duration {
        let arrived = self.now + ROUND_TRIP;
        self.append(appends);
        self.now = self.pacing.gather_until(arrived).unwrap_or(arrived);
        let held = self.now.since(arrived);
        self.commit(0);
        held
    }

    /// Commits two appends that arrive together. Returns whether they overlapped, in which case the second one
    /// took `latency`.
    fn pair(&mut self, solo_latency: Duration, latency: Duration) -> bool {
        self.append(1);
        let first = self.seal(false);
        self.append(1);
        let start = self.pacing.overlap_at();
        self.now = start.unwrap_or(self.now);
        let second = start.map(|_| self.seal(true));
        self.complete(first, solo_latency);
        let second = second.unwrap_or_else(|| self.seal(false));
        self.complete(second, if start.is_some() { latency } else { solo_latency });
        start.is_some()
    }

    /// Returns the percentage of 4,000 pairs that overlapped.
    fn overlapped_percent(&mut self, solo_latency: Duration, latency: impl Fn(usize) -> Duration) -> usize {
        (0..4_000).filter(|index| self.pair(solo_latency, latency(*index))).count() / 40
    }
}

#[test]
fn fast_device_neither_overlaps_nor_gathers() {
    let mut script = Script::new(SYNC / 5, COMMITS_IN_FLIGHT_MAX);
    for _ in 0..100 {
        script.append(3);
        script.commit(2);
        assert_eq!(script.pacing.overlap_at(), None);
        assert_eq!(script.pacing.gather_until(script.now), None);
    }
}

#[test]
fn parallel_device_keeps_overlapping_despite_outliers() {
    let mut script = Script::new(SYNC, COMMITS_IN_FLIGHT_MAX);
    let noisy = |index| if index % 4 == 3 || index % 100 >= 90 { 10 * SYNC } else { SYNC * 5 / 4 };
    assert!(script.overlapped_percent(SYNC, noisy) >= 98);
}

#[test]
fn serial_device_rarely_overlaps_despite_lucky_commits() {
    let mut script = Script::new(SYNC, COMMITS_IN_FLIGHT_MAX);
    let noisy = |index| if index % 4 == 3 { SYNC } else { SYNC * 7 / 4 };
    assert!(script.overlapped_percent(SYNC, noisy) <= 1);
}

#[test]
fn overlapping_stops_while_other_shards_saturate_the_device() {
    let mut script = Script::new(SYNC, COMMITS_IN_FLIGHT_MAX);
    assert!(script.overlapped_percent(SYNC, |_| SYNC) >= 98);
    // An overlapping commit is no slower than its predecessor, but both spend most of their time in a queue.
    script.sync_time = 3 * SYNC;
    assert!(script.overlapped_percent(3 * SYNC, |_| 3 * SYNC) <= 1);
    script.sync_time = SYNC;
    script.overlapped_percent(SYNC, |_| SYNC);
    assert!(script.overlapped_percent(SYNC, |_| SYNC) >= 98);
}

#[test]
fn baseline_from_a_busy_start_is_corrected() {
    let mut script = Script::new(2 * SYNC, COMMITS_IN_FLIGHT_MAX);
    script.sync_time = SYNC;
    script.overlapped_percent(SYNC, |_| SYNC * 7 / 4);
    assert!(script.overlapped_percent(SYNC, |_| SYNC * 7 / 4) <= 1);
}

#[test]
fn gathering_ends_when_the_acknowledged_producers_are_back() {
    let mut script = Script::new(SYNC, 1);
    script.append(3);
    script.commit(2);
    assert_eq!(script.pacing.overlap_at(), None);
    let until = script.now + SYNC / COMMIT_GATHER_DIVISOR;
    for _ in 0..3 {
        assert_eq!(script.pacing.gather_until(script.now), Some(until));
        script.now = script.now + ROUND_TRIP;
        script.append(1);
    }
    assert_eq!(script.pacing.gather_until(script.now), None);
}

#[test]
fn gathering_outlasts_the_flush_of_another_shard_but_not_a_stall() {
    for latency in [2 * SYNC, 100 * SYNC] {
        let mut script = Script::new(SYNC, 1);
        script.append(3);
        let commit = script.seal(false);
        script.append(2);
        script.complete(commit, latency);
        let until = script.now + SYNC + SYNC / COMMIT_GATHER_DIVISOR;
        assert_eq!(script.pacing.gather_until(script.now), Some(until));
    }
}

#[test]
fn lone_producer_never_waits_whatever_the_size_of_its_requests() {
    let mut script = Script::new(SYNC, 1);
    assert!((0..100).all(|index| script.request(6 - index % 6).is_zero()));
}

#[test]
fn departure_of_other_producers_costs_at_most_one_wait() {
    for (pause, waits) in [(Duration::ZERO, 1), (COMMIT_GATHER_HORIZON_SYNCS * SYNC, 0)] {
        let mut script = Script::new(SYNC, 1);
        script.append(1);
        script.commit(9);
        script.commit(0);
        script.now = script.now + pause;
        assert_eq!((0..100).filter(|index| !script.request(6 - index % 6).is_zero()).count(), waits);
    }
}

#[test]
fn gathering_stops_if_arrivals_do_not_follow_responses() {
    let mut script = Script::new(SYNC, 1);
    let mut waits = 0;
    for _ in 0..2_000 {
        // Eight appends arrive per sync, whether or not a commit is in flight.
        script.commit(8);
        if let Some(until) = script.pacing.gather_until(script.now) {
            script.now = until;
            script.append(8 / COMMIT_GATHER_DIVISOR as usize);
            waits += 1;
        }
    }
    assert!((1..=20).contains(&waits), "{waits}");
}
