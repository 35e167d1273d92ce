//! The state of a partition's hidden records, as a function of its log. This module does no I/O.
//!
//! Timers, commands and copies name a record by its *first offset*, which its producer received. Its *location* is the
//! offset at which it is stored. The two differ only for a [relocated](super::relocation) delayed record.

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};

use reactor::injected_bugs::{InjectedBug, is_injected};
use rkyv::{Archive, Deserialize, Serialize};
use roaring::RoaringTreemap;
use wire::kafka::hidden::{Decision, Mark};
use wire::kafka::marker::TransactionResult;

use super::bitmaps::{count_below, decode_bitmap, encode_bitmap, first_from};
use super::locations::{Locations, StoredLocations};

/// The time after which the hidden record with a first offset is delivered. Timers are ordered by time, then by offset.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Timer {
    pub(super) due_ms: i64,
    pub(super) offset: i64,
}

impl Timer {
    /// The due time of a committed half message.
    pub(super) const AT_ONCE: i64 = 0;
}

/// What the log says about an offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Status {
    /// It has a delayed record that is still to be delivered.
    Delayed,
    /// It has a half message without a decision.
    Undecided,
    /// It has a half message that was rolled back provisionally, and can still be committed.
    Abandoned,
    /// It has a committed half message that is still to be delivered.
    Committed,
    /// It has a record that was canceled or rolled back, or whose transaction was aborted.
    Canceled,
    /// It has a half message that the broker has moved, or is moving, to the parking topic.
    Parked,
    /// It has a delayed record or half message that was delivered, or any other kind of record.
    Other,
}

/// The locations of the hidden records of one partition, by their [`Status`].
#[derive(Debug, Default, PartialEq)]
pub struct TimerState {
    delayed: RoaringTreemap,
    undecided: RoaringTreemap,
    abandoned: RoaringTreemap,
    committed: RoaringTreemap,
    canceled: RoaringTreemap,
    parked: RoaringTreemap,
    /// The part of `parked` whose copies the parking topic may not have yet.
    parking: RoaringTreemap,
    /// The offset of the latest [`Mark::Parking`].
    parking_mark: i64,
    /// The latest consecutive offsets that the timers have written themselves: copies, relocated records, the
    /// marks of parking, and the rollbacks of abandoned half messages.
    own_writes: Range<i64>,
    /// The open transactions that have delayed records or half messages, by producer ID.
    transactions: BTreeMap<i64, OpenTransaction>,
    /// The offsets of all `transactions`.
    transactional: RoaringTreemap,
    /// The relocated records that the log has, whether or not they are still pending.
    relocated: Locations,
}

#[derive(Debug, Default, PartialEq)]
struct OpenTransaction {
    offsets: RoaringTreemap,
    /// The timers that became due while the transaction was open.
    overdue: Vec<Timer>,
}

/// A [`TimerState`] in a snapshot. Bitmaps are in the portable Roaring format.
#[derive(Archive, Serialize, Deserialize)]
pub(super) struct StoredState {
    delayed: Vec<u8>,
    undecided: Vec<u8>,
    abandoned: Vec<u8>,
    committed: Vec<u8>,
    canceled: Vec<u8>,
    parked: Vec<u8>,
    parking: Vec<u8>,
    parking_mark: i64,
    own_writes: Range<i64>,
    transactions: Vec<(i64, Vec<u8>, Vec<Timer>)>,
    relocated: StoredLocations,
}

impl TimerState {
    /// Returns the location of the record with `first_offset`.
    pub fn locate(&self, first_offset: i64) -> i64 {
        self.relocated.location(first_offset).unwrap_or(first_offset)
    }

    /// Returns the first offset of the record whose current location is `location`.
    pub(super) fn first_offset(&self, location: i64) -> i64 {
        self.relocated.first_offset(location).unwrap_or(location)
    }

    /// Returns the lowest first offset of a relocated record that the log has.
    pub fn oldest_relocated(&self) -> Option<i64> {
        self.relocated.lowest_first_offset()
    }

