//! Both indexes of a segment that is not finished, which are in memory, within what its shard has for that.

use std::rc::Rc;

use super::index_budget::IndexBudget;
use super::offset_index::{GROWS_BY_MIN, GROWS_BY_ONE_IN, IndexEntry, IndexedBatch, OffsetIndex};
use super::time_index::{TimeEntry, TimeIndex};
use crate::types::Timestamp;

/// What the smallest indexes take.
const SMALLEST_BYTES: usize = GROWS_BY_MIN * (size_of::<IndexEntry>() + size_of::<TimeEntry>());

/// See the module.
#[derive(Debug)]
pub(crate) struct OpenIndexes {
    pub(crate) offsets: OffsetIndex,
    pub(crate) times: TimeIndex,
    /// Entries of both that are in the last checkpoint.
    pub(crate) recorded: (usize, usize),
    budget: Rc<IndexBudget>,
    /// Bytes that the budget knows of.
    counted: usize,
}

impl OpenIndexes {
    /// Those of a new segment.
    pub(crate) fn new(budget: Rc<IndexBudget>) -> Self {
        Self::recovered(OffsetIndex::new(), TimeIndex::new(), budget)
    }

    /// As the files of a finished segment have them, of which no checkpoint says anything.
    pub(crate) fn of_files((offsets, times): (OffsetIndex, TimeIndex), budget: Rc<IndexBudget>) -> Self {
        let mut indexes = Self::recovered(offsets, times, budget);
        indexes.recorded = (0, 0);
        indexes
    }

    /// As a checkpoint has them.
    pub(crate) fn recovered(offsets: OffsetIndex, times: TimeIndex, budget: Rc<IndexBudget>) -> Self {
        let recorded = (offsets.len(), times.len());
        let mut indexes = Self { offsets, times, recorded, budget, counted: 0 };
        indexes.count();
        indexes
    }

    /// Takes note of a batch at the end. It gets no entry while there is no room for one: the next that comes when there is gets it.
    pub(crate) fn append(&mut self, batch: IndexedBatch, max_timestamp: Timestamp, interval_bytes: u32) {
        self.times.observe(max_timestamp, batch.last_relative_offset);
        let has_room = self.budget.has_room(self.counted / GROWS_BY_ONE_IN + SMALLEST_BYTES);
        let interval = if has_room { self.budget.interval_bytes(interval_bytes) } else { u32::MAX };
        if !self.offsets.append(batch, interval) {
            return;
        }
        if interval_bytes > 0 {
            self.times.append();
        } else {
            // Who wants each batch found by its offset looks for none by its time: that would take three times the memory.
            self.times.forget_entries();
            self.recorded.1 = 0;
        }
        self.count();
    }

    /// The segment has ended.
    pub(crate) fn end(&mut self) {
        self.times.append();
        self.offsets.shrink();
        self.times.shrink();
        self.count();
    }

    /// The segment now ends below an offset, at `segment_bytes`.
    pub(crate) fn truncate(&mut self, relative_offset: u32, segment_bytes: u64) {
        self.offsets.truncate(relative_offset, segment_bytes);
        self.times.truncate(relative_offset);
        let (offsets, times) = self.recorded;
        self.recorded = (offsets.min(self.offsets.len()), times.min(self.times.len()));
        self.count();
    }

    /// Gives up entries that are closer than the shard has memory for.
    pub(crate) fn thin(&mut self, interval_bytes: u32) {
        if self.offsets.thin(self.budget.interval_bytes(interval_bytes)) {
            self.times.thin(&self.offsets);
            self.recorded = (0, 0);
        }
        // Also the room to grow of those that give up no entry.
        self.times.shrink();
        self.count();
    }

    fn count(&mut self) {
        let before =
            std::mem::replace(&mut self.counted, self.offsets.heap_bytes() + self.times.heap_bytes());
        self.budget.resize(before, self.counted);
    }
}

impl Drop for OpenIndexes {
    fn drop(&mut self) {
        self.budget.resize(self.counted, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_partitions_keep_within_their_memory_and_a_read_goes_through_little() {
        // The half of a thousand partitions, with segments of 1 GiB.
        const SEGMENTS: usize = 500;
        const BATCH: u32 = 256 << 10;
        const INTERVAL: u32 = 4096;
        let memory = Rc::new(IndexBudget::default());
        let mut all: Vec<_> = (0..SEGMENTS).map(|_| OpenIndexes::new(Rc::clone(&memory))).collect();
        let mut farthest_when_half_full = 0;
        for number in 0..(1 << 30) / BATCH {
            let batch = IndexedBatch { last_relative_offset: number, position: number * BATCH, len: BATCH };
            for indexes in &mut all {
                indexes.append(batch, Timestamp(number.into()), INTERVAL);
                assert!(memory.used_bytes() <= memory.limit_bytes());
            }
            while memory.is_short() && memory.widen() {
                for indexes in &mut all {
                    indexes.thin(INTERVAL);
                }
            }
            if number == (1 << 29) / BATCH {
                farthest_when_half_full = farthest(&all);
            }
        }
        assert!(farthest_when_half_full <= (1 << 20) + BATCH, "{farthest_when_half_full}");
        assert!(farthest(&all) <= (2 << 20) + BATCH, "{}", farthest(&all));
        drop(all);
        assert_eq!((memory.used_bytes(), memory.interval_bytes(INTERVAL)), (0, INTERVAL));
    }

    /// The most bytes between two entries.
    fn farthest(all: &[OpenIndexes]) -> u32 {
        let gaps = all.iter().flat_map(|indexes| indexes.offsets.entries().windows(2));
        gaps.map(|pair| pair[1].position - pair[0].position).max().unwrap_or(u32::MAX)
    }

    #[test]
    fn room_to_grow_is_given_back_without_giving_up_an_entry() {
        let memory = Rc::new(IndexBudget::default());
        let mut indexes = OpenIndexes::new(Rc::clone(&memory));
        for number in 1..=2 {
            let batch = IndexedBatch { last_relative_offset: number, position: number * 10_000, len: 10_000 };
            indexes.append(batch, Timestamp(number.into()), 5_000);
        }
        assert_eq!((indexes.offsets.len(), memory.used_bytes()), (1, SMALLEST_BYTES));
        indexes.thin(5_000);
        assert_eq!((indexes.offsets.len(), memory.used_bytes()), (1, SMALLEST_BYTES / GROWS_BY_MIN));
    }

    #[test]
    fn without_room_a_batch_has_no_entry_and_the_next_one_gets_it() {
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
