//! Chooses the records for a consumer and locks them.

use std::ops::Range;
use std::sync::Arc;

use reactor::injected_bugs::{InjectedBug, is_injected};

use super::{DeadReason, Entry, Queue, State};
use crate::policy::DeliveryOrder;
use crate::range_map::length;
use crate::requeued::Place;

/// The part of the log that a queue may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Horizon {
    /// The first offset that consumers may not see.
    pub visible_end: i64,
    /// Whether there is memory to scan new records.
    pub admits_new: bool,
    /// Whether a priority queue scans to the end of the log before it delivers anything.
    pub scans_ahead: bool,
}

/// What the driver of a queue must do next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Read the first batch that ends after this offset, and pass it to [`Queue::scan`].
    Scan(i64),
    /// Read the first batch that ends after this offset, and pass it to [`Queue::acquire`].
    Deliver(i64),
    /// There is nothing more to do for now.
    Done,
}

/// Whether a waiting consumer should try to acquire records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Readiness {
    /// There may be records for the consumer.
    Ready,
    /// There are no records for any consumer.
    Empty,
    /// There are no records for this consumer, but there may be some for others.
    Excluded,
}

/// Consecutive records that a consumer has acquired.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AcquiredRange {
    /// The offsets. Some may have no record, if the log is compacted.
    pub offsets: Range<i64>,
    /// The number of this delivery, from 1 up to the delivery limit.
    pub delivery_count: u16,
}

/// One attempt of a consumer to acquire records. All its records have the same priority level, except with
/// [`DeliveryOrder::Quorum`].
#[derive(Debug)]
pub struct Acquisition {
    consumer: Arc<str>,
    records_left: u64,
    completes_batches: bool,
    source: Option<Source>,
    /// The duration of the locks, in place of the policy's.
    pub lock_duration_ms: Option<i64>,
    /// The records acquired so far, in the order of their acquisition.
    pub ranges: Vec<AcquiredRange>,
}

/// Where an acquisition takes its records from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Level(u8),
    Suspects,
    Requeued(Place),
}

impl Acquisition {
    pub(super) fn new(consumer: Arc<str>, records_left: u64, completes_batches: bool) -> Self {
        Self {
            consumer,
            records_left,
            completes_batches,
            source: None,
            lock_duration_ms: None,
            ranges: Vec::new(),
        }
    }

    /// Returns the number of records that the consumer still wants.
    pub fn records_left(&self) -> u64 {
        self.records_left
    }

    /// Returns whether the acquisition holds a record that has failed often, and must be delivered alone.
    pub fn is_isolated(&self) -> bool {
        self.source == Some(Source::Suspects)
    }
}

impl Queue {
    /// Starts an acquisition of up to `records_max` records. With `completes_batches`, it may exceed that
    /// number to take the rest of a batch.
    pub fn begin(
        &mut self,
        consumer: &str,
        records_max: u64,
        completes_batches: bool,
        now_ms: i64,
    ) -> Acquisition {
        let consumer: Arc<str> = consumer.into();
        let holds = &self.holds;
        self.isolation.end_drain_if_done(!self.suspects.is_empty(), |drained| !holds.holds_records(drained));
        if self.should_drain(&consumer) {
            self.isolation.drain(&consumer, now_ms);
        }
        Acquisition::new(consumer, records_max, completes_batches)
    }

    /// Returns the next step of an acquisition.
    pub fn next_step(&self, acquisition: &Acquisition, horizon: Horizon) -> Step {
        if acquisition.records_left == 0 {
            return Step::Done;
        }
        self.step_for(&acquisition.consumer, acquisition.source, horizon)
    }

