//! Restores the locks of a previous owner, for a driver whose consumers outlive a failover.
//!
//! Without durable locks, such a driver asks its consumers which records they hold, and stores only what it needs in
//! order to find them.

use std::ops::Range;
use std::sync::Arc;

use super::{Entry, Queue, Stamp, State};
use crate::range_map::ALL;

impl Queue {
    /// Returns the bytes of the last call to [`Self::set_driver_state`], by this owner or an earlier one.
    pub fn driver_state(&self) -> &[u8] {
        &self.driver_state
    }

    /// Stores opaque bytes with the next write.
    pub fn set_driver_state(&mut self, state: Vec<u8>) {
        if state != self.driver_state {
            self.driver_state = state;
            (self.changes.has_header_changed, self.changes.has_driver_state_changed) = (true, true);
        }
    }

    /// Moves the cursor of a priority level past a scanned record, so that its lock can be restored.
    pub fn prepare_lock(&mut self, offset: i64, level: u8) {
        if self.skipped_records() == 0 {
            return self.take_from_backlog(level, offset + 1);
        }
        // A search may have passed any number of records to reach this one.
        self.backlog_mut(level).skip_below(offset + 1);
        self.changes.has_header_changed = true;
    }

    /// Locks the available records within `offsets` for the consumer to which a previous owner has delivered them.
    /// This is not a further delivery. Finished records stay finished, and a backoff ends, because its stored deadline
    /// may be later than the previous owner's.
    ///
    /// Returns `false` if any of the records is locked already, or is not scanned yet.
    pub fn restore_lock(&mut self, consumer: &Arc<str>, offsets: Range<i64>, now_ms: i64) -> bool {
        let mut is_complete = offsets.end <= self.end;
        self.track_skipped(offsets.clone());
        self.for_each_range(offsets, |queue, range, old| match old.state {
            State::Available | State::Blocked | State::Backoff => {
                let duration_ms = queue.policy.lock_duration_ms;
                let hold = queue.holds.add(range.clone(), Some(Arc::clone(consumer)), now_ms, duration_ms);
                let (deliveries, returns) = if queue.policy.counts_only_failures {
                    // A running delivery is stored as an uncounted one.
                    (old.deliveries.saturating_add(1), old.returns.saturating_sub(1))
                } else {
                    // The previous owner may have ended before it wrote the delivery.
                    (old.deliveries.max(1), old.returns)
                };
                let new = Entry { state: State::Acquired, deliveries, returns, hold, ..old };
                queue.transition(range, Some(old), Some(new));
            }
            State::Acquired => is_complete = false,
            State::Archiving(_) => {}
        });
        is_complete
    }

    /// Forgets whatever refers to other logs, so that the queue can continue on a copy of its partition. The records
    /// of unfinished commits and transfers stay unfinished.
    pub fn detach(&mut self) {
        self.stamp = Stamp::default();
        self.abandon_transfer();
        let keys: Vec<_> = self.intents().map(|(key, _)| key).collect();
        for key in keys {
            self.set_intent(key, &[], None);
        }
    }

    /// Ends all locks as a failover does. The deliveries have not failed, so no record dies of its limit.
    pub fn unlock_all(&mut self) {
        self.for_each_range(ALL, |queue, range, entry| {
            if entry.state == State::Acquired {
                let unlocked = queue.after_failover(entry).in_state(State::Available);
                queue.transition(range.clone(), Some(entry), Some(unlocked));
                queue.make_available(range, unlocked);
            }
        });
    }

    /// Like [`Self::unlock_all`], but forgets first deliveries, as if they had never been written. They count again if
    /// their locks are restored, so a record that has not reached its consumer is not delivered as a redelivery.
    pub fn unlock_for_restoration(&mut self) {
        self.for_each_range(ALL, |queue, range, entry| {
            if entry.state == State::Acquired {
                let is_forgotten = entry.deliveries == 1 || queue.policy.counts_only_failures;
                let deliveries = entry.deliveries - u16::from(is_forgotten);
                let unlocked = Entry { deliveries, ..entry.in_state(State::Available) };
                queue.transition(range.clone(), Some(entry), Some(unlocked));
                queue.make_available(range, unlocked);
            }
        });
    }

    /// Returns an entry with the counts that the next owner starts from.
    pub(super) fn after_failover(&self, entry: Entry) -> Entry {
        let is_uncounted = self.policy.counts_only_failures && entry.state == State::Acquired;
        if is_uncounted { entry.returned() } else { entry }
    }
}
