//! The state of a queue, and the one function through which records change state.

mod annotating;
pub(crate) mod dead_letters;
pub(crate) mod delivery;
pub(crate) mod discards;
pub(crate) mod groups;
mod intents;
pub(crate) mod persistence;
mod quorum;
mod restoration;
pub(crate) mod scanning;
mod searching;
pub(crate) mod settlement;
pub(crate) mod status;
mod waiting;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use reactor::injected_bugs::{InjectedBug, is_injected};

use crate::annotations::Annotations;
use crate::backlog::Backlog;
use crate::holds::{HoldId, Holds};
use crate::isolation::Isolation;
use crate::keys::Keys;
use crate::limits::{BLOCKED_RECORDS_MAX, PRIORITY_LEVELS};
use crate::policy::{DeliveryOrder, Policy};
use crate::range_map::{ALL, RangeMap, RangeSet, length};
use crate::requeued::Requeued;
use crate::ttl_history::TtlHistory;
use dead_letters::Transfer;
use discards::DiscardCause;
use intents::Intents;

/// A logical timestamp that orders the commands which create, reset and delete a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Stamp(pub i32, pub i64);

/// The reason why a record is given up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeadReason {
    /// A consumer rejected it.
    Rejected,
    /// It reached the delivery limit.
    DeliveryLimit,
    /// Its time to live ended.
    Expired,
    /// Newer records pushed it out of a queue with a length limit.
    Overflow,
}

/// The number of records in each state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Depth {
    /// Records that a consumer could acquire. Offsets that are not scanned yet count as records.
    pub ready: u64,
    /// Records that consumers hold.
    pub in_flight: u64,
    /// Records that wait for their next delivery.
    pub in_backoff: u64,
    /// Records that wait for an earlier record with their key.
    pub blocked: u64,
    /// Records that wait for their dead letter to be written.
    pub archiving: u64,
    /// Records that were dead-lettered or given up since the queue was created or reset.
    pub dead: u64,
    /// The dead records that [`Queue::revive`] would deliver again.
    pub revivable: u64,
}

/// The number of records that each event has affected since the queue was loaded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counters {
    /// Deliveries, including redeliveries.
    pub delivered: u64,
    /// Deliveries after a record's first.
    pub redelivered: u64,
    /// Records that a consumer accepted.
    pub accepted: u64,
    /// Records that a consumer released, or held when it left.
    pub released: u64,
    /// Records that a consumer rejected.
    pub rejected: u64,
    /// Records whose lock expired.
    pub lock_expired: u64,
    /// Records that were written to the dead-letter topic.
    pub dead_lettered: u64,
    /// Records that were rejected or reached the delivery limit without a dead-letter topic. Unless the policy
    /// remembers dead records, this includes expired ones.
    pub discarded: u64,
    /// Records whose time to live ended.
    pub expired: u64,
    /// Unfinished records that were deleted from the log.
    pub deleted: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Available,
    Blocked,
    Acquired,
    Backoff,
    Archiving(DeadReason),
}

/// What a queue knows about a range of unfinished records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Entry {
    state: State,
    level: u8,
    deliveries: u16,
    /// The number of deliveries that reached a consumer, but are not among `deliveries`.
    returns: u8,
    /// The timer of an acquired record or of one in backoff, and the default value otherwise.
    hold: HoldId,
}

impl Entry {
    fn new(level: u8) -> Self {
        Self { state: State::Available, level, deliveries: 0, returns: 0, hold: HoldId::default() }
    }

    /// Returns the entry in a state that has no timer.
    fn in_state(self, state: State) -> Self {
        Self { state, hold: HoldId::default(), ..self }
    }

    /// Returns an acquired entry as available, with its delivery among the uncounted ones.
    fn returned(self) -> Self {
        let (deliveries, returns) = (self.deliveries - 1, self.returns.saturating_add(1));
        Self { deliveries, returns, ..self.in_state(State::Available) }
    }
}

