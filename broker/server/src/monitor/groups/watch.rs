//! The rules that decide whether a group is stuck or keeps rebalancing, and the state that they keep between passes.
//!
//! The state is not persisted, so all clocks start again on a new coordinator. Times are in milliseconds since the Unix
//! epoch, and `after_ms` is the setting `attention.after.ms`.

use std::collections::BTreeMap;

use broker_coordinator::limits::DEPARTURES_MAX;
use broker_coordinator::{ClientName, Departure, DepartureReason};
use broker_metrics::attention::Growth;
use broker_shard::PartitionId;
use broker_shard::rpc::Unconsumed;

/// The number of departures from which a group counts as rebalancing repeatedly.
const DEPARTURES_MIN: usize = 3;
/// The longest interval between related timeouts, and the longest usual wait for a commit, in units of `after_ms`.
const LONG_PERIODS: i64 = 10;

/// The state of one group.
#[derive(Debug, Default)]
pub(super) struct GroupWatch {
    pub(super) partitions: BTreeMap<PartitionId, PartitionWatch>,
    pub(super) summary: GroupSummary,
}

/// The state of a group that belongs to no partition.
#[derive(Debug, Clone, Default)]
pub(super) struct GroupSummary {
    /// The client that was named for the backlog.
    pub(super) client: String,
    /// The member and the epoch for which a rebalance is waiting, and since when.
    pub(super) awaited: Option<(ClientName, i32, i64)>,
    /// The dead letters of a function.
    pub(super) dead_letters: Option<Growth>,
    /// The time of the latest commit, as of the previous pass.
    pub(super) last_commit_ms: Option<i64>,
    /// The number of passes that have seen a new commit since the group last had no recent one.
    pub(super) commit_count: u8,
    pub(super) uncommitted: Option<Uncommitted>,
}

/// The records that the members of a group have fetched, although it has never committed an offset.
#[derive(Debug, Clone, Copy)]
pub(super) struct Uncommitted {
    pub(super) since_ms: i64,
    /// When a member was last seen with such records.
    pub(super) seen_ms: i64,
    pub(super) count: u64,
}

/// The latest measurement of a group in one partition.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct PartitionWatch {
    /// The committed offset, or else the offset that the consumer's fetches imply.
    pub(super) position: i64,
    /// The offset of the first record from `position` on that an application receives.
    pub(super) next: i64,
    pub(super) end: i64,
    /// The timestamp of the record at `next`, if every consumer can read it.
    pub(super) timestamp_ms: Option<i64>,
    /// Whether `position` is the offset of an actual fetch.
    pub(super) is_fetched: bool,
    /// Whether that fetch was the consumer's first, which counts in a group that commits.
    pub(super) is_start: bool,
    observed_ms: i64,
    /// A time at which the record at `next` had not arrived yet.
    absent_ms: i64,
    /// When `next` was first seen with lag.
    lagging_since_ms: i64,
    /// Since when the record at `next` has been readable while the group had consumers.
    waiting_since_ms: Option<i64>,
    /// How long the previous record waited.
    previous_wait_ms: i64,
    /// When the consumer last finished old records here. See [`Self::note_progress`].
    pub(super) catching_up_ms: i64,
}

/// Departures that have the same cause.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Churn<'a> {
    pub(super) latest: &'a Departure,
    pub(super) since_ms: i64,
    pub(super) count: usize,
}

impl PartitionWatch {
    /// Returns the offset from which to look for records, and whether the timestamp of the record there is known.
    pub(super) fn resume(previous: Option<&Self>, position: i64) -> (i64, bool) {
        // The end may have moved back after an unclean election.
        let unchanged = previous.filter(|it| it.position == position && it.next <= it.end);
        unchanged.map_or((position, false), |it| (it.next, it.timestamp_ms.is_some()))
    }

    /// Returns the state after a measurement from `position`. `is_consumed` is whether a consumer should be advancing.
    pub(super) fn observe(
        previous: Option<&Self>,
        position: i64,
        found: Unconsumed,
        is_consumed: bool,
        now_ms: i64,
    ) -> Self {
        let Unconsumed { next, end, timestamp_ms } = found;
        let has_lag = next < end;
        let same_record = previous.filter(|it| has_lag && it.next == next && it.messages() > 0);
        let timestamp_ms = timestamp_ms.or_else(|| same_record?.timestamp_ms).filter(|_| has_lag);
        // Retention also moves `next`, which is no progress of the consumer.
        let unmoved = previous.filter(|it| it.position == position && timestamp_ms.is_some());
        let continued = unmoved.and_then(|it| it.waiting_since_ms);
        let previous_wait_ms = match previous {
            Some(it) if it.position == position => it.previous_wait_ms,
            _ => previous.and_then(|it| it.waiting_since_ms).map_or(0, |since_ms| now_ms - since_ms),
        };
        let absent_ms = match previous {
            Some(it) if next >= it.end => it.observed_ms,
            Some(it) if next >= it.next => it.absent_ms,
            _ => 0,
        };
        Self {
            position,
            next,
            end,
            timestamp_ms,
            is_fetched: false,
            is_start: false,
            observed_ms: now_ms,
            absent_ms,
            lagging_since_ms: same_record.map_or(now_ms, |it| it.lagging_since_ms),
            waiting_since_ms: (is_consumed && timestamp_ms.is_some()).then(|| continued.unwrap_or(now_ms)),
            previous_wait_ms,
            catching_up_ms: previous.map_or(0, |it| it.catching_up_ms),
        }
    }