    /// Returns the status of the record with a first offset. The location of a relocated record is no first offset.
    pub fn status(&self, first_offset: i64) -> Status {
        if self.relocated.first_offset(first_offset).is_some() {
            return Status::Other;
        }
        let offset = self.locate(first_offset);
        let sets = [
            (&self.delayed, Status::Delayed),
            (&self.undecided, Status::Undecided),
            (&self.abandoned, Status::Abandoned),
            (&self.committed, Status::Committed),
            (&self.canceled, Status::Canceled),
            (&self.parked, Status::Parked),
        ];
        sets.into_iter()
            .find(|(set, _)| set.contains(offset as u64))
            .map_or(Status::Other, |(_, status)| status)
    }

    /// Returns the number of delayed records and committed half messages that are still to be delivered.
    pub fn pending_count(&self) -> u64 {
        self.delayed.len() + self.committed.len()
    }

    /// Returns the number of half messages without a decision.
    pub fn undecided_count(&self) -> u64 {
        self.undecided.len()
    }

    /// Returns the number of *open* half messages, which are undecided or abandoned.
    pub(super) fn open_count(&self) -> u64 {
        self.undecided.len() + self.abandoned.len()
    }

    /// Returns the lowest offset of an open half message from `from` on.
    pub(super) fn next_open(&self, from: i64) -> Option<i64> {
        self.next_undecided(from).into_iter().chain(first_from(&self.abandoned, from)).min()
    }

    /// Removes all but the open half messages from `offsets`.
    pub(super) fn retain_open(&self, offsets: &mut RoaringTreemap) {
        let abandoned = &*offsets & &self.abandoned;
        *offsets &= &self.undecided;
        *offsets |= abandoned;
    }

    /// Returns the number of delayed records and half messages in `locations` that may still be delivered.
    pub fn undelivered_count_in(&self, locations: Range<i64>) -> u64 {
        let count = |set| count_below(set, locations.end) - count_below(set, locations.start);
        [&self.delayed, &self.undecided, &self.abandoned, &self.committed].into_iter().map(count).sum()
    }

    /// Returns the number of pending delayed records whose location is below `end`.
    pub(super) fn delayed_count_below(&self, end: i64) -> u64 {
        count_below(&self.delayed, end)
    }

    /// Returns the lowest location from `from` on of a record whose status is [`Status::Delayed`].
    pub fn next_delayed(&self, from: i64) -> Option<i64> {
        first_from(&self.delayed, from)
    }

    /// Returns the lowest offset from `from` on whose status is [`Status::Undecided`].
    pub fn next_undecided(&self, from: i64) -> Option<i64> {
        first_from(&self.undecided, from)
    }

    /// Returns whether an offset has a hidden record whose transaction is still open.
    pub fn is_in_open_transaction(&self, offset: i64) -> bool {
        self.transactional.contains(offset as u64)
    }

    /// Returns the lowest location of a record that may still be delivered or parked.
    pub fn oldest_unresolved(&self) -> Option<i64> {
        let canceled = is_injected(InjectedBug::CanceledRecordPinsLog).then_some(&self.canceled);
        let delayed = [&self.delayed].into_iter().chain(canceled).filter_map(RoaringTreemap::min);
        delayed.map(|offset| offset as i64).chain(self.oldest_half_message()).min()
    }

    /// Returns the lowest offset of a half message that may still be delivered or parked.
    pub(super) fn oldest_half_message(&self) -> Option<i64> {
        let sets = [&self.undecided, &self.abandoned, &self.committed, &self.parking];
        sets.into_iter().filter_map(RoaringTreemap::min).min().map(|offset| offset as i64)
    }

    /// Returns the offset after the last record below `replayed_offset` that the timers have not written themselves.
    pub fn produced_end(&self, replayed_offset: i64) -> i64 {
        if self.own_writes.contains(&(replayed_offset - 1)) { self.own_writes.start } else { replayed_offset }
    }

    /// Returns the offsets of the half messages that are being parked, and that of a record which announced this.
    pub(super) fn parking(&self) -> Option<(Vec<i64>, i64)> {
        let offsets = || self.parking.iter().map(|offset| offset as i64).collect();
        (!self.parking.is_empty()).then(|| (offsets(), self.parking_mark))
    }