/// The delivery state of one partition for one group of consumers. See the [crate] documentation.
#[derive(Debug, Clone)]
pub struct Queue {
    /// The stamp of the last command that was applied to the queue.
    stamp: Stamp,
    policy: Policy,
    /// The next offset to scan. Each lower offset is in `records`, in `backlogs` or finished.
    end: i64,
    /// The log start offset, when it last passed any record of the queue.
    log_start: i64,
    records: RangeMap<Entry>,
    /// The available records that are in neither `suspects` nor `requeued`, by priority level.
    available: BTreeMap<u8, RangeSet>,
    /// The available records that are delivered alone.
    suspects: RangeSet,
    requeued: Requeued,
    /// The last value of [`Queue::set_back`].
    back: i64,
    /// The number of records that were taken since the last purge, except from the front of `requeued`.
    turn: u64,
    /// The blocked records, by priority level.
    blocked: BTreeMap<u8, RangeSet>,
    /// The grouped records that have become available since the driver last took them, with their level.
    unblocked: Vec<(i64, u8)>,
    archiving: RangeSet,
    /// The records that have begun archiving since the driver last took them, if the driver watches them.
    new_dead_letters: Option<Vec<Range<i64>>>,
    /// The records whose backoff has ended since the driver last took them, with their level, if it watches them.
    ended_backoffs: Option<Vec<(Range<i64>, u8)>>,
    /// Whether any entry has had `returns`.
    has_returns: bool,
    holds: Holds,
    /// The scanned records that were never delivered, by priority level. Empty unless priorities or searches are in use.
    backlogs: Vec<Backlog>,
    backlog_records: u64,
    /// For each priority level, the offset below which its records were already taken from the backlog. This
    /// is set while the backlogs are being rebuilt, and empty otherwise.
    level_cursors: Vec<i64>,
    level_count: usize,
    ttl_history: TtlHistory,
    keys: Keys<Arc<str>>,
    /// The offset from which the keys of unfinished records must be read again.
    rescan_from: Option<i64>,
    isolation: Isolation,
    /// The most recent records that were given up without a dead-letter topic.
    dead: RangeSet,
    dead_total: u64,
    /// The discards that [`Queue::take_discarded`] has not returned yet, with one element per cause.
    discarded: Vec<(DiscardCause, u64)>,
    /// The end of the current minute, and the records that have died of the delivery limit in it.
    dead_window: (i64, u64),
    transfer: Option<Transfer>,
    driver_state: Vec<u8>,
    intents: Intents,
    annotations: Annotations,
    counts: StateCounts,
    counters: Counters,
    changes: Changes,
}

#[derive(Debug, Clone, Default)]
struct StateCounts {
    acquired: u64,
    backoff: u64,
}

/// What has changed since the last write was encoded, and what that write will settle.
#[derive(Debug, Clone, Default)]
struct Changes {
    offsets: RangeSet,
    /// Whether anything other than `offsets` has changed.
    has_header_changed: bool,
    has_driver_state_changed: bool,
    /// The records whose annotations were set or removed.
    annotated: BTreeSet<i64>,
    /// Whether the queue was created since, so that it replaces any stored queue with its name.
    is_new: bool,
    /// The records whose keys are freed by the next write.
    freed_keys: Vec<i64>,
    /// The records whose keys are freed by the write in flight.
    committing_keys: Vec<i64>,
    committing_start: Option<i64>,
    committed_start: Option<i64>,
}