    /// Returns whether a new acquisition by `consumer` could make progress.
    pub fn readiness(&self, consumer: &str, horizon: Horizon) -> Readiness {
        match self.step_for(consumer, None, horizon) {
            Step::Done if self.is_excluded(consumer) => Readiness::Excluded,
            // The attempt starts the drain.
            Step::Done if self.should_drain(consumer) => Readiness::Ready,
            Step::Done if self.holds.holds_records(consumer) && !self.suspects.is_empty() => {
                Readiness::Excluded
            }
            Step::Done => Readiness::Empty,
            Step::Scan(_) | Step::Deliver(_) => Readiness::Ready,
        }
    }

    /// Returns about how many records are worth reading for a step.
    pub fn records_to_read(&self, acquisition: &Acquisition, step: Step) -> u64 {
        let wanted = acquisition.records_left.min(self.policy.locks_max.saturating_sub(self.counts.acquired));
        match step {
            Step::Scan(_) if self.needs_records() => u64::MAX,
            // A redelivery is often far from the next one.
            Step::Deliver(offset) if self.records.get(offset).is_some_and(|entry| entry.deliveries > 0) => {
                self.records.first_within(offset..i64::MAX).map_or(0, |(range, _)| length(&range).min(wanted))
            }
            _ => wanted,
        }
    }

    /// Acquires records of the first batch that ends after `from`, the offset of a [`Step::Deliver`], and returns
    /// their number. Does nothing if the queue has moved on since that step. `batch` is the batch's range of
    /// offsets, or a first part of it, and `expired` lists its records whose time to live has ended, in order.
    pub fn acquire(
        &mut self,
        acquisition: &mut Acquisition,
        horizon: Horizon,
        from: i64,
        batch: Range<i64>,
        expired: &[i64],
        now_ms: i64,
    ) -> u64 {
        let is_current =
            self.next_step(acquisition, Horizon { scans_ahead: false, ..horizon }) == Step::Deliver(from);
        let best = self.best_source(&acquisition.consumer, acquisition.source, horizon);
        let Some((source, run)) = best.filter(|_| is_current) else { return 0 };
        let batch = batch.start..batch.end.min(run.end);
        if let Source::Level(level) = source {
            self.take_from_backlog(level, batch.end);
        }
        self.discard_missing(from..batch.start);
        self.expire(expired);
        let wanted = match source {
            Source::Suspects => 1,
            _ if acquisition.completes_batches => u64::MAX,
            _ => acquisition.records_left,
        };
        let limit = wanted.min(self.policy.locks_max.saturating_sub(self.counts.acquired));
        let mut acquired = 0;
        while acquired < limit {
            let candidates = match source {
                Source::Level(level) => self.available.get(&level),
                Source::Suspects => Some(&self.suspects),
                Source::Requeued(place) => self.requeued.at(place),
            };
            let next = candidates.and_then(|candidates| candidates.first_within(batch.clone()));
            let Some((mut range, entry)) = next.and_then(|(range, ())| self.records.first_within(range))
            else {
                break;
            };
            range.end = range.start + length(&range).min(limit - acquired) as i64;
            acquired += length(&range);
            self.count_turns(&range);
            self.lock(acquisition, range, entry, now_ms);
        }
        if acquired > 0 {
            acquisition.source = Some(source);
            acquisition.records_left = acquisition.records_left.saturating_sub(acquired);
            if source == Source::Suspects {
                acquisition.records_left = 0;
                self.isolation.isolate(&acquisition.consumer, acquisition.ranges[0].offsets.start, now_ms);
            }
        }
        acquired
    }

    /// Takes back records that never reached their consumer. Their delivery does not count.
    pub fn cancel(&mut self, consumer: &str, ranges: &[AcquiredRange]) {
        for acquired in ranges {
            self.for_each_range(acquired.offsets.clone(), |queue, range, entry| {
                if queue.is_acquired_by(entry, consumer) {
                    queue.cancel_range(range, entry);
                }
            });
        }
    }

    /// Like [`Self::cancel`], for all records that a consumer holds.
    pub fn cancel_all(&mut self, consumer: &str) {
        for hold in self.holds.holds_of(consumer) {
            self.end_hold(hold, usize::MAX, Self::cancel_range);
        }
    }

