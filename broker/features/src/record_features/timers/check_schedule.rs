//! Remembers how often and when the open half messages of a partition were checked. This module does no I/O.
//!
//! Half messages are checked in batches and at a fixed interval, so many have the same history. The schedule stores
//! each such *cohort* as a bitmap, and the number of cohorts does not depend on the number of half messages.

use std::collections::BTreeMap;

use roaring::RoaringTreemap;

/// The approximate number of cohorts for a steady stream of half messages that stay undecided.
const COHORTS_TARGET: i64 = 512;

/// The history that the half messages of a cohort share. The earliest one is due first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Cohort {
    /// The start of the interval that ends with the next check-back. It can be in the future.
    pub(super) since_ms: i64,
    /// The number of check-backs so far.
    pub(super) checks: i32,
}

#[derive(Debug)]
struct Members {
    offsets: RoaringTreemap,
    /// The earliest `since_ms` that any of them would have on its own.
    opened_ms: i64,
}

/// The check-backs of one partition under one leadership. Times are in milliseconds on any monotonic clock.
#[derive(Debug, Default)]
pub(super) struct CheckSchedule {
    cohorts: BTreeMap<Cohort, Members>,
    unseen_from: i64,
}

impl CheckSchedule {
    /// Returns the offset from which no half message has been in a cohort.
    pub(super) fn unseen_from(&self) -> i64 {
        self.unseen_from
    }

    /// Returns the cohort that is due first, and its offsets.
    pub(super) fn first(&mut self) -> Option<(Cohort, &mut RoaringTreemap)> {
        self.cohorts.iter_mut().next().map(|(cohort, members)| (*cohort, &mut members.offsets))
    }

    /// Removes the offsets below `end` from a cohort, or without one, from the unseen offsets.
    pub(super) fn remove(&mut self, cohort: Option<Cohort>, end: i64) {
        let Some(cohort) = cohort else {
            self.unseen_from = end;
            return;
        };
        if let Some(members) = self.cohorts.get_mut(&cohort) {
            members.offsets.remove_range(..end as u64);
            if members.offsets.is_empty() {
                self.cohorts.remove(&cohort);
            }
        }
    }

    /// Adds half messages with the history `cohort`.
    ///
    /// They join another cohort with the same count if that postpones no check-back by `slack_ms` or more. No check-back
    /// is brought forward.
    pub(super) fn add(&mut self, mut offsets: RoaringTreemap, mut cohort: Cohort, slack_ms: i64) {
        let (own, mut opened_ms) = (cohort, cohort.since_ms);
        let shifted = |by_ms: i64| Cohort { since_ms: own.since_ms.saturating_add(by_ms), ..own };
        let near = self.cohorts.range(shifted(-slack_ms)..=shifted(slack_ms)).rfind(|(other, members)| {
            let spread_ms = other.since_ms.max(own.since_ms) - members.opened_ms.min(own.since_ms);
            other.checks == own.checks && spread_ms < slack_ms
        });
        let near = near.map(|(other, _)| *other);
        if let Some((other, members)) = near.and_then(|other| self.cohorts.remove_entry(&other)) {
            cohort.since_ms = own.since_ms.max(other.since_ms);
            opened_ms = opened_ms.min(members.opened_ms);
            offsets |= members.offsets;
        }
        let members =
            self.cohorts.entry(cohort).or_insert(Members { offsets: RoaringTreemap::new(), opened_ms });
        members.opened_ms = opened_ms.min(members.opened_ms);
        members.offsets |= offsets;
    }
}

/// Returns the time of the first round at or after `time_ms`. RocketMQ looks for half messages once per interval, and
/// rounds are the multiples of that interval, so that every leader agrees on them.
pub(super) fn round_at_or_after(time_ms: i64, interval_ms: i64) -> i64 {
    time_ms.saturating_add(time_ms.saturating_neg().rem_euclid(interval_ms))
}

/// Returns the time by which a check-back may be postponed to keep the schedule small: 0.9 s by default, and at
/// most one interval.
pub(super) fn slack_ms(interval_ms: i64, checks_max: i32) -> i64 {
    interval_ms.saturating_mul(i64::from(checks_max).min(COHORTS_TARGET)) / COHORTS_TARGET
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cohorts_merge_only_within_the_slack_and_come_out_in_order() {
        let mut schedule = CheckSchedule::default();
        for (offset, since_ms, checks) in
            [(1, 900, 0), (2, 100, 1), (3, 898, 0), (4, 104, 1), (5, 105, 1), (6, 102, 2)]
        {
            schedule.add(RoaringTreemap::from_iter([offset]), Cohort { since_ms, checks }, 5);
        }
        let mut order = Vec::new();
        while let Some((cohort, offsets)) = schedule.first() {
            let offset = offsets.min().unwrap();
            order.push((offset, cohort.since_ms));
            schedule.remove(Some(cohort), offset as i64 + 1);
        }
        assert_eq!(order, [(6, 102), (2, 104), (4, 104), (5, 105), (1, 900), (3, 900)]);
    }

    #[test]
    fn rounds_are_multiples_of_the_interval() {
        assert_eq!([60, 61, 89, i64::MAX].map(|time| round_at_or_after(time, 30)), [60, 90, 90, i64::MAX]);
    }

    #[test]
    fn million_half_messages_get_every_check_on_time_from_a_small_schedule() {
        const INTERVAL_MS: i64 = 30_000;
        const CHECKS_MAX: i32 = 15;
        const STEP_MS: usize = 100;
        const PER_STEP: u64 = 200;
        const STEPS: usize = 5_000;
        let (mut schedule, slack_ms) = (CheckSchedule::default(), slack_ms(INTERVAL_MS, CHECKS_MAX));
        let batch_at = |start: u64| {
            let mut offsets = RoaringTreemap::new();
            offsets.insert_range(start..start + PER_STEP);
            offsets
        };
        // For the half messages that arrive in each step: the number of check-backs, and the time of the last.
        let (mut history, mut parked) = (Vec::new(), 0);
        for now_ms in (0..1_000_000).step_by(STEP_MS) {
            while let Some((cohort, offsets)) =
                schedule.first().filter(|(cohort, _)| now_ms - cohort.since_ms >= INTERVAL_MS)
            {
                let start = offsets.min().unwrap();
                let (checks, checked_ms) = history[(start / PER_STEP) as usize];
                assert_eq!(checks, cohort.checks);
                assert!((INTERVAL_MS..=INTERVAL_MS + slack_ms).contains(&(now_ms - checked_ms)));
                history[(start / PER_STEP) as usize] = (checks + 1, now_ms);
                schedule.remove(Some(cohort), (start + PER_STEP) as i64);
                if checks == CHECKS_MAX {
                    parked += PER_STEP;
                } else {
                    schedule.add(batch_at(start), Cohort { since_ms: now_ms, checks: checks + 1 }, slack_ms);
                }
            }
            if history.len() < STEPS {
                let offsets = batch_at(history.len() as u64 * PER_STEP);
                schedule.add(offsets, Cohort { since_ms: now_ms, checks: 1 }, slack_ms);
                history.push((1, now_ms));
            }
            assert!(schedule.cohorts.len() < 600, "{} cohorts", schedule.cohorts.len());
        }
        assert_eq!((parked, schedule.cohorts.len()), (1_000_000, 0));
    }
}