impl Queue {
    /// Creates a queue that delivers the records from `start_offset` on.
    pub fn new(stamp: Stamp, start_offset: i64, policy: Policy) -> Self {
        Self {
            stamp,
            policy,
            end: start_offset,
            log_start: 0,
            records: RangeMap::default(),
            available: BTreeMap::new(),
            suspects: RangeSet::default(),
            requeued: Requeued::default(),
            back: 0,
            turn: 0,
            blocked: BTreeMap::new(),
            unblocked: Vec::new(),
            archiving: RangeSet::default(),
            new_dead_letters: None,
            ended_backoffs: None,
            has_returns: false,
            holds: Holds::default(),
            backlogs: Vec::new(),
            backlog_records: 0,
            level_cursors: Vec::new(),
            level_count: PRIORITY_LEVELS,
            ttl_history: TtlHistory::default(),
            keys: Keys::default(),
            rescan_from: None,
            isolation: Isolation::default(),
            dead: RangeSet::default(),
            dead_total: 0,
            discarded: Vec::new(),
            dead_window: (i64::MIN, 0),
            transfer: None,
            driver_state: Vec::new(),
            intents: Intents::default(),
            annotations: Annotations::default(),
            counts: StateCounts::default(),
            counters: Counters::default(),
            changes: Changes { is_new: true, ..Changes::default() },
        }
    }

    /// Returns the stamp of the last command that was applied to the queue.
    pub fn stamp(&self) -> Stamp {
        self.stamp
    }

    /// Records a command that changed nothing else, so that older commands are ignored.
    pub fn advance_stamp(&mut self, stamp: Stamp) {
        self.changes.has_header_changed |= stamp > self.stamp;
        self.stamp = self.stamp.max(stamp);
    }

    /// Changes the settings. Running locks and backoffs keep their deadlines.
    pub fn set_policy(&mut self, policy: Policy) {
        let old = std::mem::replace(&mut self.policy, policy);
        let has_same_suspects = old.counts_only_failures == self.policy.counts_only_failures
            && (old.delivery_limit == self.policy.delivery_limit || old.order == DeliveryOrder::Quorum);
        if old.order == self.policy.order && has_same_suspects {
            return;
        }
        if old.order != self.policy.order {
            self.set_cursors(self.cursors());
            self.keys = Keys::default();
            (self.changes.freed_keys, self.changes.committing_keys) = Default::default();
            let is_keyed = self.policy.order == DeliveryOrder::Key;
            self.rescan_from = self.records.first_offset().filter(|_| is_keyed);
        }
        // Sort the waiting records into their indexes again.
        self.for_each_range(ALL, |queue, range, entry| {
            if matches!(entry.state, State::Available | State::Blocked) {
                queue.make_available(range, entry);
            }
        });
    }

    /// Raises the number of priority levels from [`PRIORITY_LEVELS`] to `count`, which is at most 256. Call it before
    /// the first scan.
    pub fn set_level_count(&mut self, count: usize) {
        assert!(count <= 256, "a level is one byte");
        self.changes.has_header_changed |= count > self.level_count;
        self.level_count = self.level_count.max(count);
    }

    /// Stores the time to live of the records from `first_offset` on, for the driver that expires them. The first call
    /// applies to all records.
    pub fn set_ttl(&mut self, first_offset: i64, ttl_ms: i64) {
        self.ttl_history.set(first_offset, ttl_ms, self.start_offset());
        self.changes.has_header_changed = true;
    }

    /// Returns the time to live of the record at `offset`, or `None` if [`Self::set_ttl`] was never called.
    pub fn ttl_ms_at(&self, offset: i64) -> Option<i64> {
        self.ttl_history.ttl_ms_at(offset)
    }

    /// Returns the offset at which the last value of [`Self::set_ttl`] starts to apply, or 0.
    pub fn last_ttl_change(&self) -> i64 {
        self.ttl_history.last_change()
    }

    /// Returns the lowest offset that is not finished.
    pub fn start_offset(&self) -> i64 {
        let backlogs = self.backlogs.iter().filter_map(Backlog::first);
        backlogs.chain(self.records.first_offset()).fold(self.end, i64::min)
    }

    /// Returns the next offset to scan.
    pub fn scanned_end(&self) -> i64 {
        self.end
    }

