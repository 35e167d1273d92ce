//! Keeps the delayed records that a leader has come across while it read earlier ones.
//!
//! A log is read in whole batches, and the records of one batch may all be due at different times. Without this cache,
//! each of them would cost a read and a decompression of its batch. If memory is short, those that are due first stay.

use std::collections::BTreeMap;

use broker_ledger::Charge;
use broker_shard::partition::Leadership;

use super::records::StoredRecord;
use super::state::Timer;

/// How long before its due time a record is kept at most.
const LEAD_MS_MAX: i64 = 60_000;

/// Copies of the committed records of one replica that are due soon. They take at most half of the available memory.
pub(super) struct ReadAhead {
    records: BTreeMap<Timer, StoredRecord>,
    /// The leadership under which the records were read.
    leadership: Option<Leadership>,
    memory: Charge,
    /// The part of `memory` for the records that were taken since the last refresh.
    taken_bytes: usize,
    /// How far ahead records are kept. It follows the evictions, so that few records are copied in vain.
    lead_ms: i64,
}

impl ReadAhead {
    pub(super) fn new(memory: Charge) -> Self {
        Self { records: BTreeMap::new(), leadership: None, memory, taken_bytes: 0, lead_ms: LEAD_MS_MAX }
    }

    /// Releases the records that were taken, the earliest ones that are no longer wanted, and all that were read under
    /// another leadership. `leadership` is `None` if the replica does not deliver.
    pub(super) fn refresh(&mut self, leadership: Option<Leadership>, is_deliverable: impl Fn(i64) -> bool) {
        self.memory.subtract(std::mem::take(&mut self.taken_bytes));
        if std::mem::replace(&mut self.leadership, leadership) != leadership {
            self.records.clear();
            self.memory.resize(0);
        }
        while let Some(first) = self.records.first_entry().filter(|first| !is_deliverable(first.key().offset))
        {
            self.memory.subtract(entry_bytes(&first.remove()));
        }
        self.evict();
        self.lead_ms = (self.lead_ms + self.lead_ms / 32 + 1).min(LEAD_MS_MAX);
    }

    /// Removes the record of a timer. It stays charged until the next refresh.
    pub(super) fn take(&mut self, timer: Timer) -> Option<StoredRecord> {
        self.records.remove(&timer).inspect(|record| self.taken_bytes += entry_bytes(record))
    }

    /// Returns whether the record of `timer` should be inserted while the timers up to `current` are delivered.
    pub(super) fn wants(&self, timer: Timer, current: Timer) -> bool {
        timer > current && timer.due_ms - current.due_ms < self.lead_ms && !self.records.contains_key(&timer)
    }

    /// Adds a record that it [wants](Self::wants).
    pub(super) fn insert(&mut self, timer: Timer, record: StoredRecord, current: Timer) {
        self.memory.add(entry_bytes(&record));
        self.records.insert(timer, record);
        if let Some(evicted) = self.evict() {
            self.lead_ms = (evicted.due_ms - current.due_ms).clamp(0, LEAD_MS_MAX);
        }
    }

    /// Drops the latest records until the others fit. Returns the earliest one that it has dropped.
    fn evict(&mut self) -> Option<Timer> {
        let mut earliest = None;
        while self.memory.bytes() > self.memory.pool().free()
            && let Some((timer, record)) = self.records.pop_last()
        {
            self.memory.subtract(entry_bytes(&record));
            earliest = Some(timer);
        }
        earliest
    }
}

/// Returns the memory of an entry. The nodes of a B-tree can be half empty.
fn entry_bytes(record: &StoredRecord) -> usize {
    2 * size_of::<(Timer, StoredRecord)>() + record.size()
}
