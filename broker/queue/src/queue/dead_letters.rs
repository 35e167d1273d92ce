//! Gives records up, and tracks their transfer to a dead-letter topic.

use std::ops::Range;

use super::discards::DiscardCause;
use super::{DeadReason, Entry, Queue, State};
use crate::limits::DEAD_RECORDS_MAX;
use crate::policy::DeliveryOrder;
use crate::range_map::{ALL, length, push_merged};

/// A record that waits for its dead letter to be written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeadLetter {
    /// The record's offset.
    pub offset: i64,
    /// The number of times that the record was delivered.
    pub delivery_count: u16,
    /// The reason why the record was given up.
    pub reason: DeadReason,
}

/// The intent to append copies of some records to another partition, as one idempotent batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transfer {
    /// The ID of the target topic.
    pub topic: [u8; 16],
    /// The index of the target partition.
    pub partition: i32,
    /// The producer ID of the batch.
    pub producer_id: i64,
    /// The producer epoch of the batch. No other batch has this producer ID and epoch.
    pub producer_epoch: i16,
    /// The offsets of the source records, in ascending order.
    pub sources: Vec<Range<i64>>,
}

impl Queue {
    /// Returns whether any record waits for its dead letter.
    pub fn has_dead_letters(&self) -> bool {
        !self.archiving.is_empty() || self.transfer.is_some()
    }

    /// Returns the records of the current transfer. If there is none, returns the first `records_max` records
    /// that wait for one.
    pub fn dead_letters(&self, records_max: usize) -> Vec<DeadLetter> {
        match &self.transfer {
            Some(transfer) => {
                transfer.sources.iter().flat_map(|range| self.dead_letters_within(range.clone())).collect()
            }
            None => self.dead_letters_within(ALL).take(records_max).collect(),
        }
    }

    /// Returns the records within `bounds` that wait for their dead letter, in ascending order.
    pub fn dead_letters_within(&self, bounds: Range<i64>) -> impl Iterator<Item = DeadLetter> {
        let ranges = self.archiving.within(bounds).flat_map(|(range, ())| self.records.within(range));
        ranges.flat_map(|(range, entry)| {
            range.filter_map(move |offset| match entry.state {
                State::Archiving(reason) => {
                    Some(DeadLetter { offset, delivery_count: entry.deliveries, reason })
                }
                _ => None,
            })
        })
    }

    /// Makes [`Self::take_new_dead_letters`] return every record that waits for its dead letter, now or later.
    pub fn watch_dead_letters(&mut self) {
        self.new_dead_letters = Some(self.archiving.within(ALL).map(|(range, ())| range).collect());
    }

    /// Returns whether [`Self::take_new_dead_letters`] would return any offsets.
    pub fn has_new_dead_letters(&self) -> bool {
        self.new_dead_letters.as_ref().is_some_and(|new| !new.is_empty())
    }

