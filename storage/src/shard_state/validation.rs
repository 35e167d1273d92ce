//! Tracks which parts of a segment file may be sent without being validated again.
//!
//! Validation vouches for the copy in the page cache, not for the disk. It therefore ends for the pages that the kernel
//! evicts, which become [holes](super::holes). The kernel does not report evictions, so every read checks for them
//! before it relies on a range or can load one back into the cache. Another process can load pages too, which is why
//! validation also ends after [`VALIDATION_TTL`].
//!
//! This module holds the ranges that readers have validated. [Recent writes](crate::log_state::recent_writes) count as
//! validated too. They have no holes, so they are moved here when a read finds some of them evicted.

use std::ops::Range;

use reactor::Instant;
use reactor::limits::{CACHE_UNIT_BYTES_MAX, READ_AHEAD_BYTES_MAX};

use super::holes::Holes;
use super::reader_positions::ReaderPositions;
use crate::limits::{HOLES_MAX, REFILLED_HOLE_BYTES_MAX, VALIDATED_RANGES_MAX, VALIDATION_TTL};
use crate::log_state::batch_range::BatchRange;

/// The validation state of one segment.
#[derive(Default)]
pub(crate) struct Validation {
    /// The ranges whose copy in the page cache has been validated.
    cached: RangeSet,
    /// The exceptions from `cached`.
    holes: Holes,
    /// When the oldest range in `cached` was validated.
    since: Option<Instant>,
    /// The ranges that have had their [first read](crate::segments::first_read).
    read: RangeSet,
    pub(crate) readers: ReaderPositions,
    /// Whether the latest read that missed the page cache went through it, which starts the kernel's readahead.
    pub(crate) is_kernel_reading_ahead: bool,
}

impl Validation {
    /// Returns the validated range in which `wanted` starts, unless there is a hole in `wanted`. It may end before
    /// `wanted` does, and may have holes after it.
    pub(crate) fn validated_range(&self, wanted: Range<u64>) -> Option<BatchRange> {
        let validated = self.cached.containing(wanted.start)?;
        self.holes.overlapping(&(wanted.start..wanted.end.min(validated.to))).is_empty().then_some(validated)
    }

    /// Records that a range was read through the page cache and is valid.
    pub(crate) fn mark_validated(&mut self, range: BatchRange, now: Instant) {
        self.since.get_or_insert(now);
        self.cached.insert(range);
        self.holes.remove(range.from..range.to);
    }

    /// Adds recent writes, none of which preceded `written`. The caller must then call [`Self::expire`].
    pub(crate) fn add_recent_writes(&mut self, range: BatchRange, written: Instant, now: Instant) {
        self.expire_if_old(now);
        self.since = Some(self.since.map_or(written, |since| since.min(written)));
        self.cached.insert(range);
    }

    /// Returns whether `range` is within validated data, of which only small parts were evicted. Loading those again
    /// does not displace recent data as a scan would.
    pub(crate) fn has_only_small_holes(&self, range: Range<u64>) -> bool {
        let is_small = |hole: &Range<u64>| hole.end - hole.start <= REFILLED_HOLE_BYTES_MAX;
        self.cached.containing(range.start).is_some_and(|validated| validated.to >= range.end)
            && self.holes.overlapping(&range).iter().all(is_small)
    }

    /// Returns whether the batch at `position` has had its first read.
    pub(crate) fn was_read(&self, position: u64) -> bool {
        self.read.containing(position).is_some()
    }

    /// Records the first read of a range.
    pub(crate) fn mark_read(&mut self, range: BatchRange) {
        self.read.insert(range);
    }

