//! Ends locks and backoffs: by acknowledgement, by a consumer's departure, or by time.

use std::ops::Range;
use std::sync::Arc;

use reactor::injected_bugs::{InjectedBug, is_injected};

use super::{DeadReason, Entry, Queue, State};
use crate::holds::HoldId;
use crate::policy::DeliveryOrder;
use crate::range_map::length;

/// What a consumer decided about records that it holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The records were processed.
    Accept,
    /// The records should be delivered again, after their backoff.
    Release,
    /// The records cannot be processed, and go to the dead-letter topic.
    Reject,
    /// The consumer needs more time, so the locks start again.
    Renew,
    /// The offsets have no records.
    Gap,
}

/// A consumer's decision about consecutive records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Acknowledgement {
    /// The offsets of the records.
    pub offsets: Range<i64>,
    /// The decision.
    pub outcome: Outcome,
}

/// An acknowledgement for a record that the consumer does not hold, for example because its lock has expired.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the record at offset {offset} is not acquired by this consumer")]
pub struct NotAcquired {
    /// The first such record.
    pub offset: i64,
}

/// The way in which a consumer left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Departure {
    /// It said so. Its records are available at once.
    Closed,
    /// Its connection was lost, perhaps because a record crashed it. Its records go into backoff.
    Lost,
}

const MINUTE_MS: i64 = 60_000;

impl Queue {
    /// Applies all of `acknowledgements`, or none. As in Kafka, offsets below the start offset are ignored.
    pub fn acknowledge(
        &mut self,
        consumer: &str,
        acknowledgements: &[Acknowledgement],
        now_ms: i64,
    ) -> Result<(), NotAcquired> {
        let start = self.start_offset();
        for Acknowledgement { offsets, .. } in acknowledgements {
            let mut next = offsets.start.max(start);
            for (range, entry) in self.records.within(next..offsets.end) {
                if range.start > next || !self.is_acquired_by(entry, consumer) {
                    break;
                }
                next = range.end;
            }
            if next < offsets.end {
                return Err(NotAcquired { offset: next });
            }
        }
        // Overlapping acknowledgements may already have settled a range.
        for Acknowledgement { offsets, outcome } in acknowledgements {
            self.settle_held(consumer, offsets.clone(), *outcome, now_ms);
        }
        self.free_keys_early_if_injected();
        Ok(())
    }

    /// Passes the lock of a record from `consumer` to `successor`, for `duration_ms` from now. A repeated call has no
    /// further effect. Unless `is_counted`, the running delivery is removed from the record's delivery count.
    pub fn transfer_lock(
        &mut self,
        offset: i64,
        [consumer, successor]: [&str; 2],
        duration_ms: i64,
        is_counted: bool,
        now_ms: i64,
    ) -> Result<(), NotAcquired> {
        let old = self.records.get(offset).ok_or(NotAcquired { offset })?;
        if self.is_acquired_by(old, consumer) {
            let hold = self.holds.add(offset..offset + 1, Some(successor.into()), now_ms, duration_ms);
            let deliveries = old.deliveries.saturating_sub((!is_counted).into());
            self.transition(offset..offset + 1, Some(old), Some(Entry { deliveries, hold, ..old }));
        } else if !self.is_acquired_by(old, successor) {
            return Err(NotAcquired { offset });
        }
        Ok(())
    }

    /// Passes the locks that `consumer` has within `offsets` to `successor`. Their message groups keep their owner.
    pub fn pass_locks(&mut self, [consumer, successor]: [&Arc<str>; 2], offsets: Range<i64>, now_ms: i64) {
        self.for_each_range(offsets, |queue, range, old| {
            if queue.is_acquired_by(old, consumer) {
                let duration_ms = queue.policy.lock_duration_ms;
                let hold = queue.holds.add(range.clone(), Some(Arc::clone(successor)), now_ms, duration_ms);
                queue.transition(range, Some(old), Some(Entry { hold, ..old }));
            }
        });
    }

    /// Applies an outcome to the records within `offsets` that a consumer holds, and ignores the others.
    pub fn settle_held(&mut self, consumer: &str, offsets: Range<i64>, outcome: Outcome, now_ms: i64) {
        self.for_each_range(offsets, |queue, range, entry| {
            if queue.is_acquired_by(entry, consumer) {
                queue.settle(consumer, range, entry, outcome, now_ms);
            }
        });
    }

