//! A cache of the offsets at which recent [filtered reads](super::filtering) found nothing visible.
//!
//! A waiting fetch reads from its fetch offset whenever the log grows, and old clients get no filler that would
//! advance that offset. Without this cache, they would scan the same records again and again.

use std::cell::RefCell;
use std::ops::Range;

/// The number of ranges that a partition remembers.
const RANGES_MAX: usize = 64;

/// The invisible ranges of one partition. The most recent is last.
#[derive(Default)]
pub(super) struct InvisibleRanges(RefCell<Vec<InvisibleRange>>);

struct InvisibleRange {
    /// The fingerprint of the read's filter.
    filter: Option<u64>,
    offsets: Range<i64>,
    /// Whether the range is more than one read scans. A client without fillers gets past it only while it is cached,
    /// so the short ranges of other consumers must not evict it.
    is_long: bool,
}

impl InvisibleRanges {
    /// Returns the offset up to which nothing is known to be visible from `offset` on.
    pub(super) fn end_from(&self, filter: Option<u64>, offset: i64) -> i64 {
        let ranges = self.0.borrow();
        let containing =
            ranges.iter().find(|range| range.filter == filter && range.offsets.contains(&offset));
        containing.map_or(offset, |range| range.offsets.end)
    }

    /// Adds a range, and merges it with those that it touches.
    pub(super) fn insert(&self, filter: Option<u64>, mut offsets: Range<i64>, mut is_long: bool) {
        if offsets.is_empty() {
            return;
        }
        let mut ranges = self.0.borrow_mut();
        ranges.retain(|range| {
            let Range { start, end } = range.offsets;
            let is_adjacent = range.filter == filter && start <= offsets.end && offsets.start <= end;
            if is_adjacent {
                offsets = offsets.start.min(start)..offsets.end.max(end);
                is_long |= range.is_long;
            }
            !is_adjacent
        });
        if ranges.len() == RANGES_MAX {
            let evicts_long = ranges.iter().filter(|range| range.is_long).count() > RANGES_MAX / 2;
            let oldest = ranges.iter().position(|range| range.is_long == evicts_long);
            ranges.remove(oldest.unwrap_or(0));
        }
        ranges.push(InvisibleRange { filter, offsets, is_long });
    }

    /// Forgets everything, because the log may be truncated.
    pub(super) fn clear(&self) {
        self.0.take();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_range_outlasts_the_short_ranges_of_other_consumers() {
        let ranges = InvisibleRanges::default();
        ranges.insert(None, 0..100, true);
        ranges.insert(None, 100..110, false);
        (0..1_000).for_each(|index| ranges.insert(Some(1), 2 * index..2 * index + 1, false));
        assert_eq!((ranges.end_from(None, 5), ranges.end_from(Some(1), 1_998)), (110, 1_999));
        assert_eq!((ranges.end_from(Some(1), 0), ranges.0.borrow().len()), (0, RANGES_MAX));
    }
}
