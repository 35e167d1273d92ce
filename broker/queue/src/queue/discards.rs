//! Reports the records that were finished without being accepted or dead-lettered.

use super::{DeadReason, Queue};

/// Why a queue has discarded records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiscardCause {
    /// The records were given up without a dead letter.
    Dead(DeadReason),
    /// The queue was purged.
    Purged,
    /// The log start offset has passed the records.
    Deleted,
}

impl Queue {
    /// Returns a cause and the number of records that were discarded for it since it was last returned. Offsets that
    /// were not scanned yet count as records.
    #[inline]
    pub fn take_discarded(&mut self) -> Option<(DiscardCause, u64)> {
        self.discarded.pop()
    }

    pub(super) fn note_discarded(&mut self, cause: DiscardCause, records: u64) {
        match self.discarded.iter_mut().find(|(known, _)| *known == cause) {
            Some((_, total)) => *total += records,
            None if records > 0 => self.discarded.push((cause, records)),
            None => {}
        }
    }
}