    /// Forgets all validated ranges if they have expired, and records as holes the parts of them that reading `range`
    /// could load from the disk again. The file holds the segment up to `file_end`.
    pub(crate) fn expire(
        &mut self,
        range: Range<u64>,
        file_end: u64,
        now: Instant,
        is_cached: impl Fn(Range<u64>) -> bool,
    ) {
        self.expire_if_old(now);
        let is_validated =
            self.validated_range(range.clone()).is_some_and(|validated| validated.to >= range.end);
        if range.is_empty() || (is_validated && is_cached(range.clone())) {
            return;
        }
        let loaded = may_load(range.clone());
        // The bytes before the read are probed separately, because it will not validate them.
        for part in [loaded.start..range.start, range.start..loaded.end.min(file_end)] {
            for validated in &self.cached.0 {
                self.holes.probe(validated.from.max(part.start)..validated.to.min(part.end), &is_cached);
            }
        }
        self.bound_holes();
    }

    /// Ends the validation of a non-empty range, whether or not it is cached.
    pub(crate) fn invalidate(&mut self, range: Range<u64>) {
        if self.cached.0.iter().any(|validated| validated.from < range.end && range.start < validated.to) {
            self.holes.insert(range);
            self.bound_holes();
        }
    }

    fn bound_holes(&mut self) {
        if self.holes.len() > HOLES_MAX.count() {
            self.clear();
        }
    }

    fn expire_if_old(&mut self, now: Instant) {
        if self.since.is_some_and(|since| now.since(since) >= VALIDATION_TTL) {
            self.clear();
        }
    }

    fn clear(&mut self) {
        (self.cached, self.holes, self.since) = Default::default();
    }
}

/// Returns the bytes that a buffered read of `range` may load from the disk: also the rest of its first page or
/// file system block, and whatever the kernel reads ahead.
pub(crate) fn may_load(range: Range<u64>) -> Range<u64> {
    range.start / CACHE_UNIT_BYTES_MAX * CACHE_UNIT_BYTES_MAX..range.end + READ_AHEAD_BYTES_MAX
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

    const MIB: u64 = 1 << 20;

    /// Validates the second and third MiB, and reads `read` while the byte at `evicted` is not cached.
    fn after_read(read: Range<u64>, now: Instant, evicted: u64) -> Validation {
        let mut validation = Validation::default();
        validation.mark_validated(range(MIB, 3 * MIB), START);
        validation.expire(read, u64::MAX, now, |probed| !probed.contains(&evicted));
        validation
    }

    #[test]
    fn validation_ends_on_eviction_or_expiry() {
        let survives =
            |read, now, evicted| after_read(read, now, evicted).validated_range(MIB..3 * MIB).is_some();
        assert!(survives(MIB..2 * MIB, START, 2 * MIB), "the read does not touch the evicted page");
        assert!(!survives(MIB..2 * MIB, START, MIB + 1));
        assert!(!survives(0..100, START, 2 * MIB), "readahead would load the evicted page");
        assert!(!survives(MIB..2 * MIB, START + VALIDATION_TTL, 0));
    }

    #[test]
    fn read_ends_the_validation_of_earlier_batches_in_its_evicted_64_kib_page() {
        let page = 2 * MIB..2 * MIB + 65_536;
        let mut validation = Validation::default();
        validation.mark_validated(range(MIB, 3 * MIB), START);
        let is_cached = |probed: Range<u64>| probed.end <= page.start || page.end <= probed.start;
        validation.expire(page.start + 40_000..page.start + 50_000, u64::MAX, START, is_cached);
        assert!(validation.validated_range(page.start..page.start + 10_000).is_none());
        assert!(validation.validated_range(MIB..page.start).is_some());
    }

    #[test]
    fn eviction_excludes_only_its_hole_until_that_is_validated_again() {
        let mut validation = after_read(0..100, START, 2 * MIB);
        let is_validated = |validation: &Validation, wanted| validation.validated_range(wanted).is_some();
        assert!(is_validated(&validation, MIB..2 * MIB) && is_validated(&validation, 5 * MIB / 2..3 * MIB));
        assert!(!is_validated(&validation, MIB..2 * MIB + 1));
        validation.mark_validated(range(2 * MIB, 5 * MIB / 2), START);
        assert!(is_validated(&validation, MIB..3 * MIB));
    }
}