    /// Takes back the records within `offsets` that a consumer holds. It may have seen them, but their delivery has
    /// not failed, and counts neither towards the delivery limit nor for the backoff.
    pub fn return_uncounted(&mut self, consumer: &str, offsets: Range<i64>, now_ms: i64) {
        self.for_each_range(offsets, |queue, range, entry| {
            if queue.is_acquired_by(entry, consumer) {
                queue.counters.released += length(&range);
                queue.uncount(range, entry, now_ms);
            }
        });
    }

    /// Like [`Self::return_uncounted`], but gives up the records whose deliveries of both kinds have reached the limit.
    pub fn return_towards_limit(&mut self, consumer: &str, offsets: Range<i64>, now_ms: i64) {
        self.for_each_range(offsets.clone(), |queue, range, entry| {
            let deliveries = entry.deliveries.saturating_add(entry.returns.into());
            if queue.is_acquired_by(entry, consumer) && queue.policy.is_last_delivery(deliveries) {
                queue.counters.released += length(&range);
                queue.give_up(range, entry, DeadReason::DeliveryLimit);
            }
        });
        self.return_uncounted(consumer, offsets, now_ms);
    }

    /// Returns whether an unfinished record has had a delivery that [did not count](Self::return_uncounted).
    pub fn was_returned(&self, offset: i64) -> bool {
        self.has_returns && self.records.get(offset).is_some_and(|entry| entry.returns > 0)
    }

    /// Makes [`Self::take_ended_backoffs`] return the records whose backoff ends from now on.
    pub fn watch_backoffs(&mut self) {
        self.ended_backoffs.get_or_insert_default();
    }

    /// Returns whether [`Self::take_ended_backoffs`] would return any offsets.
    pub fn has_ended_backoffs(&self) -> bool {
        self.ended_backoffs.as_ref().is_some_and(|ended| !ended.is_empty())
    }

