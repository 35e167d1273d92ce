//! Maps the first offset of each [relocated](super::relocation) record to its location. This module does no I/O.

use std::ops::RangeInclusive;

use roaring::RoaringTreemap;

use super::bitmaps::{decode_bitmap, encode_bitmap, first_from};

/// The offsets at which the relocated records of one partition are stored.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Locations {
    /// No run is empty. A round of relocation copies in the order of first offsets, so it adds at most one.
    runs: Vec<Run>,
}

/// Records whose first offsets and locations have the same order, so that equal ranks belong together.
#[derive(Debug, Default, PartialEq)]
struct Run {
    first_offsets: RoaringTreemap,
    locations: RoaringTreemap,
}

/// [`Locations`] in a snapshot: the two bitmaps of each run.
pub(super) type StoredLocations = Vec<(Vec<u8>, Vec<u8>)>;

impl Locations {
    /// Returns the location of the record with `first_offset`, if it was relocated.
    pub(super) fn location(&self, first_offset: i64) -> Option<i64> {
        self.runs.iter().find_map(|run| with_same_rank(&run.first_offsets, &run.locations, first_offset))
    }

    /// Returns the first offset of the relocated record at `location`, if there is one.
    pub(super) fn first_offset(&self, location: i64) -> Option<i64> {
        self.runs.iter().find_map(|run| with_same_rank(&run.locations, &run.first_offsets, location))
    }

    /// Returns the lowest first offset of a relocated record.
    pub(super) fn lowest_first_offset(&self) -> Option<i64> {
        self.runs.iter().filter_map(|run| run.first_offsets.min()).min().map(|offset| offset as i64)
    }

    /// Returns whether any of `first_offsets` belongs to a relocated record.
    pub(super) fn has_any(&self, first_offsets: &RangeInclusive<i64>) -> bool {
        let mut firsts =
            self.runs.iter().filter_map(|run| first_from(&run.first_offsets, *first_offsets.start()));
        firsts.any(|first| first_offsets.contains(&first))
    }

    /// Sets the location of a record, and forgets its previous one.
    pub(super) fn insert(&mut self, first_offset: i64, location: i64) {
        if let Some(previous) = self.location(first_offset) {
            for run in &mut self.runs {
                run.first_offsets.remove(first_offset as u64);
                run.locations.remove(previous as u64);
            }
            self.runs.retain(|run| !run.locations.is_empty());
        }
        let (first_offset, location) = (first_offset as u64, location as u64);
        let continues =
            |run: &Run| run.first_offsets.max() < Some(first_offset) && run.locations.max() < Some(location);
        let index = self.runs.iter().position(continues).unwrap_or(self.runs.len());
        if index == self.runs.len() {
            self.runs.push(Run::default());
        }
        self.runs[index].first_offsets.insert(first_offset);
        self.runs[index].locations.insert(location);
    }

    /// Forgets the records whose location is below the log start offset.
    pub(super) fn remove_below(&mut self, log_start: i64) {
        self.runs.retain_mut(|run| {
            let removed = run.locations.remove_range(..log_start as u64);
            let first_kept = run.first_offsets.select(removed);
            first_kept.map(|first_kept| run.first_offsets.remove_range(..first_kept)).is_some()
        });
    }

    pub(super) fn store(&self) -> StoredLocations {
        self.runs
            .iter()
            .map(|run| (encode_bitmap(&run.first_offsets), encode_bitmap(&run.locations)))
            .collect()
    }

    /// Returns `None` if a run is malformed.
    pub(super) fn restore(stored: &StoredLocations) -> Option<Self> {
        let runs = stored.iter().map(|(first_offsets, locations)| {
            let run =
                Run { first_offsets: decode_bitmap(first_offsets)?, locations: decode_bitmap(locations)? };
            (run.first_offsets.len() == run.locations.len()).then_some(run)
        });
        Some(Self { runs: runs.collect::<Option<_>>()? })
    }
}

/// Returns the member of `to` that has the rank of `offset` in `from`.
fn with_same_rank(from: &RoaringTreemap, to: &RoaringTreemap, offset: i64) -> Option<i64> {
    let rank = from.contains(offset as u64).then(|| from.rank(offset as u64))?;
    to.select(rank - 1).map(|offset| offset as i64)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn locations_match_a_map_through_insertions_deletions_and_snapshots() {
        let (mut locations, mut expected) = (Locations::default(), BTreeMap::new());
        for location in 100..600 {
            let first_offset = location * location % 47;
            locations.insert(first_offset, location);
            expected.insert(first_offset, location);
            if location % 50 == 0 {
                locations.remove_below(location - 10);
                expected.retain(|_, stored_at| *stored_at >= location - 10);
                locations = Locations::restore(&locations.store()).unwrap();
            }
            for first_offset in 0..47 {
                assert_eq!(locations.location(first_offset), expected.get(&first_offset).copied());
            }
            assert_eq!(locations.first_offset(location), Some(first_offset));
            assert_eq!(locations.lowest_first_offset(), expected.keys().next().copied());
        }
    }

    #[test]
    fn repeated_rounds_add_no_runs() {
        let mut locations = Locations::default();
        for round in 1..20 {
            (0..10).for_each(|first_offset| locations.insert(first_offset, round * 100 + first_offset));
            assert_eq!(locations.runs.len(), 1);
        }
        locations.remove_below(2_000);
        assert_eq!(locations, Locations::default());
    }
}