    /// Returns whether the record with `first_offset` is to be delivered when its timer is due.
    pub(super) fn is_pending(&self, first_offset: i64) -> bool {
        let offset = self.locate(first_offset);
        self.delayed.contains(offset as u64) || self.committed.contains(offset as u64)
    }

    /// Returns `false` only if no pending record has its first offset in `offsets`.
    pub(super) fn has_pending_in(&self, offsets: &RangeInclusive<i64>) -> bool {
        let mut firsts =
            [&self.delayed, &self.committed].into_iter().map(|set| first_from(set, *offsets.start()));
        firsts.any(|first| first.is_some_and(|first| offsets.contains(&first)))
            || self.relocated.has_any(offsets)
    }

    pub(super) fn has_open_transactions(&self) -> bool {
        !self.transactions.is_empty()
    }

    /// Applies a hidden record, and returns the timer that it starts. `transaction` is the producer ID if the record
    /// is transactional. A command about a record that is already decided changes nothing.
    pub(super) fn apply_hidden(
        &mut self,
        offset: i64,
        mark: Mark,
        transaction: Option<i64>,
    ) -> Option<Timer> {
        if let (Some(producer), Mark::Delayed { .. } | Mark::Half { .. }) = (transaction, mark) {
            self.transactions.entry(producer).or_default().offsets.insert(offset as u64);
            self.transactional.insert(offset as u64);
        }
        match mark {
            Mark::Delayed { due_ms } => {
                self.delayed.insert(offset as u64);
                return Some(Timer { due_ms, offset });
            }
            Mark::Half { .. } => _ = self.undecided.insert(offset as u64),
            Mark::Command { decision: Decision::Abandon, target } => {
                if self.undecided.remove(target as u64) {
                    self.abandoned.insert(target as u64);
                }
            }
            Mark::Command { decision, target } => {
                let target = self.locate(target);
                let source =
                    if decision == Decision::Cancel { &mut self.delayed } else { &mut self.undecided };
                let was_abandoned = decision != Decision::Cancel && self.abandoned.remove(target as u64);
                if was_abandoned || source.remove(target as u64) {
                    if decision == Decision::Commit {
                        self.committed.insert(target as u64);
                        return Some(Timer { due_ms: Timer::AT_ONCE, offset: target });
                    }
                    self.canceled.insert(target as u64);
                    if was_abandoned {
                        self.add_own_write(offset);
                    }
                }
            }
            Mark::Duplicate { .. } => {}
            Mark::Parking { target } => {
                if self.undecided.remove(target as u64) {
                    self.parked.insert(target as u64);
                    self.parking.insert(target as u64);
                    self.parking_mark = offset;
                }
                self.add_own_write(offset);
            }
            Mark::Parked { target } => {
                self.parking.remove(target as u64);
                self.add_own_write(offset);
            }
        }
        None
    }

    /// Applies the relocated record at `location`. Returns its timer if the record was not pending, which means that
    /// its previous location was deleted before this replay.
    pub(super) fn apply_relocated(&mut self, location: i64, first_offset: i64, due_ms: i64) -> Option<Timer> {
        let previous = self.locate(first_offset);
        let was_pending = self.delayed.remove(previous as u64);
        self.delayed.insert(location as u64);
        self.relocated.insert(first_offset, location);
        self.add_own_write(location);
        (!was_pending).then_some(Timer { due_ms, offset: first_offset })
    }

    /// Applies the copy at `offset`, which delivers the record with the first offset `origin`.
    pub(super) fn apply_copy(&mut self, offset: i64, origin: i64) {
        self.resolve(origin);
        self.add_own_write(offset);
    }

    fn add_own_write(&mut self, offset: i64) {
        self.own_writes = self.produced_end(offset)..offset + 1;
    }

    /// Records that the record with `first_offset` was delivered, or that the log has lost it.
    pub(super) fn resolve(&mut self, first_offset: i64) {
        let offset = self.locate(first_offset);
        for set in self.unresolved_sets() {
            if set.remove(offset as u64) {
                return;
            }
        }
    }

