//! The in-memory offset and time indexes of an unfinalized segment, charged to the shard's index budget.

use std::rc::Rc;

use super::index_budget::IndexBudget;
use super::offset_index::{GROWTH_DIVISOR, GROWTH_ENTRIES_MIN, IndexEntry, IndexedBatch, OffsetIndex};
use super::time_index::{TimeEntry, TimeIndex};
use crate::types::Timestamp;

/// The memory used by the smallest non-empty pair of indexes.
const SMALLEST_BYTES: usize = GROWTH_ENTRIES_MIN * (size_of::<IndexEntry>() + size_of::<TimeEntry>());

/// The two indexes of a segment that has not been finalized.
#[derive(Debug)]
pub(crate) struct OpenIndexes {
    pub(crate) offsets: OffsetIndex,
    pub(crate) times: TimeIndex,
    /// The number of offset and time entries that are in the last checkpoint.
    pub(crate) checkpointed: (usize, usize),
    budget: Rc<IndexBudget>,
    /// The bytes currently charged to the budget.
    charged_bytes: usize,
}

impl OpenIndexes {
    /// Creates empty indexes for a new segment.
    pub(crate) fn new(budget: Rc<IndexBudget>) -> Self {
        Self::recovered(OffsetIndex::new(), TimeIndex::new(), budget)
    }

    /// Wraps indexes loaded from the files of a finalized segment. No checkpoint contains their entries.
    pub(crate) fn from_files(offsets: OffsetIndex, times: TimeIndex, budget: Rc<IndexBudget>) -> Self {
        let mut indexes = Self::recovered(offsets, times, budget);
        indexes.checkpointed = (0, 0);
        indexes
    }

    /// Wraps indexes restored from a checkpoint.
    pub(crate) fn recovered(offsets: OffsetIndex, times: TimeIndex, budget: Rc<IndexBudget>) -> Self {
        let checkpointed = (offsets.len(), times.len());
        let mut indexes = Self { offsets, times, checkpointed, budget, charged_bytes: 0 };
        indexes.update_charge();
        indexes
    }

    /// Accounts for an appended batch. If the budget is exhausted, the entry is deferred to the first batch
    /// for which there is memory.
    pub(crate) fn append(&mut self, batch: IndexedBatch, max_timestamp: Timestamp, interval_bytes: u32) {
        self.times.observe(max_timestamp, batch.last_relative_offset);
        let has_capacity = self.budget.has_capacity(self.charged_bytes / GROWTH_DIVISOR + SMALLEST_BYTES);
        let interval = if has_capacity { self.budget.interval_bytes(interval_bytes) } else { u32::MAX };
        if !self.offsets.append(batch, interval) {
            return;
        }
        if interval_bytes > 0 {
            self.times.append();
        } else {
            // Logs that index every batch are never searched by time, and time entries would triple their
            // index memory.
            self.times.clear_entries();
            self.checkpointed.1 = 0;
        }
        self.update_charge();
    }

    /// Adds the final time entry and frees spare capacity when the segment is rolled.
    pub(crate) fn on_roll(&mut self) {
        self.times.append();
        self.offsets.shrink();
        self.times.shrink();
        self.update_charge();
    }

    /// Truncates both indexes, after the segment was truncated to `relative_offset` and `segment_bytes`.
    pub(crate) fn truncate(&mut self, relative_offset: u32, segment_bytes: u64) {
        self.offsets.truncate(relative_offset, segment_bytes);
        self.times.truncate(relative_offset);
        let (offsets, times) = self.checkpointed;
        self.checkpointed = (offsets.min(self.offsets.len()), times.min(self.times.len()));
        self.update_charge();
    }

    /// Thins both indexes to the shard's current index interval.
    pub(crate) fn thin(&mut self, interval_bytes: u32) {
        if self.offsets.thin(self.budget.interval_bytes(interval_bytes)) {
            self.times.thin(&self.offsets);
            self.checkpointed = (0, 0);
        }
        // Free spare capacity even if no entry was dropped.
        self.times.shrink();
        self.update_charge();
    }

    fn update_charge(&mut self) {
        let before =
            std::mem::replace(&mut self.charged_bytes, self.offsets.heap_bytes() + self.times.heap_bytes());
        self.budget.resize(before, self.charged_bytes);
    }
}

impl Drop for OpenIndexes {
    fn drop(&mut self) {
        self.budget.resize(self.charged_bytes, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_partitions_stay_within_budget_with_short_scans() {
        // Half of 1,000 partitions, with 1 GiB segments.
        const SEGMENTS: usize = 500;
        const BATCH: u32 = 256 << 10;
        const INTERVAL: u32 = 4096;
        let memory = Rc::new(IndexBudget::default());
        let mut all: Vec<_> = (0..SEGMENTS).map(|_| OpenIndexes::new(Rc::clone(&memory))).collect();
        let mut max_gap_when_half_full = 0;
        for number in 0..(1 << 30) / BATCH {
            let batch = IndexedBatch { last_relative_offset: number, position: number * BATCH, len: BATCH };
            for indexes in &mut all {
                indexes.append(batch, Timestamp(number.into()), INTERVAL);
                assert!(memory.used_bytes() <= memory.limit_bytes());
            }
            while memory.is_low() && memory.widen() {
                for indexes in &mut all {
                    indexes.thin(INTERVAL);
                }
            }
            if number == (1 << 29) / BATCH {
                max_gap_when_half_full = max_gap(&all);
            }
        }
        assert!(max_gap_when_half_full <= (1 << 20) + BATCH, "{max_gap_when_half_full}");
        assert!(max_gap(&all) <= (2 << 20) + BATCH, "{}", max_gap(&all));
        drop(all);
        assert_eq!((memory.used_bytes(), memory.interval_bytes(INTERVAL)), (0, INTERVAL));
    }

    /// Returns the largest distance between adjacent entries, in bytes.
    fn max_gap(all: &[OpenIndexes]) -> u32 {
        let gaps = all.iter().flat_map(|indexes| indexes.offsets.entries().windows(2));
        gaps.map(|pair| pair[1].position - pair[0].position).max().unwrap_or(u32::MAX)
    }

    #[test]
    fn thin_frees_spare_capacity_without_dropping_entries() {
        let memory = Rc::new(IndexBudget::default());
        let mut indexes = OpenIndexes::new(Rc::clone(&memory));
        for number in 1..=2 {
            let batch = IndexedBatch { last_relative_offset: number, position: number * 10_000, len: 10_000 };
            indexes.append(batch, Timestamp(number.into()), 5_000);
        }
        assert_eq!((indexes.offsets.len(), memory.used_bytes()), (1, SMALLEST_BYTES));
        indexes.thin(5_000);
        assert_eq!((indexes.offsets.len(), memory.used_bytes()), (1, SMALLEST_BYTES / GROWTH_ENTRIES_MIN));
    }

    #[test]
    fn entry_is_deferred_while_budget_is_exhausted() {
        let memory = Rc::new(IndexBudget::new(SMALLEST_BYTES));
        let mut indexes = OpenIndexes::new(Rc::clone(&memory));
        let batch =
            |number: u32| IndexedBatch { last_relative_offset: number, position: number * 100, len: 100 };
        memory.resize(0, 1);
        for number in 0..3 {
            indexes.append(batch(number), Timestamp::NONE, 50);
        }
        assert!(indexes.offsets.entries().is_empty());
        memory.resize(1, 0);
        indexes.append(batch(3), Timestamp::NONE, 50);
        assert_eq!(indexes.offsets.entries(), [IndexEntry { relative_offset: 3, position: 300 }]);
    }
}
