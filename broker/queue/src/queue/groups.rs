//! Message groups: key order together with any [`DeliveryOrder`] other than `Key`.
//!
//! The queue learns the key of a record only when the driver [claims](Queue::claim) it for a consumer, so a backlog
//! holds no keys. A claim blocks the record unless it is the first of its group that waits, and no other consumer owns
//! the group. An available record may therefore turn out to be blocked, but a blocked one is freed or offered to the
//! owner as soon as it can be delivered.

use std::ops::Range;
use std::sync::Arc;

use super::delivery::Horizon;
use super::{Entry, Queue, State};
use crate::limits::BLOCKED_RECORDS_MAX;
use crate::policy::DeliveryOrder;
use crate::range_map::{ALL, RangeSet};

/// The result of [`Queue::claim`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Claim {
    /// The consumer may acquire the record now.
    Granted,
    /// The record waits for its group.
    Blocked,
    /// The record would have to wait, but the queue has no room for that. Nothing has changed.
    NoRoom,
}

impl Queue {
    /// Sets whether a consumer must finish each record of a group before it gets the next.
    pub fn set_serial(&mut self, consumer: &Arc<str>, is_serial: bool) {
        self.keys.set_serial(consumer, is_serial);
    }

    /// Decides whether a consumer may acquire a record of the group `key`, which a step or a search has just named.
    /// Each such record must be claimed directly before it is acquired.
    pub fn claim(&mut self, consumer: &Arc<str>, offset: i64, key: u64, may_block: bool) -> Claim {
        assert!(self.policy.order != DeliveryOrder::Key, "key order learns its keys by scanning");
        let is_granted = self.keys.admits(consumer, offset, key);
        if !is_granted && !may_block && self.keys.key_of(offset).is_none() {
            return Claim::NoRoom;
        }
        self.track(offset);
        let Some(entry) =
            self.records.get(offset).filter(|it| matches!(it.state, State::Available | State::Blocked))
        else {
            unreachable!("the record at offset {offset} is not ready")
        };
        self.keys.insert(offset, key);
        let state = if is_granted { State::Available } else { State::Blocked };
        if entry.state != state {
            self.transition(offset..offset + 1, Some(entry), Some(entry.in_state(state)));
        }
        if is_granted { Claim::Granted } else { Claim::Blocked }
    }

    /// Reports that the selector of a consumer does not match a record, so that it is not offered again.
    pub fn decline(&mut self, consumer: &Arc<str>, offset: i64) {
        self.keys.decline(consumer, offset);
    }

    /// Returns whether a record is blocked for all consumers but this one.
    pub fn has_offer(&self, consumer: &Arc<str>) -> bool {
        self.keys.offer_for(consumer).is_some()
    }

    /// Makes the oldest record that is offered to a consumer available, so that its next step can find it.
    pub fn take_offer(&mut self, consumer: &Arc<str>) {
        if let Some(offset) = self.keys.offer_for(consumer) {
            self.unblock(offset);
        }
    }

    /// Returns whether [`Self::take_unblocked`] would return any offsets.
    pub fn has_unblocked(&self) -> bool {
        !self.unblocked.is_empty()
    }

    /// Returns the offset and the priority level of the grouped records that have become available since the last call.
    pub fn take_unblocked(&mut self) -> Vec<(i64, u8)> {
        std::mem::take(&mut self.unblocked)
    }

    /// Returns whether there is room for further blocked records.
    pub fn may_block(&self, horizon: Horizon) -> bool {
        let blocked = self.blocked_records();
        blocked == 0 || (blocked < BLOCKED_RECORDS_MAX && horizon.admits_new)
    }

    /// Returns whether a group changes hands only after a write that has not committed yet.
    pub fn has_uncommitted_keys(&self) -> bool {
        self.awaits_write() || !self.changes.committing_keys.is_empty()
    }

    /// Returns the next unfinished records from `from` on that are not above every delivered one. Keys are not stored, so
    /// a new owner must pass those of all these records to [`Self::restore_key`] before its first claim.
    pub fn next_keys_to_restore(&self, from: i64) -> Option<Range<i64>> {
        let (last, _) =
            self.records.within(ALL).rfind(|(_, entry)| entry.deliveries > 0 || entry.returns > 0)?;
        self.records.first_within(from..last.end).map(|(range, _)| range.start..last.end)
    }

    /// Sets the group of a record that a previous owner may have delivered. Any other record is ignored.
    pub fn restore_key(&mut self, offset: i64, key: u64) {
        if let Some(entry) = self.records.get(offset).filter(|it| !matches!(it.state, State::Archiving(_))) {
            self.keys.insert(offset, key);
            self.update_groups(offset..offset + 1, Some(entry), Some(entry));
        }
    }

    pub(super) fn blocked_records(&self) -> u64 {
        self.blocked.values().map(RangeSet::offset_count).sum()
    }

    /// Applies a transition to the groups of its records.
    pub(super) fn update_groups(&mut self, range: Range<i64>, old: Option<Entry>, new: Option<Entry>) {
        if self.keys.is_empty() || self.policy.order == DeliveryOrder::Key {
            return;
        }
        let acquired = new.filter(|new| new.state == State::Acquired);
        let holder = acquired.and_then(|new| self.holds.get(new.hold)?.holder.clone());
        let was_blocked = old.is_some_and(|old| old.state == State::Blocked);
        let mut from = range.start;
        while let Some(offset) = self.first_keyed(from..range.end) {
            from = offset + 1;
            match (&holder, new) {
                (Some(holder), _) => self.keys.hold(holder, offset),
                (None, Some(_)) => self.keys.release(offset),
                // The owner need not wait for the write, because a failover that loses the acknowledgement also
                // returns the owner's later records.
                (None, None) => self.keys.accept(offset),
            }
            if let Some(new) = new.filter(|new| was_blocked && new.state == State::Available) {
                self.unblocked.push((offset, new.level));
            }
            if let Some(key) = self.keys.key_of(offset) {
                self.review_key(key);
            }
        }
    }

    /// Lets the first waiting record of a key be delivered, to any consumer or to the key's owner.
    pub(super) fn review_key(&mut self, key: u64) {
        let is_blocked = |offset| self.records.get(offset).is_some_and(|entry| entry.state == State::Blocked);
        if let Some(offset) = self.keys.review(key, is_blocked) {
            self.unblock(offset);
        }
    }

    fn first_keyed(&self, range: Range<i64>) -> Option<i64> {
        self.keys.within(range).next()
    }

    fn unblock(&mut self, offset: i64) {
        let Some(entry) = self.records.get(offset).filter(|entry| entry.state == State::Blocked) else {
            unreachable!("the record at offset {offset} is not blocked")
        };
        self.make_available(offset..offset + 1, entry);
    }
}