    fn unresolved_sets(&mut self) -> [&mut RoaringTreemap; 5] {
        [&mut self.delayed, &mut self.committed, &mut self.undecided, &mut self.abandoned, &mut self.parking]
    }

    /// Applies a transaction marker, and returns the timers that [`Self::hold`] has kept for it.
    pub(super) fn apply_marker(&mut self, producer: i64, result: TransactionResult) -> Vec<Timer> {
        let Some(OpenTransaction { offsets, overdue }) = self.transactions.remove(&producer) else {
            return Vec::new();
        };
        self.transactional -= &offsets;
        if result == TransactionResult::Commit || is_injected(InjectedBug::AbortedTimerFires) {
            return overdue;
        }
        for set in [&mut self.delayed, &mut self.undecided, &mut self.abandoned, &mut self.committed] {
            *set -= &offsets;
        }
        self.canceled |= offsets;
        Vec::new()
    }

    /// Keeps a due timer until its transaction ends. Returns `false` if it is not in an open transaction.
    pub(super) fn hold(&mut self, timer: Timer) -> bool {
        if !self.is_in_open_transaction(timer.offset) {
            return false;
        }
        let owner = self.transactions.values_mut().find(|open| open.offsets.contains(timer.offset as u64));
        owner.map(|open| open.overdue.push(timer)).is_some()
    }

    /// Forgets the records that were stored below the log start offset. Returns how many were still unresolved.
    pub(super) fn remove_below(&mut self, log_start: i64) -> u64 {
        let deleted = ..log_start as u64;
        self.canceled.remove_range(deleted);
        self.parked.remove_range(deleted);
        self.relocated.remove_below(log_start);
        // The marker of a transaction may have been deleted too, before it was replayed.
        if self.transactional.remove_range(deleted) > 0 {
            self.transactions.retain(|_, open| {
                open.offsets.remove_range(deleted);
                open.overdue.retain(|timer| timer.offset >= log_start);
                !open.offsets.is_empty()
            });
        }
        self.unresolved_sets().into_iter().map(|set| set.remove_range(deleted)).sum()
    }

    pub(super) fn store(&self) -> StoredState {
        let transactions = self.transactions.iter();
        StoredState {
            delayed: encode_bitmap(&self.delayed),
            undecided: encode_bitmap(&self.undecided),
            abandoned: encode_bitmap(&self.abandoned),
            committed: encode_bitmap(&self.committed),
            canceled: encode_bitmap(&self.canceled),
            parked: encode_bitmap(&self.parked),
            parking: encode_bitmap(&self.parking),
            parking_mark: self.parking_mark,
            own_writes: self.own_writes.clone(),
            transactions: transactions
                .map(|(producer, open)| (*producer, encode_bitmap(&open.offsets), open.overdue.clone()))
                .collect(),
            relocated: self.relocated.store(),
        }
    }