    /// Returns the number of records in each state, for a log whose readable part ends at `visible_end`.
    pub fn depth(&self, visible_end: i64) -> Depth {
        let available =
            self.available.values().map(RangeSet::offset_count).sum::<u64>() + self.requeued.offset_count();
        let unscanned = length(&(self.end..visible_end));
        Depth {
            ready: available + self.suspects.offset_count() + self.backlog_records + unscanned,
            in_flight: self.counts.acquired,
            in_backoff: self.counts.backoff,
            blocked: self.blocked_records(),
            archiving: self.archiving.offset_count(),
            dead: self.dead_total,
            revivable: self.dead.offset_count(),
        }
    }

    /// Returns the event counters.
    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// Returns the number of consumers that hold records.
    pub fn holder_count(&self) -> usize {
        self.holds.consumer_count()
    }

    /// Returns the consumers that hold records, each with the number of its records.
    pub fn holders(&self) -> impl Iterator<Item = (&str, u64)> {
        self.holds.by_consumer().iter().map(|(consumer, records)| (&**consumer, *records))
    }

    /// Returns the number of records that a consumer holds.
    pub fn held_count(&self, consumer: &str) -> u64 {
        self.holds.by_consumer().get(consumer).copied().unwrap_or(0)
    }

    /// If the queue has stopped scanning because too many records are blocked, returns the offset of a record
    /// that they wait for.
    pub fn blocking_offset(&self) -> Option<i64> {
        if self.blocked_records() < BLOCKED_RECORDS_MAX {
            return None;
        }
        self.keys.within(ALL).rev().find_map(|offset| self.keys.blocker_of(offset))
    }

    /// Returns an estimate of the memory that the queue uses.
    pub fn memory_bytes(&self) -> usize {
        let sets = [&self.suspects, &self.archiving, &self.dead, &self.changes.offsets];
        let by_level = self.available.values().chain(self.blocked.values());
        let set_ranges: usize = by_level.chain(sets).map(RangeSet::range_count).sum();
        size_of::<Self>()
            + self.records.range_count() * 40
            + set_ranges * 24
            + self.driver_state.len()
            + self.intents.memory_bytes()
            + self.annotations.memory_bytes()
            + self.requeued.memory_bytes()
            + self.keys.memory_bytes()
            + self.holds.memory_bytes()
            + self.backlogs.iter().map(Backlog::memory_bytes).sum::<usize>()
    }

    /// Changes the state of `range`, whose records all have the entry `old`. `None` means untracked or
    /// finished. The caller must already have added the range to the hold of the new entry.
    fn transition(&mut self, range: Range<i64>, old: Option<Entry>, new: Option<Entry>) {
        debug_assert!(self.records.within(range.clone()).eq(old.map(|old| (range.clone(), old))));
        let records = length(&range);
        if let Some(old) = old {
            match old.state {
                State::Available => {
                    self.suspects.remove(range.clone());
                    self.requeued.remove(range.clone());
                    self.available.entry(old.level).or_default().remove(range.clone());
                }
                State::Blocked => self.blocked.entry(old.level).or_default().remove(range.clone()),
                State::Acquired => self.counts.acquired -= records,
                State::Backoff => self.counts.backoff -= records,
                State::Archiving(_) => self.archiving.remove(range.clone()),
            }
            if matches!(old.state, State::Acquired | State::Backoff) {
                self.holds.subtract(old.hold, records);
            }
        }
        let is_deliverable =
            |entry: Option<Entry>| entry.is_some_and(|entry| !matches!(entry.state, State::Archiving(_)));
        if is_deliverable(old) && !is_deliverable(new) {
            // A later record with the same key must wait for the write. Otherwise the next owner of the queue
            // could deliver this record after that one.
            self.changes.freed_keys.extend(self.keys.within(range.clone()));
        }
        self.changes.offsets.insert(range.clone(), ());
        let Some(new) = new else {
            self.records.remove(range.clone());
            return self.update_groups(range, old, None);
        };
        match new.state {
            State::Available if self.policy.is_suspect(new.deliveries) => {
                self.suspects.insert(range.clone(), ());
            }
            State::Available => self.available.entry(new.level).or_default().insert(range.clone(), ()),
            State::Blocked => self.blocked.entry(new.level).or_default().insert(range.clone(), ()),
            State::Acquired => self.counts.acquired += records,
            State::Backoff => self.counts.backoff += records,
            State::Archiving(_) => self.archiving.insert(range.clone(), ()),
        }
        self.has_returns |= new.returns > 0;
        self.records.insert(range.clone(), new);
        self.update_groups(range, old, Some(new));
    }

