//! The timers of a queue: acquisition locks and backoffs.
//!
//! A *hold* is one timer for all records that have the same holder and deadline. Deadlines are rounded up, so
//! the number of timers follows the elapsed time and not the number of records.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use crate::limits::TIMER_SLACK_MS_MAX;
use crate::policy::Policy;
use crate::range_map::{length, merged, push_merged};

/// The number of ranges that a hold may list beyond twice its records.
const STALE_RANGES_MAX: u64 = 64;

/// The name of the consumer that holds a lock, or `None` for a backoff.
pub(crate) type Holder = Option<Arc<str>>;

/// Identifies a hold within its queue. Three bytes keep the state of a range of records within eight.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct HoldId([u8; 3]);

impl HoldId {
    /// Returns the following ID, which wraps around.
    fn next(self) -> Self {
        let [high, middle, low] = self.0;
        let [_, next @ ..] = (u32::from_be_bytes([0, high, middle, low]) + 1).to_be_bytes();
        Self(next)
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Hold {
    pub(crate) deadline_ms: i64,
    pub(crate) holder: Holder,
    /// Every range that was added. Some may have left the hold since.
    pub(crate) ranges: Vec<Range<i64>>,
    records: u64,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Holds {
    by_id: BTreeMap<HoldId, Hold>,
    by_deadline: BTreeMap<(i64, Holder), HoldId>,
    /// The number of records that each consumer holds. No count is zero.
    by_consumer: BTreeMap<Arc<str>, u64>,
    last_id: HoldId,
    range_count: usize,
}

impl Holds {
    /// Adds `range` to a hold that lasts for at least `duration_ms`, and returns that hold.
    pub(crate) fn add(&mut self, range: Range<i64>, holder: Holder, now_ms: i64, duration_ms: i64) -> HoldId {
        let slack_ms = (duration_ms / 16).clamp(1, TIMER_SLACK_MS_MAX);
        let deadline_ms = match duration_ms {
            Policy::NO_EXPIRY => i64::MAX,
            _ => (now_ms + duration_ms + slack_ms - 1).div_euclid(slack_ms) * slack_ms,
        };
        if let Some(consumer) = &holder {
            *self.by_consumer.entry(Arc::clone(consumer)).or_default() += length(&range);
        }
        let id = *self.by_deadline.entry((deadline_ms, holder.clone())).or_insert_with(|| {
            loop {
                self.last_id = self.last_id.next();
                if !self.by_id.contains_key(&self.last_id) {
                    break self.last_id;
                }
            }
        });
        let hold = self.by_id.entry(id).or_insert_with(|| Hold {
            deadline_ms,
            holder,
            ranges: Vec::new(),
            records: 0,
        });
        hold.records += length(&range);
        self.range_count -= hold.ranges.len();
        push_merged(&mut hold.ranges, range);
        self.range_count += hold.ranges.len();
        id
    }

    /// Records that `records` records have left a hold, and removes the hold if none remain.
    pub(crate) fn subtract(&mut self, id: HoldId, records: u64) {
        let Some(hold) = self.by_id.get_mut(&id) else {
            unreachable!("a record names a hold that has ended")
        };
        hold.records -= records;
        if let Some(consumer) = &hold.holder
            && let Some(held) = self.by_consumer.get_mut(consumer)
        {
            *held -= records;
            if *held == 0 {
                self.by_consumer.remove(consumer);
            }
        }
        if hold.records == 0
            && let Some(hold) = self.by_id.remove(&id)
        {
            self.range_count -= hold.ranges.len();
            self.by_deadline.remove(&(hold.deadline_ms, hold.holder));
        }
    }

    /// Forgets the ranges that have left a hold without a deadline, once they are the majority. Such a hold lasts
    /// for as long as its consumer has any record. `still_held` returns the parts of a range that are in the hold.
    pub(crate) fn prune<I: Iterator<Item = Range<i64>>>(
        &mut self,
        id: HoldId,
        still_held: impl FnMut(Range<i64>) -> I,
    ) {
        if let Some(hold) = self.by_id.get_mut(&id)
            && hold.deadline_ms == i64::MAX
            && hold.ranges.len() as u64 > 2 * hold.records + STALE_RANGES_MAX
        {
            self.range_count -= hold.ranges.len();
            hold.ranges = merged(std::mem::take(&mut hold.ranges)).into_iter().flat_map(still_held).collect();
            self.range_count += hold.ranges.len();
        }
    }

    /// Removes and returns one of the ranges that were added to a hold.
    pub(crate) fn pop_range(&mut self, id: HoldId) -> Option<Range<i64>> {
        let range = self.by_id.get_mut(&id)?.ranges.pop()?;
        self.range_count -= 1;
        Some(range)
    }

    pub(crate) fn get(&self, id: HoldId) -> Option<&Hold> {
        self.by_id.get(&id)
    }

    /// Returns the first hold whose deadline is at or after `from_ms`, with that deadline.
    pub(crate) fn next(&self, from_ms: i64) -> Option<(i64, HoldId)> {
        self.by_deadline.range((from_ms, None)..).next().map(|((deadline_ms, _), id)| (*deadline_ms, *id))
    }

    pub(crate) fn is_held_by(&self, id: HoldId, consumer: &str) -> bool {
        self.get(id).is_some_and(|hold| hold.holder.as_deref() == Some(consumer))
    }

    pub(crate) fn holds_of(&self, consumer: &str) -> Vec<HoldId> {
        if !self.holds_records(consumer) {
            return Vec::new();
        }
        self.by_id
            .iter()
            .filter(|(_, hold)| hold.holder.as_deref() == Some(consumer))
            .map(|(id, _)| *id)
            .collect()
    }

    pub(crate) fn holds_records(&self, consumer: &str) -> bool {
        self.by_consumer.contains_key(consumer)
    }

    /// Returns the number of records that each consumer holds.
    pub(crate) fn by_consumer(&self) -> &BTreeMap<Arc<str>, u64> {
        &self.by_consumer
    }

    pub(crate) fn consumer_count(&self) -> usize {
        self.by_consumer.len()
    }

    /// Returns an estimate of the heap memory in use.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.by_id.len() * 256 + self.range_count * 24
    }
}