    /// Returns the offsets of the records that were given up since the previous call.
    pub fn take_new_dead_letters(&mut self) -> Vec<Range<i64>> {
        self.new_dead_letters.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Returns the transfer that has begun and not ended, if there is one.
    pub fn transfer(&self) -> Option<&Transfer> {
        self.transfer.as_ref()
    }

    /// Begins a transfer. The driver must commit a write, then append the batch until that succeeds, and then
    /// call [`Self::complete_transfer`]. After a failover, the next driver appends a batch with the same
    /// producer ID and epoch, which the target recognizes if it already has the first.
    pub fn begin_transfer(&mut self, transfer: Transfer) {
        assert!(self.transfer.is_none(), "a queue has one transfer at a time");
        self.transfer = Some(transfer);
        self.changes.has_header_changed = true;
    }

    /// Finishes the records of the current transfer, because the target has committed their copies.
    pub fn complete_transfer(&mut self) {
        for sources in self.abandon_transfer().into_iter().flat_map(|transfer| transfer.sources) {
            self.finish_dead_letters(sources);
        }
    }

    /// Finishes the records within `offsets` whose dead letters are written. A driver that calls this without a
    /// transfer writes each dead letter at least once.
    pub fn finish_dead_letters(&mut self, offsets: Range<i64>) {
        self.for_each_range(offsets, |queue, range, entry| {
            if matches!(entry.state, State::Archiving(_)) {
                queue.counters.dead_lettered += length(&range);
                queue.dead_total += length(&range);
                queue.transition(range, Some(entry), None);
            }
        });
    }

    /// Ends the current transfer without finishing its records, which then wait for another.
    pub fn abandon_transfer(&mut self) -> Option<Transfer> {
        self.changes.has_header_changed = true;
        self.transfer.take()
    }

    /// Archives the records that wait for a transfer, because the queue no longer has a dead-letter topic.
    pub fn discard_dead_letters(&mut self) {
        assert!(self.transfer.is_none(), "the current transfer must end first");
        while let Some((range, ())) = self.archiving.first_within(ALL) {
            self.for_each_range(range, |queue, range, entry| {
                if let State::Archiving(reason) = entry.state {
                    queue.discard(range, entry, reason);
                }
            });
        }
    }

    /// Returns the offsets of the records that [`Self::revive`] would deliver again, in descending order.
    pub fn revivable_offsets(&self) -> impl Iterator<Item = i64> {
        self.dead.within(ALL).rev().flat_map(|(range, ())| range.rev())
    }

    /// Delivers the remembered dead records within `bounds` again, as if they were new, and returns their number.
    pub fn revive(&mut self, bounds: Range<i64>) -> u64 {
        if self.policy.order == DeliveryOrder::Key {
            let first = self.dead.first_within(bounds.clone()).map(|(range, ())| range.start);
            self.rescan_from = self.rescan_from.into_iter().chain(first).min();
        }
        // A record that is unfinished again keeps its key, even if a write was about to free that.
        for offsets in [&mut self.changes.freed_keys, &mut self.changes.committing_keys] {
            offsets.retain(|offset| !bounds.contains(offset) || self.dead.get(*offset).is_none());
        }
        let mut revived = 0;
        while let Some((range, ())) = self.dead.first_within(bounds.clone()) {
            revived += length(&range);
            self.forget_dead(range.clone());
            self.transition(range, None, Some(Entry::new(0)));
        }
        self.dead_total = self.dead_total.saturating_sub(revived);
        revived
    }

    /// Stops delivering the records in `range`.
    pub(super) fn give_up(&mut self, range: Range<i64>, entry: Entry, reason: DeadReason) {
        // A failover can undo this, so even the owner of a message group must wait for the write.
        for offset in self.keys.within(range.clone()).collect::<Vec<_>>() {
            self.keys.release(offset);
        }
        if self.policy.has_dead_letter_target {
            if let Some(new) = &mut self.new_dead_letters {
                push_merged(new, range.clone());
            }
            self.transition(range, Some(entry), Some(entry.in_state(State::Archiving(reason))));
        } else {
            self.discard(range, entry, reason);
        }
    }

    pub(super) fn forget_dead(&mut self, range: Range<i64>) {
        self.dead.remove(range.clone());
        self.changes.offsets.insert(range, ());
    }

    pub(super) fn discard(&mut self, range: Range<i64>, entry: Entry, reason: DeadReason) {
        self.transition(range.clone(), Some(entry), None);
        self.note_discarded(DiscardCause::Dead(reason), length(&range));
        if !self.policy.remembers_dead {
            self.counters.discarded += length(&range);
            return;
        }
        if reason == DeadReason::Expired {
            return;
        }
        self.counters.discarded += length(&range);
        self.dead_total += length(&range);
        self.dead.insert(range.start.max(self.log_start)..range.end, ());
        while let Some(excess) = self.dead.offset_count().checked_sub(DEAD_RECORDS_MAX).filter(|n| *n > 0)
            && let Some((oldest, ())) = self.dead.first_within(ALL)
        {
            self.forget_dead(oldest.start..oldest.start + length(&oldest).min(excess) as i64);
        }
    }
}
