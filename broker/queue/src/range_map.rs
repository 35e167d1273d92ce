//! A run-length encoded map from offsets to values.

use std::collections::BTreeMap;
use std::ops::Range;

/// Every possible offset.
pub(crate) const ALL: Range<i64> = i64::MIN..i64::MAX;

/// A map in which adjacent offsets with equal values share one entry.
#[derive(Debug, Clone)]
pub struct RangeMap<T> {
    /// The length and value of each range, by its first offset. Ranges neither overlap nor are empty.
    ranges: BTreeMap<i64, (u32, T)>,
    offsets: u64,
}

/// A run-length encoded set of offsets.
pub type RangeSet = RangeMap<()>;

impl<T> Default for RangeMap<T> {
    fn default() -> Self {
        Self { ranges: BTreeMap::new(), offsets: 0 }
    }
}

impl<T: Copy + PartialEq> RangeMap<T> {
    /// Returns whether the map has no offsets.
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Returns the number of ranges, to which the memory is proportional.
    pub fn range_count(&self) -> usize {
        self.ranges.len()
    }

    /// Returns the number of offsets.
    pub fn offset_count(&self) -> u64 {
        self.offsets
    }

    /// Returns the lowest offset.
    pub fn first_offset(&self) -> Option<i64> {
        self.ranges.keys().next().copied()
    }

    /// Returns the value of an offset.
    pub fn get(&self, offset: i64) -> Option<T> {
        self.first_within(offset..offset + 1).map(|(_, value)| value)
    }

    /// Returns the parts of the ranges that lie within `bounds`, in ascending order.
    pub fn within(&self, bounds: Range<i64>) -> impl DoubleEndedIterator<Item = (Range<i64>, T)> {
        let end = bounds.end.max(bounds.start);
        let from = self.ranges.range(..=bounds.start).next_back().map_or(bounds.start, |(first, _)| *first);
        self.ranges
            .range(from..end)
            .map(move |(&first, &(len, value))| {
                (first.max(bounds.start)..(first + i64::from(len)).min(end), value)
            })
            .filter(|(range, _)| !range.is_empty())
    }

    /// Returns every offset in ascending order.
    pub fn offsets(&self) -> impl Iterator<Item = i64> {
        self.within(ALL).flat_map(|(range, _)| range)
    }

    /// Returns the first item of [`Self::within`].
    pub fn first_within(&self, bounds: Range<i64>) -> Option<(Range<i64>, T)> {
        self.within(bounds).next()
    }

    /// Sets the value of every offset in `range`, which must be shorter than 2^32.
    pub fn insert(&mut self, range: Range<i64>, value: T) {
        if range.is_empty() {
            return;
        }
        assert!(u32::try_from(length(&range)).is_ok(), "range {range:?} is too long");
        self.remove(range.clone());
        self.offsets += length(&range);
        let mut len = length(&range) as u32;
        if let Some(&(next_len, next_value)) = self.ranges.get(&range.end)
            && next_value == value
            && let Some(merged) = len.checked_add(next_len)
        {
            self.ranges.remove(&range.end);
            len = merged;
        }
        if let Some((first, (previous_len, previous))) = self.ranges.range_mut(..range.start).next_back()
            && first + i64::from(*previous_len) == range.start
            && *previous == value
            && let Some(merged) = previous_len.checked_add(len)
        {
            *previous_len = merged;
        } else {
            self.ranges.insert(range.start, (len, value));
        }
    }

    /// Removes every offset in `range`.
    pub fn remove(&mut self, range: Range<i64>) {
        while !range.is_empty()
            && let Some((&first, (len, value))) = self.ranges.range_mut(..range.end).next_back()
        {
            let (end, value) = (first + i64::from(*len), *value);
            if end <= range.start {
                return;
            }
            self.offsets -= length(&(first.max(range.start)..end.min(range.end)));
            if first < range.start {
                *len = (range.start - first) as u32;
            } else {
                self.ranges.remove(&first);
            }
            if end > range.end {
                self.ranges.insert(range.end, ((end - range.end) as u32, value));
            }
            if first <= range.start {
                return;
            }
        }
    }
}

/// Returns the number of offsets in `range`.
pub(crate) fn length(range: &Range<i64>) -> u64 {
    if range.is_empty() { 0 } else { range.end.abs_diff(range.start) }
}

/// Appends `range` to a list of ranges, extending the last one if they are adjacent.
pub(crate) fn push_merged(ranges: &mut Vec<Range<i64>>, range: Range<i64>) {
    match ranges.last_mut() {
        Some(last) if last.end == range.start => last.end = range.end,
        _ => ranges.push(range),
    }
}

/// Sorts ranges, and merges adjacent and overlapping ones.
pub(crate) fn merged(mut ranges: Vec<Range<i64>>) -> Vec<Range<i64>> {
    ranges.sort_by_key(|range| range.start);
    ranges.dedup_by(|next, last| {
        let is_joined = next.start <= last.end;
        if is_joined {
            last.end = last.end.max(next.end);
        }
        is_joined
    });
    ranges
}

/// Closes the shortest gaps between ascending ranges, until at most `ranges_max` are left, or one.
pub(crate) fn widen(ranges: &mut Vec<Range<i64>>, ranges_max: usize) {
    let Some(last_closed) = ranges.len().checked_sub(ranges_max.max(1) + 1) else { return };
    let mut gaps: Vec<_> =
        ranges.windows(2).map(|pair| (pair[1].start - pair[0].end, pair[1].start)).collect();
    let longest_closed = *gaps.select_nth_unstable(last_closed).1;
    ranges.dedup_by(|next, last| {
        let is_joined = (next.start - last.end, next.start) <= longest_closed;
        if is_joined {
            last.end = next.end;
        }
        is_joined
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn behaves_like_a_map_of_single_offsets() {
        let mut random = fastrand::Rng::with_seed(1);
        let (mut map, mut model) = (RangeMap::default(), BTreeMap::new());
        for _ in 0..5_000 {
            let first = random.i64(0..60);
            let (range, value) = (first..first + random.i64(0..12), random.u8(0..3));
            if value == 0 {
                map.remove(range.clone());
                model.retain(|offset, _| !range.contains(offset));
            } else {
                map.insert(range.clone(), value);
                model.extend(range.map(|offset| (offset, value)));
            }
            let bounds = random.i64(0..30)..random.i64(30..80);
            let found =
                map.within(bounds.clone()).flat_map(|(range, value)| range.map(move |at| (at, value)));
            assert!(found.eq(model.range(bounds).map(|(offset, value)| (*offset, *value))));
            assert_eq!(map.offset_count(), model.len() as u64);
            let runs =
                model.iter().filter(|(offset, value)| model.get(&(*offset - 1)) != Some(value)).count();
            assert_eq!(map.range_count(), runs, "adjacent equal ranges should be merged");
        }
    }
}