    fn cancel_range(&mut self, range: Range<i64>, entry: Entry) {
        let uncounted =
            Entry { deliveries: entry.deliveries.saturating_sub(1), ..entry.in_state(State::Available) };
        // The delivery behind a restored lock was counted by the previous owner.
        let (counters, records) = (&mut self.counters, length(&range));
        counters.delivered = counters.delivered.saturating_sub(records);
        if entry.deliveries > 1 {
            counters.redelivered = counters.redelivered.saturating_sub(records);
        }
        self.transition(range.clone(), Some(entry), Some(uncounted));
        self.make_available(range, uncounted);
    }

    /// Returns the step that leads to the oldest record that waits for a consumer. After a [`Step::Deliver`],
    /// call [`Self::expire`] in place of [`Self::acquire`].
    pub fn next_step_to_head(&self, horizon: Horizon) -> Step {
        match (self.next_rescan(), self.oldest_waiting()) {
            (Some(offset), _) if offset < horizon.visible_end => Step::Scan(offset),
            (_, Some(offset)) if offset < horizon.visible_end => Step::Deliver(offset),
            _ if self.may_scan(horizon) => Step::Scan(self.end),
            _ => Step::Done,
        }
    }

    /// Gives up the records at the given ascending offsets because their time to live has ended. A record is
    /// left alone while it is acquired, in backoff, or behind another one of its priority level.
    pub fn expire(&mut self, offsets: &[i64]) {
        for &offset in offsets {
            self.give_up_waiting(offset, DeadReason::Expired);
        }
    }

    /// Finishes the waiting records in `range`, which the log has no records for, at every priority level.
    pub fn discard_head(&mut self, range: Range<i64>) {
        self.discard_gaps(range.start, &[range]);
    }

    /// Finishes the waiting records in `gaps`: the ascending ranges without a record in the batch of a
    /// [`Step::Deliver`] at `from`. A priority level that waits at an earlier offset keeps its backlog.
    pub fn discard_gaps(&mut self, from: i64, gaps: &[Range<i64>]) {
        let Some(end) = gaps.last().map(|gap| gap.end) else { return };
        for level in 0..self.backlogs.len() {
            if self.backlogs[level].first().is_some_and(|first| first >= from) {
                self.take_from_backlog(level as u8, end);
            }
        }
        for gap in gaps {
            self.discard_missing(gap.clone());
        }
    }

    pub(super) fn step_for(&self, consumer: &str, source: Option<Source>, horizon: Horizon) -> Step {
        if self.is_excluded(consumer) || self.counts.acquired >= self.policy.locks_max {
            return Step::Done;
        }
        // No record may be delivered before the keys of all earlier ones are known.
        if let Some(offset) = self.next_rescan().filter(|offset| *offset < horizon.visible_end) {
            return Step::Scan(offset);
        }
        let scans_first = match self.policy.order {
            DeliveryOrder::Priority | DeliveryOrder::Quorum => horizon.scans_ahead && source.is_none(),
            DeliveryOrder::Key => !self.level_cursors.is_empty(),
            DeliveryOrder::Offset => false,
        };
        match self.best_source(consumer, source, horizon) {
            Some((_, run)) if !(scans_first && self.may_scan(horizon)) => Step::Deliver(run.start),
            _ if self.may_scan(horizon) => Step::Scan(self.end),
            _ => Step::Done,
        }
    }

