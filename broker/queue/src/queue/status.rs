//! Reports the state of a single record.

use super::{Queue, State};

/// What a queue knows about one record. Times are on the clock that the queue is driven with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordStatus<'a> {
    /// The record is available, or the queue has not reached it.
    Ready,
    /// A consumer holds the record.
    Acquired {
        /// The name of the consumer.
        consumer: &'a str,
        /// When the lock expires.
        until_ms: i64,
    },
    /// The record waits for its next delivery.
    InBackoff {
        /// When the record becomes available.
        until_ms: i64,
    },
    /// The record waits for an earlier record with its key.
    Blocked,
    /// The record waits for its dead letter to be written.
    Archiving,
    /// The record was given up, and [`Queue::revive`] would deliver it again.
    Revivable,
    /// The record is finished. The queue does not remember how.
    Finished,
}

impl Queue {
    /// Returns the status of the record at `offset`, whose priority level is `level`, and the number of its
    /// deliveries if that is still known.
    pub fn status_of(&self, offset: i64, level: u8) -> (RecordStatus<'_>, Option<u16>) {
        let Some(entry) = self.records.get(offset) else {
            let cursors = self.cursors();
            return match self.dead.get(offset) {
                Some(()) => (RecordStatus::Revivable, None),
                None if self.is_skipped(offset)
                    || offset >= *cursors.get(usize::from(level)).unwrap_or(&cursors[0]) =>
                {
                    (RecordStatus::Ready, Some(0))
                }
                None => (RecordStatus::Finished, None),
            };
        };
        let status = match (entry.state, self.holds.get(entry.hold)) {
            (State::Available, _) => RecordStatus::Ready,
            (State::Blocked, _) => RecordStatus::Blocked,
            (State::Archiving(_), _) => RecordStatus::Archiving,
            (State::Acquired | State::Backoff, Some(hold)) => match &hold.holder {
                Some(consumer) => RecordStatus::Acquired { consumer, until_ms: hold.deadline_ms },
                None => RecordStatus::InBackoff { until_ms: hold.deadline_ms },
            },
            (State::Acquired | State::Backoff, None) => unreachable!("a record names a hold that has ended"),
        };
        (status, Some(entry.deliveries))
    }
}