    /// Notes whether the consumer has advanced through a backlog. Kafka's clients deliver all fetched records of one
    /// partition before the next, so that its other partitions can stand still for minutes.
    pub(super) fn note_progress(&mut self, previous: &Self, after_ms: i64) {
        if self.position > previous.position && previous.age_ms() >= after_ms as u64 / 2 {
            self.catching_up_ms = self.observed_ms;
        }
    }

    pub(super) fn messages(&self) -> u64 {
        self.end.saturating_sub(self.next).max(0) as u64
    }

    /// Returns the age of the record at `next`. Producers choose timestamps, so the observations limit them.
    pub(super) fn age_ms(&self) -> u64 {
        let stamped_ms = self.timestamp_ms.filter(|ms| *ms >= 0).unwrap_or(i64::MAX);
        let arrived_ms = stamped_ms.max(self.absent_ms).min(self.lagging_since_ms);
        if self.messages() == 0 { 0 } else { (self.observed_ms - arrived_ms).max(0) as u64 }
    }

    /// Returns since when the consumer has been stuck. A consumer that commits rarely gets twice its previous wait.
    /// `busy_ms` is the latest [`Self::catching_up_ms`] of its partitions.
    pub(super) fn stuck_since_ms(&self, busy_ms: i64, after_ms: i64) -> Option<i64> {
        let limit_ms = (2 * self.previous_wait_ms).min(LONG_PERIODS * after_ms).max(after_ms);
        Some(self.waiting_since_ms?.max(busy_ms)).filter(|since_ms| self.observed_ms - since_ms >= limit_ms)
    }
}

