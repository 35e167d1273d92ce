//! The parts of a segment's [validated ranges](super::validation) that have left the page cache.
//!
//! A read may load them from the disk again, so they stay excluded until they have been validated again.

use std::ops::Range;

use crate::limits::{BLOCK, HOLE_PROBE_BLOCKS};

/// Disjoint byte ranges in ascending order, with gaps between them.
#[derive(Default)]
pub(super) struct Holes(Vec<Range<u64>>);

impl Holes {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns the holes that share a byte with `range`.
    pub(super) fn overlapping(&self, range: &Range<u64>) -> &[Range<u64>] {
        &self.0[self.indexes(range)]
    }

    /// Adds the parts of `range` that are not cached. It searches by bisection, down to [`HOLE_PROBE_BLOCKS`], and
    /// skips the known holes.
    pub(super) fn probe(&mut self, range: Range<u64>, is_cached: &impl Fn(Range<u64>) -> bool) {
        if range.is_empty() {
            return;
        }
        let known = self.overlapping(&range);
        if let Some(hole) = known.get(known.len() / 2).cloned() {
            self.probe(range.start..hole.start, is_cached);
            return self.probe(hole.end..range.end, is_cached);
        }
        if is_cached(range.clone()) {
            return;
        }
        let step = HOLE_PROBE_BLOCKS.get() * BLOCK;
        let (first, last) = (range.start / step, (range.end - 1) / step);
        if first == last {
            return self.insert(range);
        }
        let middle = (first + last).div_ceil(2) * step;
        self.probe(range.start..middle, is_cached);
        self.probe(middle..range.end, is_cached);
    }

    /// Removes the bytes of `range` from the holes.
    pub(super) fn remove(&mut self, range: Range<u64>) {
        let indexes = self.indexes(&range);
        let overlapping = &self.0[indexes.clone()];
        if let Some((first, last)) = overlapping.first().zip(overlapping.last()) {
            let rest = [first.start..range.start, range.end..last.end];
            self.0.splice(indexes, rest.into_iter().filter(|hole| !hole.is_empty()));
        }
    }

    /// Adds a non-empty range.
    pub(super) fn insert(&mut self, new: Range<u64>) {
        let touching = self.indexes(&(new.start.saturating_sub(1)..new.end + 1));
        let joined = self.0[touching.clone()]
            .iter()
            .fold(new, |joined, hole| joined.start.min(hole.start)..joined.end.max(hole.end));
        self.0.splice(touching, [joined]);
    }

    fn indexes(&self, range: &Range<u64>) -> Range<usize> {
        let first = self.0.partition_point(|hole| hole.end <= range.start);
        first..first + self.0[first..].partition_point(|hole| hole.start < range.end)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn probe_finds_evicted_steps_and_skips_known_holes() {
        let (step, calls) = (HOLE_PROBE_BLOCKS.get() * BLOCK, Cell::new(0));
        let evicted = [3 * step + 1..3 * step + 2, 10 * step..90 * step];
        let is_cached = |range: Range<u64>| {
            calls.update(|calls| calls + 1);
            evicted.iter().all(|pages| pages.end <= range.start || range.end <= pages.start)
        };
        let mut holes = Holes::default();
        holes.probe(1..100 * step, &is_cached);
        assert_eq!(holes.0, [3 * step..4 * step, 10 * step..90 * step]);
        calls.set(0);
        holes.probe(20 * step..80 * step, &is_cached);
        assert_eq!(calls.get(), 0);
    }

    #[test]
    fn removal_splits_and_shortens_holes() {
        let mut holes = Holes(vec![10..20, 30..40, 50..60]);
        for range in [12..14, 18..35, 40..50, 50..60] {
            holes.remove(range);
        }
        assert_eq!(holes.0, [10..12, 14..18, 35..40]);
    }
}