    /// Returns the offsets and the priority level of the records whose backoff has ended since the previous call.
    pub fn take_ended_backoffs(&mut self) -> Vec<(Range<i64>, u8)> {
        self.ended_backoffs.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Returns the offsets within `bounds` that a consumer holds, in ascending order.
    pub fn held_offsets(&self, consumer: &str, bounds: Range<i64>) -> impl Iterator<Item = i64> {
        self.held_ranges(consumer, bounds).flat_map(|(range, _)| range)
    }

    /// Like [`Self::held_offsets`], as ranges with their priority level.
    pub fn held_ranges(&self, consumer: &str, bounds: Range<i64>) -> impl Iterator<Item = (Range<i64>, u8)> {
        let held =
            self.records.within(bounds).filter(move |(_, entry)| self.is_acquired_by(*entry, consumer));
        held.map(|(range, entry)| (range, entry.level))
    }

    /// Releases all records that a consumer holds.
    pub fn remove_consumer(&mut self, consumer: &str, departure: Departure, now_ms: i64) {
        let release = |queue: &mut Self, range: Range<i64>, entry: Entry| {
            queue.counters.released += length(&range);
            if queue.policy.counts_only_failures {
                queue.uncount(range, entry, now_ms);
            } else {
                queue.retry(range, entry, departure == Departure::Lost, now_ms);
            }
        };
        for hold in self.holds.holds_of(consumer) {
            if self.policy.order == DeliveryOrder::Quorum {
                for held in self.take_in_delivery_order(hold) {
                    self.for_each_range(held, release);
                }
            } else {
                self.end_hold(hold, usize::MAX, release);
            }
        }
    }

    /// Returns when the next lock, backoff or isolation ends.
    pub fn next_deadline_ms(&self) -> Option<i64> {
        let hold_ms = self.holds.next(i64::MIN).map(|(deadline_ms, _)| deadline_ms);
        hold_ms.into_iter().chain(self.isolation.next_deadline_ms()).min()
    }

    /// Ends locks and backoffs that are due. To bound its work, it may leave some for the next call.
    pub fn tick(&mut self, now_ms: i64) {
        self.isolation.tick(now_ms);
        let mut ranges_left = 1_000;
        while let Some((_, hold)) =
            self.holds.next(i64::MIN).filter(|(deadline_ms, _)| *deadline_ms <= now_ms)
            && ranges_left > 0
        {
            ranges_left -= self.end_hold(hold, ranges_left, |queue, range, entry| {
                if entry.state == State::Backoff {
                    queue.end_backoff(range, entry);
                } else if is_injected(InjectedBug::LostReturn) {
                    queue.transition(range, Some(entry), None);
                } else {
                    queue.counters.lock_expired += length(&range);
                    queue.retry(range, entry, true, now_ms);
                }
            });
        }
    }

    pub(super) fn is_acquired_by(&self, entry: Entry, consumer: &str) -> bool {
        entry.state == State::Acquired && self.holds.is_held_by(entry.hold, consumer)
    }

    fn settle(&mut self, consumer: &str, range: Range<i64>, entry: Entry, outcome: Outcome, now_ms: i64) {
        match outcome {
            Outcome::Accept => {
                self.counters.accepted += length(&range);
                self.transition(range, Some(entry), None);
            }
            Outcome::Gap => self.transition(range, Some(entry), None),
            Outcome::Release => {
                self.counters.released += length(&range);
                self.retry(range, entry, true, now_ms);
            }
            Outcome::Reject => {
                self.counters.rejected += length(&range);
                self.give_up(range, entry, DeadReason::Rejected);
            }
            Outcome::Renew => {
                let duration_ms = self.policy.lock_duration_ms;
                let hold = self.holds.add(range.clone(), Some(consumer.into()), now_ms, duration_ms);
                self.transition(range, Some(entry), Some(Entry { hold, ..entry }));
            }
        }
    }

    /// Calls `end` for the records of a hold, which must take them out of it. Stops after `ranges_max` of the
    /// hold's ranges, and returns the number that it has visited.
    pub(super) fn end_hold(
        &mut self,
        hold: HoldId,
        ranges_max: usize,
        mut end: impl FnMut(&mut Self, Range<i64>, Entry),
    ) -> usize {
        let mut visited = 0;
        while visited < ranges_max
            && let Some(added) = self.holds.pop_range(hold)
        {
            visited += 1;
            self.for_each_range(added, |queue, range, entry| {
                if entry.hold == hold && matches!(entry.state, State::Acquired | State::Backoff) {
                    end(queue, range, entry);
                }
            });
        }
        assert!(
            visited == ranges_max || self.holds.get(hold).is_none(),
            "a hold has records outside its ranges"
        );
        visited
    }

    fn end_backoff(&mut self, range: Range<i64>, entry: Entry) {
        if let Some(ended) = &mut self.ended_backoffs {
            ended.push((range.clone(), entry.level));
        }
        if self.poison_returns(entry) > 0 {
            self.requeue(range, entry, true);
        } else {
            self.make_available(range, entry);
        }
    }

    /// Handles acquired records whose delivery has ended without a failure.
    fn uncount(&mut self, range: Range<i64>, entry: Entry, now_ms: i64) {
        let returned = entry.returned();
        self.transition(range.clone(), Some(entry), Some(returned));
        self.requeue_after(0, range, returned, true, now_ms);
    }

    /// Handles records whose delivery has failed.
    fn retry(&mut self, mut range: Range<i64>, entry: Entry, uses_backoff: bool, now_ms: i64) {
        let mut delay_ms = if uses_backoff { self.policy.backoff_after(entry.deliveries) } else { 0 };
        if self.policy.is_last_delivery(entry.deliveries) && !is_injected(InjectedBug::DeliveryLimitIgnored) {
            if self.dead_window.0 <= now_ms {
                self.dead_window = (now_ms + MINUTE_MS, 0);
            }
            let allowed = self.policy.dead_letters_per_minute_max.saturating_sub(self.dead_window.1);
            let dying = range.start..range.start + length(&range).min(allowed) as i64;
            self.dead_window.1 += length(&dying);
            range.start = dying.end;
            delay_ms = delay_ms.max(self.dead_window.0 - now_ms);
            if !dying.is_empty() {
                self.give_up(dying, entry, DeadReason::DeliveryLimit);
            }
        }
        if range.is_empty() {
            return;
        }
        if is_injected(InjectedBug::KeyOvertakes) {
            self.changes.freed_keys.extend(self.keys.within(range.clone()));
        }
        self.requeue_after(delay_ms, range, entry, uses_backoff, now_ms);
    }

    /// Calls [`Self::requeue`], or starts a backoff if there is a delay or a released record is a poison record.
    fn requeue_after(
        &mut self,
        delay_ms: i64,
        range: Range<i64>,
        entry: Entry,
        is_released: bool,
        now_ms: i64,
    ) {
        let poison_returns = if is_released { self.poison_returns(entry) } else { 0 };
        let delay_ms = delay_ms.max(self.policy.poison_backoff_after(poison_returns));
        if delay_ms == 0 {
            return self.requeue(range, entry, is_released);
        }
        let hold = self.holds.add(range.clone(), None, now_ms, delay_ms);
        self.transition(range, Some(entry), Some(Entry { state: State::Backoff, hold, ..entry }));
    }
}
