//! Tracks which parts of a segment file may be sent without being validated again (decision 0043).
//!
//! Validation vouches for the copy in the page cache, not for the disk. It therefore ends when the kernel
//! evicts any of the pages. The kernel does not report evictions, so every read checks for them before it
//! relies on a range or can load one back into the cache. Another process can load pages too, which is why
//! validation also ends after [`VALIDATION_TTL`].
//!
//! This module holds the ranges that readers have validated. [Recent writes](crate::log_state::recent_writes) count as
//! validated too, under the same rules.

use std::ops::Range;

use reactor::Instant;
use reactor::limits::READ_AHEAD_BYTES_MAX;

use crate::limits::{BLOCK, VALIDATED_RANGES_MAX, VALIDATION_TTL};
use crate::log_state::batch_range::BatchRange;

/// The validation state of one segment.
#[derive(Default)]
pub(crate) struct Validation {
    /// The ranges whose copy in the page cache has been validated.
    cached: RangeSet,
    /// When the oldest range in `cached` was validated.
    since: Option<Instant>,
    /// The ranges that have had their [first read](crate::segments::first_read).
    read: RangeSet,
    /// Whether the latest read that missed the page cache went through it, which starts the kernel's readahead.
    pub(crate) is_kernel_reading_ahead: bool,
}

impl Validation {
    /// Returns the validated range that contains `position`, if any.
    pub(crate) fn validated_range(&self, position: u64) -> Option<BatchRange> {
        self.cached.containing(position)
    }

    /// Records that a range was read through the page cache and is valid.
    pub(crate) fn mark_validated(&mut self, range: BatchRange, now: Instant) {
        self.since.get_or_insert(now);
        self.cached.insert(range);
    }

    /// Returns whether the batch at `position` has had its first read.
    pub(crate) fn was_read(&self, position: u64) -> bool {
        self.read.containing(position).is_some()
    }

    /// Records the first read of a range.
    pub(crate) fn mark_read(&mut self, range: BatchRange) {
        self.read.insert(range);
    }

    /// Forgets all validated ranges if they have expired, or if reading `range` could load one of them from
    /// the disk again.
    pub(crate) fn expire(&mut self, range: Range<u64>, now: Instant, is_cached: impl Fn(Range<u64>) -> bool) {
        let Some(since) = self.since else { return };
        let is_validated =
            self.validated_range(range.start).is_some_and(|validated| validated.to >= range.end);
        let loaded = if is_validated { range } else { may_load(range) };
        let mut overlaps = self
            .cached
            .0
            .iter()
            .map(|validated| validated.from.max(loaded.start)..validated.to.min(loaded.end));
        if now.since(since) >= VALIDATION_TTL
            || overlaps.any(|overlap| !overlap.is_empty() && !is_cached(overlap))
        {
            self.cached.0.clear();
            self.since = None;
        }
    }
}

/// Returns the bytes that a buffered read of `range` may load from the disk: also the rest of its first page, and
/// whatever the kernel reads ahead.
pub(crate) fn may_load(range: Range<u64>) -> Range<u64> {
    range.start / BLOCK * BLOCK..range.end + READ_AHEAD_BYTES_MAX
}

/// Disjoint ranges in ascending order.
#[derive(Default)]
struct RangeSet(Vec<BatchRange>);

impl RangeSet {
    fn containing(&self, position: u64) -> Option<BatchRange> {
        let after = self.0.partition_point(|range| range.from <= position);
        self.0[..after].last().filter(|range| range.to > position).copied()
    }

    /// Adds a range. Sequential readers keep the set small; if it grows too large, the shortest range is
    /// dropped.
    fn insert(&mut self, new: BatchRange) {
        let ranges = &mut self.0;
        let first = ranges.partition_point(|range| range.is_apart_before(new));
        let after = ranges.partition_point(|range| !new.is_apart_before(*range));
        let joined = ranges[first..after].iter().copied().fold(new, BatchRange::join);
        ranges.splice(first..after, [joined]);
        if ranges.len() > VALIDATED_RANGES_MAX {
            let shortest = ranges.iter().enumerate().min_by_key(|(_, range)| range.to - range.from);
            if let Some((index, _)) = shortest {
                ranges.remove(index);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Instant = Instant::from_ns(0);

    /// Returns a range in which offsets equal positions.
    fn range(from: u64, to: u64) -> BatchRange {
        BatchRange { from, to, next_offset: to as i64, starts_empty: false, ends_empty: false }
    }

    #[test]
    fn adjacent_ranges_are_merged() {
        let mut ranges = RangeSet::default();
        for (from, to) in [(10, 20), (40, 50), (20, 30), (60, 70), (25, 45)] {
            ranges.insert(range(from, to));
        }
        assert_eq!(ranges.0, [range(10, 50), range(60, 70)]);
        ranges.insert(range(0, 100));
        assert_eq!(ranges.0, [range(0, 100)]);
    }

    #[test]
    fn ranges_are_not_merged_between_two_empty_batches() {
        let empty = |from, to| BatchRange { starts_empty: true, ends_empty: true, ..range(from, to) };
        let mut ranges = RangeSet::default();
        for new in [range(0, 10), empty(30, 40), empty(10, 20), range(40, 50), empty(20, 30), empty(20, 30)] {
            ranges.insert(new);
        }
        let bounds: Vec<_> = ranges.0.iter().map(|range| (range.from, range.to)).collect();
        assert_eq!(bounds, [(0, 20), (20, 30), (30, 50)]);
    }

    #[test]
    fn range_count_is_bounded() {
        let mut ranges = RangeSet::default();
        for number in 0..1000 {
            ranges.insert(range(number * 10, number * 10 + 1 + number % 7));
        }
        assert_eq!(ranges.0.len(), VALIDATED_RANGES_MAX);
    }

    #[test]
    fn validation_ends_on_eviction_or_expiry() {
        const MIB: u64 = 1 << 20;
        let survives = |read: Range<u64>, now: Instant, evicted: u64| {
            let mut validation = Validation::default();
            validation.mark_validated(range(MIB, 3 * MIB), START);
            validation.expire(read, now, |probed| !probed.contains(&evicted));
            validation.validated_range(MIB).is_some()
        };
        assert!(survives(MIB..2 * MIB, START, 2 * MIB), "the read does not touch the evicted page");
        assert!(!survives(MIB..2 * MIB, START, MIB + 1));
        assert!(!survives(0..100, START, 2 * MIB), "readahead would load the evicted page");
        assert!(!survives(MIB..2 * MIB, START + VALIDATION_TTL, 0));
    }
}
