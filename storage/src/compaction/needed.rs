//! Compaction by offset, for a log whose user knows which records it still needs.
//!
//! Without it, one record that a queue has not finished would keep all later segments on disk.

use std::ops::Range;
use std::rc::Rc;

use crate::shard_state::handle::Log;
use crate::types::Offset;

/// The records that must stay in a log. A record that is not needed must never be needed again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NeededOffsets {
    /// The needed offsets below `end`, in ascending order.
    pub ranges: Vec<Range<i64>>,
    /// The offset from which all records are needed.
    pub end: i64,
}

impl NeededOffsets {
    /// Returns whether any record within `bounds` is needed.
    pub(super) fn has_any(&self, bounds: Range<i64>) -> bool {
        let next = self.ranges.get(self.ranges.partition_point(|range| range.end <= bounds.start));
        bounds.end > self.end || next.is_some_and(|range| range.start < bounds.end)
    }

    /// Returns the number of offsets in `ranges` that are below `end`.
    pub(super) fn count_below(&self, end: i64) -> i64 {
        self.ranges.iter().map(|range| (range.end.min(end) - range.start).max(0)).sum()
    }
}

impl Log {
    /// Lets the cleaner remove all other committed records from closed segments, once fewer than a quarter of their
    /// records are needed. The segments before the first needed record are left to [`Self::delete_records`].
    ///
    /// This has no effect on a log that is compacted by key or has flagged batches. It is not durable, and ends with
    /// the next [fence](Self::fence) or truncation, after which the offsets may have other records.
    pub fn set_needed_offsets(&self, mut needed: NeededOffsets) {
        needed.end = needed.end.min(self.high_watermark().0);
        let mut core = self.cell.core.borrow_mut();
        core.cleaner_mut().needed = Some(Rc::new(needed));
        if super::eligibility::evaluate(&core, &self.store.age_clock).is_some() {
            self.store.cleaner.logs.borrow_mut().insert(self.cell.id);
            self.store.cleaner.wake.notify_one();
        }
    }
}

/// The result of the last pass by offset since startup.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Thinned {
    /// The offset at which the pass ended.
    pub(super) end: Offset,
    /// The number of records that it retained.
    pub(super) records: i64,
}