    /// Returns the source of the next record for a consumer whose acquisition has so far taken records from
    /// `source`, and the offsets from that record on that the source may deliver.
    fn best_source(
        &self,
        consumer: &str,
        source: Option<Source>,
        horizon: Horizon,
    ) -> Option<(Source, Range<i64>)> {
        // Any record of the backlog may turn out to be blocked.
        let backlogs = if self.may_block(horizon) { &self.backlogs[..] } else { &[] };
        let visible_end = horizon.visible_end;
        if self.policy.order == DeliveryOrder::Quorum {
            return self.next_quorum_run(backlogs, visible_end);
        }
        if let Some(offset) = self.suspects.first_offset().filter(|offset| *offset < visible_end)
            && source.is_none()
            && (!self.holds.holds_records(consumer) || self.isolation.is_overdue(consumer))
        {
            return Some((Source::Suspects, offset..i64::MAX));
        }
        let available = self.available.iter().filter_map(|(level, set)| Some((*level, set.first_offset()?)));
        let backlogs = (0..=u8::MAX).zip(backlogs).filter_map(|(level, all)| Some((level, all.first()?)));
        available
            .chain(backlogs)
            .filter(|(_, offset)| *offset < visible_end)
            .max_by_key(|(level, offset)| (*level, -offset))
            .map(|(level, offset)| (Source::Level(level), offset..i64::MAX))
            .filter(|(best, _)| source.is_none_or(|source| source == *best))
    }

    pub(super) fn may_scan(&self, horizon: Horizon) -> bool {
        horizon.admits_new && self.end < horizon.visible_end && self.has_room()
    }

    /// Returns whether a consumer must settle the records that it holds before it gets any more.
    fn is_excluded(&self, consumer: &str) -> bool {
        let is_drained = self.isolation.drained_consumer() == Some(consumer)
            && !self.isolation.is_overdue(consumer)
            && !self.suspects.is_empty()
            && self.holds.holds_records(consumer);
        is_drained || self.holds_suspect(consumer)
    }

    fn holds_suspect(&self, consumer: &str) -> bool {
        let suspect = self.isolation.suspect_of(consumer).and_then(|offset| self.records.get(offset));
        suspect.is_some_and(|entry| {
            entry.state == State::Acquired && self.holds.is_held_by(entry.hold, consumer)
        })
    }

    /// Returns whether a suspect waits, no consumer is being drained for it, and this one could be.
    fn should_drain(&self, consumer: &str) -> bool {
        !self.suspects.is_empty()
            && self.isolation.drained_consumer().is_none_or(|drained| !self.holds.holds_records(drained))
            && self.holds.holds_records(consumer)
            && !self.holds_suspect(consumer)
    }

    pub(super) fn lock(&mut self, acquisition: &mut Acquisition, range: Range<i64>, old: Entry, now_ms: i64) {
        // A record can be delivered again at the limit: after a failover, or if too many records are dying.
        // Kafka never reports a count above the limit, but RabbitMQ does.
        let count_max =
            if self.policy.order == DeliveryOrder::Quorum { u16::MAX } else { self.policy.delivery_limit };
        let deliveries = old.deliveries.saturating_add(1).min(count_max);
        let holder = Some(Arc::clone(&acquisition.consumer));
        self.counters.delivered += length(&range);
        self.counters.redelivered += if deliveries > 1 { length(&range) } else { 0 };
        let duration_ms = acquisition.lock_duration_ms.unwrap_or(self.policy.lock_duration_ms);
        let hold = self.holds.add(range.clone(), holder, now_ms, duration_ms);
        let new = Entry { state: State::Acquired, deliveries, hold, ..old };
        self.transition(range.clone(), Some(old), Some(new));
        self.holds.prune(hold, |added| {
            let held = self.records.within(added).filter(|(_, entry)| entry.hold == hold);
            held.map(|(range, _)| range)
        });
        match acquisition.ranges.last_mut() {
            Some(last) if last.offsets.end == range.start && last.delivery_count == deliveries => {
                last.offsets.end = range.end;
            }
            _ => {
                acquisition.ranges.push(AcquiredRange { offsets: range.clone(), delivery_count: deliveries });
            }
        }
        if deliveries == 2 && is_injected(InjectedBug::TwoHolders) {
            self.make_available(range, new);
        }
    }
}