    /// Returns `None` if a bitmap is malformed.
    pub(super) fn restore(stored: StoredState) -> Option<Self> {
        let decode = |bytes: Vec<u8>| decode_bitmap(&bytes);
        let mut state = Self {
            delayed: decode(stored.delayed)?,
            undecided: decode(stored.undecided)?,
            abandoned: decode(stored.abandoned)?,
            committed: decode(stored.committed)?,
            canceled: decode(stored.canceled)?,
            parked: decode(stored.parked)?,
            parking: decode(stored.parking)?,
            parking_mark: stored.parking_mark,
            own_writes: stored.own_writes,
            relocated: Locations::restore(&stored.relocated)?,
            ..Self::default()
        };
        for (producer, offsets, overdue) in stored.transactions {
            let offsets = decode(offsets)?;
            state.transactional |= &offsets;
            state.transactions.insert(producer, OpenTransaction { offsets, overdue });
        }
        Some(state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DELAYED: Mark = Mark::Delayed { due_ms: 50 };

    fn command(state: &mut TimerState, decision: Decision, target: i64) -> Option<Timer> {
        state.apply_hidden(99, Mark::Command { decision, target }, None)
    }

    #[test]
    fn first_decision_about_a_half_message_wins() {
        let mut state = TimerState::default();
        for offset in [1, 2] {
            assert_eq!(state.apply_hidden(offset, Mark::Half { appended_ms: 7 }, None), None);
        }
        assert_eq!(
            command(&mut state, Decision::Commit, 1),
            Some(Timer { due_ms: Timer::AT_ONCE, offset: 1 })
        );
        command(&mut state, Decision::Rollback, 2);
        for (decision, target) in [(Decision::Rollback, 1), (Decision::Commit, 1), (Decision::Commit, 2)] {
            assert_eq!(command(&mut state, decision, target), None);
        }
        assert_eq!([1, 2].map(|offset| state.status(offset)), [Status::Committed, Status::Canceled]);
        state.resolve(1);
        assert_eq!((state.status(1), state.oldest_unresolved()), (Status::Other, None));
    }

    #[test]
    fn abandoned_half_message_pins_the_log_until_its_final_decision() {
        let mut state = TimerState::default();
        for offset in [1, 2] {
            state.apply_hidden(offset, Mark::Half { appended_ms: 7 }, None);
            command(&mut state, Decision::Abandon, offset);
        }
        let mut state = TimerState::restore(state.store()).unwrap();
        assert_eq!((state.status(1), state.next_undecided(0)), (Status::Abandoned, None));
        assert_eq!((state.oldest_unresolved(), state.next_open(2)), (Some(1), Some(2)));
        assert!(command(&mut state, Decision::Commit, 1).is_some());
        command(&mut state, Decision::Rollback, 2);
        for (decision, target) in [(Decision::Abandon, 1), (Decision::Abandon, 2), (Decision::Commit, 2)] {
            assert_eq!(command(&mut state, decision, target), None);
        }
        assert_eq!([1, 2].map(|offset| state.status(offset)), [Status::Committed, Status::Canceled]);
    }

    #[test]
    fn parked_half_message_ignores_decisions_and_pins_the_log_until_it_is_copied() {
        let mut state = TimerState::default();
        state.apply_hidden(1, Mark::Half { appended_ms: 7 }, None);
        state.apply_hidden(2, Mark::Parking { target: 1 }, None);
        let mut state = TimerState::restore(state.store()).unwrap();
        assert_eq!((state.parking(), state.oldest_unresolved()), (Some((vec![1], 2)), Some(1)));
        state.apply_hidden(3, Mark::Parked { target: 1 }, None);
        assert_eq!([4, 5].map(|replayed| state.produced_end(replayed)), [2, 5]);
        assert_eq!(command(&mut state, Decision::Commit, 1), None);
        assert_eq!(
            (state.status(1), state.parking(), state.oldest_unresolved()),
            (Status::Parked, None, None)
        );
    }

    #[test]
    fn aborted_transaction_cancels_its_half_messages_even_if_they_are_committed() {
        let mut state = TimerState::default();
        for offset in [1, 2] {
            state.apply_hidden(offset, Mark::Half { appended_ms: 7 }, Some(10));
        }
        let timer = command(&mut state, Decision::Commit, 1).unwrap();
        assert!(state.hold(timer));
        assert_eq!(state.apply_marker(10, TransactionResult::Abort), []);
        assert_eq!([1, 2].map(|offset| state.status(offset)), [Status::Canceled; 2]);
    }

    #[test]
    fn transactional_timers_wait_for_their_marker_across_a_snapshot() {
        let mut state = TimerState::default();
        let timers =
            [(1, 10), (2, 11)].map(|(offset, id)| state.apply_hidden(offset, DELAYED, Some(id)).unwrap());
        assert!(timers.iter().all(|timer| state.hold(*timer)));
        let mut state = TimerState::restore(state.store()).unwrap();
        assert_eq!(state.apply_marker(10, TransactionResult::Commit), [timers[0]]);
        assert_eq!(state.apply_marker(11, TransactionResult::Abort), []);
        assert!(!state.hold(timers[0]) && !state.has_open_transactions());
        assert_eq!([1, 2].map(|offset| state.status(offset)), [Status::Delayed, Status::Canceled]);
    }

    #[test]
    fn transaction_is_forgotten_when_its_records_are_deleted() {
        let mut state = TimerState::default();
        for (offset, producer) in [(1, 10), (2, 11), (5, 11)] {
            let timer = state.apply_hidden(offset, DELAYED, Some(producer)).unwrap();
            assert!(state.hold(timer));
        }
        state.remove_below(3);
        assert_eq!(state.apply_marker(11, TransactionResult::Commit), [Timer { due_ms: 50, offset: 5 }]);
        assert!(!state.has_open_transactions() && !state.is_in_open_transaction(1));
    }

    #[test]
    fn relocated_record_frees_its_location_and_keeps_its_first_offset() {
        let mut state = TimerState::default();
        for offset in [1, 2] {
            state.apply_hidden(offset, DELAYED, None);
        }
        for (location, first_offset) in [(10, 1), (11, 2), (20, 1), (21, 2)] {
            assert_eq!(state.apply_relocated(location, first_offset, 50), None, "the first timer still runs");
        }
        assert_eq!((state.oldest_unresolved(), state.remove_below(20)), (Some(20), 0));
        let mut state = TimerState::restore(state.store()).unwrap();
        assert_eq!((state.locate(2), state.first_offset(21), state.pending_count()), (21, 2, 2));
        assert!(state.is_pending(1) && state.has_pending_in(&(0..=1)));
        assert_eq!([1, 20].map(|offset| state.status(offset)), [Status::Delayed, Status::Other]);
        assert_eq!(state.produced_end(22), 20);

        command(&mut state, Decision::Cancel, 1);
        state.apply_copy(100, 2);
        assert_eq!([1, 2].map(|offset| state.status(offset)), [Status::Canceled, Status::Other]);
        assert_eq!((state.oldest_unresolved(), state.remove_below(22)), (None, 0));
        assert_eq!((state.locate(1), state.oldest_relocated()), (1, None));
    }

    #[test]
    fn relocated_record_starts_its_timer_if_its_previous_location_is_deleted() {
        let (mut rebuilt, mut lagging) = (TimerState::default(), TimerState::default());
        lagging.apply_hidden(1, DELAYED, Some(10));
        lagging.remove_below(5);
        for state in [&mut rebuilt, &mut lagging] {
            assert_eq!(state.apply_relocated(9, 1, 50), Some(Timer { due_ms: 50, offset: 1 }));
            state.apply_marker(10, TransactionResult::Abort);
            assert!(state.is_pending(1) && !state.is_in_open_transaction(1));
        }
        assert_eq!(rebuilt, lagging);
    }

    #[test]
    fn searches_cross_the_boundaries_of_bitmap_containers() {
        let (mut state, offsets) = (TimerState::default(), [0, 5, 70_000, 1 << 32, (5 << 32) + 3]);
        for offset in offsets {
            state.apply_hidden(offset, DELAYED, None);
        }
        for pair in offsets.windows(2) {
            assert_eq!(state.next_delayed(pair[0]), Some(pair[0]));
            assert_eq!(state.next_delayed(pair[0] + 1), Some(pair[1]));
            assert!(!state.has_pending_in(&(pair[0] + 1..=pair[1] - 1)));
        }
        assert_eq!((state.next_delayed(3 << 32), state.next_delayed(6 << 32)), (Some(offsets[4]), None));
        assert_eq!((state.remove_below(0), state.remove_below(6)), (0, 2));
        assert_eq!(state.oldest_unresolved(), Some(70_000));
    }

    #[test]
    fn stored_state_keeps_its_format() {
        let state = StoredState {
            delayed: vec![1],
            undecided: vec![2],
            abandoned: vec![3],
            committed: vec![4],
            canceled: vec![5],
            parked: vec![6],
            parking: vec![7],
            parking_mark: 8,
            own_writes: 9..10,
            transactions: vec![(11, vec![12], vec![Timer { due_ms: 13, offset: 14 }])],
            relocated: vec![(vec![15], vec![16])],
        };
        golden::assert_bytes!("timer_state", [golden::archive(&state)]);
    }
}
