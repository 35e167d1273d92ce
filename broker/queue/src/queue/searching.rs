//! Takes records out of order, for a driver whose consumers select them by their content.
//!
//! A search walks each priority level with [`Queue::first_ready_from`], and either acquires or [skips](Queue::skip)
//! each record. An unfinished offset is in exactly one of three places: `records`, a skipped set, or the log from the
//! cursor of its level on. The limit on locks and the isolation of suspects do not apply. A search also finds the
//! blocked records of message groups, which a [claim](Queue::claim) keeps from consumers.

use std::ops::Range;
use std::sync::Arc;

use super::delivery::Acquisition;
use super::{Entry, Queue, State};
use crate::backlog::Backlog;
use crate::policy::DeliveryOrder;

impl Queue {
    /// Returns a priority level above which no scanned record is ready.
    pub fn highest_level(&self) -> u8 {
        let [available, blocked] =
            [&self.available, &self.blocked].map(|sets| sets.last_key_value().map_or(0, |(level, _)| *level));
        available.max(blocked).max(self.backlogs.len().saturating_sub(1) as u8)
    }

    /// Returns the lowest offset from `from` on at which a scanned record of a level is ready.
    ///
    /// The result is below `from` if the record there must be [skipped](Self::skip) before later ones can be found.
    /// This happens to a search that has started under another owner.
    pub fn first_ready_from(&self, level: u8, from: i64) -> Option<i64> {
        let backlog = self.backlogs.get(usize::from(level)).and_then(|backlog| backlog.first_from(from));
        let mut first = backlog.unwrap_or(i64::MAX);
        for set in [&self.available, &self.blocked].into_iter().filter_map(|sets| sets.get(&level)) {
            first = set.first_within(from..first).map_or(first, |(range, ())| range.start);
        }
        // These two indexes mix the levels.
        let of_level = |range: Range<i64>| {
            self.records.within(range).find(|(_, entry)| entry.level == level).map(|(range, _)| range.start)
        };
        first = self.suspects.within(from..first).find_map(|(range, ())| of_level(range)).unwrap_or(first);
        first = self.requeued.within(from..first).find_map(of_level).unwrap_or(first);
        (first < i64::MAX).then_some(first)
    }

    /// Passes a record that [`Self::first_ready_from`] has just returned. It stays ready, and keeps its place in the order
    /// of delivery. Returns `false`, without a change, if this may take memory and `may_grow` is not set.
    pub fn skip(&mut self, level: u8, offset: i64, may_grow: bool) -> bool {
        assert!(self.policy.order != DeliveryOrder::Key, "a skipped set has no keys");
        let is_tracked =
            self.records.get(offset) == Some(Entry::new(level)) && self.keys.key_of(offset).is_none();
        if !is_tracked && self.backlog_mut(level).first_listed() != Some(offset) {
            return true;
        }
        if !may_grow {
            return false;
        }
        if is_tracked {
            self.transition(offset..offset + 1, Some(Entry::new(level)), None);
            self.backlog_mut(level).skipped.insert(offset);
            self.backlog_records += 1;
        } else {
            self.backlog_mut(level).skip_below(offset + 1);
            self.changes.has_header_changed = true;
        }
        true
    }

    /// Locks a record that [`Self::first_ready_from`] has just returned.
    pub fn acquire_at(&mut self, consumer: &Arc<str>, offset: i64, now_ms: i64) {
        self.track(offset);
        let Some(entry) = self.records.get(offset).filter(|entry| entry.state == State::Available) else {
            unreachable!("the record at offset {offset} is not ready")
        };
        self.lock(&mut Acquisition::new(Arc::clone(consumer), 1, false), offset..offset + 1, entry, now_ms);
    }

    /// Finishes an offset that [`Self::first_ready_from`] has just returned, because the log has no record for it.
    pub fn discard_at(&mut self, offset: i64) {
        self.track(offset);
        self.discard_missing(offset..offset + 1);
    }

    /// Returns how often an unfinished record has been delivered.
    pub fn deliveries_of(&self, offset: i64) -> u16 {
        self.records.get(offset).map_or(0, |entry| entry.deliveries)
    }

    /// Returns the part of [`Self::memory_bytes`] that the skipped sets use.
    pub fn skipped_bytes(&self) -> usize {
        self.backlogs.iter().map(|backlog| backlog.skipped.memory_bytes()).sum()
    }

    pub(super) fn skipped_records(&self) -> u64 {
        self.backlogs.iter().map(|backlog| backlog.skipped.offset_count()).sum()
    }

    pub(super) fn is_skipped(&self, offset: i64) -> bool {
        self.backlogs.iter().any(|backlog| backlog.skipped.contains(offset))
    }

    /// Moves a record to `records` if it is skipped, or the first of its level that is not.
    pub(super) fn track(&mut self, offset: i64) {
        if let Some(level) = self.backlogs.iter_mut().position(|backlog| backlog.remove(offset)) {
            self.backlog_records -= 1;
            self.transition(offset..offset + 1, None, Some(Entry::new(level as u8)));
        }
    }

    /// Moves the skipped records within `bounds` to `records`.
    pub(super) fn track_skipped(&mut self, bounds: Range<i64>) {
        for level in 0..self.backlogs.len() {
            while let Some(offset) = self.backlogs[level].skipped.first_from(bounds.start)
                && offset < bounds.end
            {
                self.track(offset);
            }
        }
    }

    /// Finishes the skipped records within `bounds`, and returns their number.
    pub(super) fn finish_skipped(&mut self, bounds: Range<i64>) -> u64 {
        let finished: u64 = self.backlogs.iter_mut().map(|it| it.skipped.remove_within(bounds.clone())).sum();
        self.backlog_records -= finished;
        self.changes.has_header_changed |= finished > 0;
        finished
    }

    pub(super) fn backlog_mut(&mut self, level: u8) -> &mut Backlog {
        self.backlogs.resize_with(self.backlogs.len().max(usize::from(level) + 1), Backlog::default);
        &mut self.backlogs[usize::from(level)]
    }
}