    /// Makes a range available, except for the records that must wait for their key.
    fn make_available(&mut self, range: Range<i64>, old: Entry) {
        let available = old.in_state(State::Available);
        self.transition(range.clone(), Some(old), Some(available));
        if self.policy.order != DeliveryOrder::Key {
            // The record of a message group is blocked by its next claim.
            return;
        }
        let is_blocked = |offset: &i64| self.keys.blocker_of(*offset).is_some();
        for offset in self.keys.within(range).filter(is_blocked).collect::<Vec<_>>() {
            self.transition(offset..offset + 1, Some(available), Some(old.in_state(State::Blocked)));
        }
    }

    /// Lets the next record with the key of the record at `offset` be delivered.
    fn free_key(&mut self, offset: i64) {
        if let Some(key) = self.keys.remove(offset) {
            self.review_key(key);
        }
    }

    /// Frees keys without waiting for a write, if that bug is injected.
    fn free_keys_early_if_injected(&mut self) {
        if is_injected(InjectedBug::KeyFreedBeforeCommit) {
            for offset in std::mem::take(&mut self.changes.freed_keys) {
                self.free_key(offset);
            }
        }
    }

    /// Calls `change` for each range of unfinished records within `bounds`, in ascending order.
    fn for_each_range(&mut self, bounds: Range<i64>, mut change: impl FnMut(&mut Self, Range<i64>, Entry)) {
        let mut from = bounds.start;
        while let Some((range, entry)) = self.records.first_within(from..bounds.end) {
            from = range.end;
            change(self, range, entry);
        }
    }

    /// Returns the first offset that is not yet in `records` or skipped: one for all priority levels if they
    /// agree and have the default count, and otherwise one per level.
    fn cursors(&self) -> Vec<i64> {
        if self.backlog_records == self.skipped_records()
            && self.level_cursors.is_empty()
            && self.level_count == PRIORITY_LEVELS
        {
            return vec![self.end];
        }
        (0..self.level_count).map(|level| self.cursor(level)).collect()
    }

    fn cursor(&self, level: usize) -> i64 {
        let scanned = self.level_cursors.get(level).map_or(self.end, |cursor| self.end.max(*cursor));
        self.backlogs.get(level).and_then(Backlog::first_listed).unwrap_or(scanned)
    }

    /// Drops the backlogs, except for their skipped sets, and resumes scanning at the given [cursors](Self::cursors).
    fn set_cursors(&mut self, cursors: Vec<i64>) {
        if self.backlogs.iter().all(|backlog| backlog.skipped.is_unused()) {
            self.backlogs = Vec::new();
        }
        self.backlogs.iter_mut().for_each(Backlog::clear_listed);
        self.backlog_records = self.skipped_records();
        let end = cursors.iter().copied().min().unwrap_or(self.end);
        self.level_count = self.level_count.max(cursors.len());
        self.level_cursors = cursors;
        self.set_end(end);
    }

    fn set_end(&mut self, end: i64) {
        self.changes.has_header_changed |= end != self.end;
        self.end = end;
        if self.level_cursors.iter().all(|cursor| *cursor <= end) {
            self.level_cursors.clear();
        }
    }
}