/// Returns the latest departures that keep a group rebalancing, if they have lasted for `after_ms` and not ended.
///
/// In a rolling restart, each client leaves once. Departures therefore count only if they are of the same client, or if
/// members are too slow, which usually affects all of them in turn. Instances on one address share their default client
/// ID, so each further member with a client's name, as counted by `members_named`, allows for one more departure.
pub(super) fn churn(
    departures: &[Departure],
    members_named: impl Fn(&ClientName) -> usize,
    now_ms: i64,
    after_ms: i64,
) -> Option<Churn<'_>> {
    use DepartureReason::{Left, LeftLast, PollTimeout, RebalanceTimeout};
    let is_slow = |it: &Departure| matches!(it.reason, PollTimeout | RebalanceTimeout);
    departures.iter().enumerate().rev().find_map(|(index, latest)| {
        let gap_max_ms = if latest.reason == Left { after_ms } else { LONG_PERIODS * after_ms };
        let is_related = |it: &&Departure| {
            (it.client == latest.client && it.reason == latest.reason) || (is_slow(it) && is_slow(latest))
        };
        let (mut since_ms, mut count) = (latest.at_ms, 1);
        for earlier in departures[..index].iter().rev().filter(is_related) {
            if since_ms - earlier.at_ms > gap_max_ms {
                break;
            }
            (since_ms, count) = (earlier.at_ms, count + 1);
        }
        let namesakes = if is_slow(latest) { 0 } else { members_named(&latest.client).saturating_sub(1) };
        if latest.reason == LeftLast || count < DEPARTURES_MIN + namesakes {
            return None;
        }
        let span_ms = latest.at_ms - since_ms;
        let quiet_max_ms = (2 * span_ms / (count as i64 - 1)).max(after_ms / 2).min(gap_max_ms);
        // Frequent departures fill the list within less than `after_ms`.
        let has_lasted =
            span_ms >= after_ms || (departures.len() == DEPARTURES_MAX && count >= DEPARTURES_MAX / 2);
        (has_lasted && now_ms - latest.at_ms <= quiet_max_ms).then_some(Churn { latest, since_ms, count })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const AFTER_MS: i64 = 60_000;
    const START_MS: i64 = 1_000_000_000;

    /// Observes `(seconds, position, end)` in turn. Every record has the timestamp 0.
    fn watch(steps: &[(i64, i64, i64)]) -> PartitionWatch {
        let step = |previous: Option<PartitionWatch>, &(seconds, position, end): &(i64, i64, i64)| {
            let (next, has_timestamp) = PartitionWatch::resume(previous.as_ref(), position);
            let found = Unconsumed { next, end, timestamp_ms: (next < end && !has_timestamp).then_some(0) };
            Some(PartitionWatch::observe(
                previous.as_ref(),
                position,
                found,
                true,
                START_MS + seconds * 1_000,
            ))
        };
        steps.iter().fold(None, step).unwrap()
    }

    fn departures(reason: DepartureReason, events: &[(&str, i64)]) -> Vec<Departure> {
        let departure = |&(id, seconds): &(&str, i64)| Departure {
            client: ClientName { id: id.into(), host: "/10.0.0.1".into() },
            reason,
            at_ms: seconds * 1_000,
        };
        events.iter().map(departure).collect()
    }

    #[test]
    fn clock_starts_when_lag_is_first_seen() {
        let fresh = watch(&[(0, 5, 5), (500, 5, 5), (502, 5, 6)]);
        assert_eq!((fresh.messages(), fresh.age_ms(), fresh.stuck_since_ms(0, AFTER_MS)), (1, 2_000, None));
        let stuck = watch(&[(0, 5, 5), (2, 5, 6), (30, 5, 7), (62, 5, 9)]);
        assert_eq!((stuck.age_ms(), stuck.stuck_since_ms(0, AFTER_MS)), (62_000, Some(START_MS + 2_000)));
    }

    #[test]
    fn new_coordinator_trusts_the_timestamp_but_starts_the_clock() {
        let first = watch(&[(0, 5, 9)]);
        assert_eq!((first.age_ms(), first.stuck_since_ms(0, AFTER_MS)), (START_MS as u64, None));
    }

    #[test]
    fn slow_progress_and_rare_commits_are_not_stuck() {
        assert_eq!(
            watch(&[(0, 1, 99), (20, 2, 99), (40, 3, 99), (70, 3, 99)]).stuck_since_ms(0, AFTER_MS),
            None
        );
        assert_eq!(watch(&[(0, 1, 99), (58, 2, 99), (130, 2, 99)]).stuck_since_ms(0, AFTER_MS), None);
        assert!(watch(&[(0, 1, 99), (58, 2, 99), (180, 2, 99)]).stuck_since_ms(0, AFTER_MS).is_some());
    }

    #[test]
    fn open_transaction_or_missing_consumer_stops_the_clock() {
        for (timestamp_ms, is_consumed) in [(None, true), (Some(0), false)] {
            let found = Unconsumed { next: 5, end: 9, timestamp_ms };
            let first = PartitionWatch::observe(None, 5, found, is_consumed, START_MS);
            let later = PartitionWatch::observe(Some(&first), 5, found, is_consumed, 2 * START_MS);
            assert_eq!((later.messages(), later.stuck_since_ms(0, AFTER_MS)), (4, None));
        }
    }

    #[test]
    fn client_that_keeps_leaving_is_reported_until_it_stops() {
        let left = departures(DepartureReason::Left, &[("a", 0), ("a", 30), ("a", 60), ("b", 61)]);
        assert_eq!(
            churn(&left, |_| 1, 70_000, AFTER_MS),
            Some(Churn { latest: &left[2], since_ms: 0, count: 3 })
        );
        assert_eq!(
            churn(&left, |_| 3, 70_000, AFTER_MS),
            None,
            "three instances may have restarted once each"
        );
        assert_eq!(churn(&left, |_| 1, 121_000, AFTER_MS), None);
    }

    #[test]
    fn rolling_restarts_and_periodic_jobs_are_not_reported() {
        let (each_once, one) =
            ([("a", 0), ("b", 30), ("c", 60), ("d", 90)], [("a", 0), ("a", 45), ("a", 90)]);
        for (reason, events) in [
            (DepartureReason::Left, &each_once[..]),
            (DepartureReason::SessionTimeout, &each_once[..]),
            (DepartureReason::LeftLast, &one[..]),
        ] {
            assert_eq!(churn(&departures(reason, events), |_| 1, 91_000, AFTER_MS), None, "{reason:?}");
        }
    }

    #[test]
    fn poll_timeouts_of_different_members_are_reported_between_them() {
        let slow = departures(DepartureReason::PollTimeout, &[("a", 0), ("b", 300), ("c", 600)]);
        assert_eq!(churn(&slow, |_| 1, 890_000, AFTER_MS).map(|churn| churn.count), Some(3));
    }
}
