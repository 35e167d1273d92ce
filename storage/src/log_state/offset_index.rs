//! The sparse offset index of one segment, which maps relative offsets to batch positions.
//!
//! A reader looks up the floor of its offset and scans batch headers from there, for about
//! `index.interval.bytes` at most. As in Kafka, an entry holds the last offset of a batch and the position of
//! its first byte, and is added once more than the interval has been appended since the previous entry. A
//! small segment therefore has no entries and no allocation.
//!
//! The encoding is that of Kafka's `.index` file: 8 big-endian bytes per entry, relative offset then
//! position, both strictly ascending and at most `i32::MAX`. This module does no I/O. An index can always be
//! rebuilt from its segment, so invalid bytes yield a [`Corrupt`] error and never a panic.
//!
//! Entries may be dropped later to save memory ([`OffsetIndex::thin`]). The remaining entries stay valid.

use crate::corrupt::{Corrupt, split_array};
use crate::types::{Offset, Position, SegmentBase};

/// The encoded size of one entry.
pub(crate) const ENTRY_BYTES: usize = 8;

/// The fraction of its length by which a full index grows.
pub(crate) const GROWTH_DIVISOR: usize = 8;
/// The minimum number of entries by which a full index grows.
pub(crate) const GROWTH_ENTRIES_MIN: usize = 4;

/// The name of this structure in errors.
const STRUCTURE: &str = "offset index";

/// An index entry: the batch that ends at `relative_offset` starts at `position`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IndexEntry {
    /// The batch's last offset, relative to the segment's base offset.
    pub(crate) relative_offset: u32,
    /// The position of the batch in the segment file.
    pub(crate) position: u32,
}

/// The location of a newly appended batch, as needed by both indexes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IndexedBatch {
    /// The batch's last offset, relative to the segment's base offset.
    pub(crate) last_relative_offset: u32,
    /// The position of the batch in the segment file.
    pub(crate) position: u32,
    /// The size of the batch in bytes.
    pub(crate) len: u32,
}

impl IndexedBatch {
    /// Describes the batch that ends at `last_offset` and starts at `position`.
    ///
    /// Returns `None` if either value exceeds the 31 bits of a Kafka index entry, in which case the segment
    /// must be rolled first.
    pub(crate) fn new(base: SegmentBase, last_offset: Offset, position: Position, len: u32) -> Option<Self> {
        let last_relative_offset = last_offset.relative_to(base)?;
        let position = u32::try_from(position.0).ok().filter(|p| i32::try_from(*p).is_ok())?;
        Some(Self { last_relative_offset, position, len })
    }
}

/// The bounds that all entries of a segment's index must be within.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IndexBounds {
    /// The size of the segment. Every position is below it.
    pub(crate) segment_bytes: u64,
    /// The number of offsets that the segment spans. Every relative offset is below it.
    pub(crate) offset_span: u64,
}

/// The in-memory offset index of one segment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct OffsetIndex {
    entries: Vec<IndexEntry>,
    /// Bytes appended to the segment since the start of the last indexed batch.
    bytes_since_entry: u32,
}

/// Returns the number of entries that `segment.index.bytes` allows. A segment is rolled when its index is
/// full.
pub(crate) fn capacity(segment_index_bytes: u32) -> usize {
    segment_index_bytes as usize / ENTRY_BYTES
}

impl OffsetIndex {
    /// Creates an empty index without allocating.
    pub(crate) const fn new() -> Self {
        Self { entries: Vec::new(), bytes_since_entry: 0 }
    }

    /// Accounts for a batch, and indexes it if more than `interval_bytes` were appended since the last entry.
    /// Returns whether it added an entry, in which case the time index should add one too.
    ///
    /// Panics if batches are not passed in segment order.
    pub(crate) fn append(&mut self, batch: IndexedBatch, interval_bytes: u32) -> bool {
        if let Some(newest) = self.entries.last() {
            assert!(newest.relative_offset < batch.last_relative_offset && newest.position < batch.position);
        }
        let due = self.bytes_since_entry > interval_bytes;
        if due {
            reserve_entry(&mut self.entries);
            self.entries
                .push(IndexEntry { relative_offset: batch.last_relative_offset, position: batch.position });
            self.bytes_since_entry = 0;
        }
        self.bytes_since_entry = self.bytes_since_entry.saturating_add(batch.len);
        due
    }

    /// Returns the position from which to scan for `relative_offset`: that of the last indexed batch that
    /// ends at or below it, or the start of the segment.
    pub(crate) fn floor(&self, relative_offset: u32) -> Position {
        let above = self.entries.partition_point(|entry| entry.relative_offset <= relative_offset);
        self.entries[..above].last().map_or(Position::ZERO, |entry| Position(u64::from(entry.position)))
    }

    /// Removes the entries at or above `relative_offset`, after the segment was truncated to `segment_bytes`.
    pub(crate) fn truncate(&mut self, relative_offset: u32, segment_bytes: u64) {
        let kept = self.entries.partition_point(|entry| {
            entry.relative_offset < relative_offset && u64::from(entry.position) < segment_bytes
        });
        self.entries.truncate(kept);
        let newest = self.entries.last().map_or(0, |entry| u64::from(entry.position));
        self.bytes_since_entry = u32::try_from(segment_bytes.saturating_sub(newest)).unwrap_or(u32::MAX);
        if self.entries.is_empty() {
            self.entries = Vec::new();
        }
    }

    /// Drops the entries that are less than `interval_bytes` after the previous one, and frees their memory.
    /// Returns whether any were dropped.
    pub(crate) fn thin(&mut self, interval_bytes: u32) -> bool {
        let (before, newest) = (self.entries.len(), self.newest_position());
        let mut kept = 0;
        self.entries.retain(|entry| {
            let is_kept = entry.position - kept >= interval_bytes;
            kept = if is_kept { entry.position } else { kept };
            is_kept
        });
        self.bytes_since_entry = self.bytes_since_entry.saturating_add(newest - self.newest_position());
        self.shrink();
        self.entries.len() < before
    }

    /// Frees spare capacity. Called when the segment is rolled.
    pub(crate) fn shrink(&mut self) {
        self.entries.shrink_to_fit();
    }

    /// Returns the position of the last entry, or 0 if there is none.
    fn newest_position(&self) -> u32 {
        self.entries.last().map_or(0, |newest| newest.position)
    }

    /// Returns the entries in ascending order.
    pub(crate) fn entries(&self) -> &[IndexEntry] {
        &self.entries
    }

    /// Returns the number of entries.
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns the heap memory used.
    pub(crate) fn heap_bytes(&self) -> usize {
        self.entries.capacity() * size_of::<IndexEntry>()
    }

    /// Appends the index to `out` in `.index` format.
    #[cfg(test)]
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        encode(&self.entries, out);
    }

    /// Decodes an index in `.index` format for a segment with the given `bounds`.
    ///
    /// Fails if the length is not a multiple of [`ENTRY_BYTES`], or an entry is out of order or out of
    /// bounds. The allocation is proportional to the input.
    pub(crate) fn decode(mut bytes: &[u8], bounds: IndexBounds) -> Result<Self, Corrupt> {
        let corrupt = |entry, reason| Corrupt { structure: STRUCTURE, entry, reason };
        if !bytes.len().is_multiple_of(ENTRY_BYTES) {
            return Err(corrupt(bytes.len() / ENTRY_BYTES, "the last entry is truncated"));
        }
        let mut entries: Vec<IndexEntry> = Vec::with_capacity(bytes.len() / ENTRY_BYTES);
        while let Some((relative_offset, rest)) = split_array::<4>(bytes) {
            let Some((position, rest)) = split_array::<4>(rest) else { break };
            bytes = rest;
            let entry = IndexEntry {
                relative_offset: u32::from_be_bytes(relative_offset),
                position: u32::from_be_bytes(position),
            };
            let index = entries.len();
            let outside = u64::from(entry.position) >= bounds.segment_bytes
                || u64::from(entry.relative_offset) >= bounds.offset_span
                || i32::try_from(entry.relative_offset.max(entry.position)).is_err();
            if outside {
                return Err(corrupt(index, "entry is outside the segment"));
            }
            let ascends = entries.last().is_none_or(|newest| {
                newest.relative_offset < entry.relative_offset && newest.position < entry.position
            });
            if !ascends {
                return Err(corrupt(index, "entries are not ascending"));
            }
            entries.push(entry);
        }
        let newest = entries.last().map_or(0, |entry| u64::from(entry.position));
        let bytes_since_entry = u32::try_from(bounds.segment_bytes - newest).unwrap_or(u32::MAX);
        Ok(Self { entries, bytes_since_entry })
    }
}

/// Appends `entries` to `out` in `.index` format.
pub(crate) fn encode(entries: &[IndexEntry], out: &mut Vec<u8>) {
    out.reserve(entries.len() * ENTRY_BYTES);
    for entry in entries {
        out.extend_from_slice(&entry.relative_offset.to_be_bytes());
        out.extend_from_slice(&entry.position.to_be_bytes());
    }
}

/// Ensures capacity for one more entry. It grows by a fraction instead of doubling, because indexes account
/// for much of a busy shard's memory.
pub(crate) fn reserve_entry<T>(entries: &mut Vec<T>) {
    if entries.len() == entries.capacity() {
        entries.reserve_exact((entries.len() / GROWTH_DIVISOR).max(GROWTH_ENTRIES_MIN));
    }
}

#[cfg(test)]
mod tests {
    use fastrand::Rng;

    use super::*;
    use crate::SEEDS;

    const INTERVAL: u32 = 4096;

    /// Returns the batches, index and bounds of a random segment.
    fn random_segment(rng: &mut Rng) -> (Vec<IndexedBatch>, OffsetIndex, IndexBounds) {
        let (mut batches, mut index) = (Vec::new(), OffsetIndex::new());
        let (mut offset, mut position) = (0u32, 0u32);
        for _ in 0..rng.u64(..300) {
            let len = 61 + rng.u32(..3000);
            let last_relative_offset = offset + rng.u32(..50);
            let batch = IndexedBatch { last_relative_offset, position, len };
            index.append(batch, INTERVAL);
            batches.push(batch);
            offset = last_relative_offset + 1 + rng.u32(..3);
            position += len;
        }
        let bounds = IndexBounds { segment_bytes: u64::from(position), offset_span: u64::from(offset) };
        (batches, index, bounds)
    }

    #[test]
    fn empty_index_does_not_allocate() {
        let index = OffsetIndex::new();
        assert_eq!(index.heap_bytes(), 0);
        assert_eq!(index.floor(17), Position::ZERO);
    }

    #[test]
    fn entry_is_added_after_interval_is_exceeded() {
        let mut index = OffsetIndex::new();
        let batch = |last, position| IndexedBatch { last_relative_offset: last, position, len: 4096 };
        assert!(!index.append(batch(0, 0), INTERVAL));
        assert!(!index.append(batch(1, 4096), INTERVAL), "4096 is not more than 4096");
        assert!(index.append(batch(2, 8192), INTERVAL));
        assert_eq!(index.entries(), [IndexEntry { relative_offset: 2, position: 8192 }]);
    }

    #[test]
    fn floor_is_shortly_before_target_batch() {
        for seed in SEEDS {
            let (batches, index, _) = random_segment(&mut Rng::with_seed(seed));
            for batch in &batches {
                let floor = index.floor(batch.last_relative_offset).0;
                assert!(floor <= u64::from(batch.position), "seed {seed}");
                let walked = u64::from(batch.position) - floor;
                assert!(walked <= u64::from(INTERVAL) + 2 * 3061, "seed {seed}: {walked} bytes to walk");
            }
        }
    }

    #[test]
    fn thinned_index_finds_every_batch_and_keeps_new_interval() {
        for seed in SEEDS {
            let (batches, mut index, _) = random_segment(&mut Rng::with_seed(seed));
            let (before, thinned) = (index.len(), 4 * INTERVAL);
            assert_eq!(index.thin(thinned), index.len() < before, "seed {seed}");
            assert!(index.len() <= before / 3 + 1, "seed {seed}: {} of {before}", index.len());
            assert_eq!(index.heap_bytes(), index.len() * size_of::<IndexEntry>());
            for batch in &batches {
                let floor = index.floor(batch.last_relative_offset).0;
                let walked = u64::from(batch.position).checked_sub(floor).unwrap();
                assert!(walked <= u64::from(thinned + INTERVAL) + 2 * 3061, "seed {seed}: {walked} bytes");
            }
            let Some(last) = batches.last() else { continue };
            let (mut offset, mut position) = (last.last_relative_offset + 1, last.position + last.len);
            let newest = index.newest_position();
            while !index.append(IndexedBatch { last_relative_offset: offset, position, len: 100 }, thinned) {
                (offset, position) = (offset + 1, position + 100);
            }
            let max_gap = thinned + INTERVAL + 2 * 3061;
            assert!((thinned..=max_gap).contains(&(position - newest)), "seed {seed}");
        }
    }

    #[test]
    fn index_round_trips() {
        for seed in SEEDS {
            let (_, index, bounds) = random_segment(&mut Rng::with_seed(seed));
            let mut bytes = Vec::new();
            index.encode(&mut bytes);
            assert_eq!(bytes.len(), index.len() * ENTRY_BYTES);
            let decoded = OffsetIndex::decode(&bytes, bounds).expect("encoded index must decode");
            assert_eq!(decoded, index, "seed {seed}");
        }
    }

    #[test]
    fn encoding_matches_kafka() {
        let index = OffsetIndex {
            entries: vec![IndexEntry { relative_offset: 0x0102, position: 0x0304_0506 }],
            bytes_since_entry: 0,
        };
        let mut bytes = Vec::new();
        index.encode(&mut bytes);
        assert_eq!(bytes, [0, 0, 1, 2, 3, 4, 5, 6]);
    }

    #[test]
    fn truncated_index_equals_index_of_remaining_batches() {
        for seed in SEEDS {
            let mut rng = Rng::with_seed(seed);
            let (batches, mut index, _) = random_segment(&mut rng);
            if batches.is_empty() {
                continue;
            }
            let kept = rng.usize(..batches.len());
            let first_removed = batches[kept];
            index.truncate(first_removed.last_relative_offset, u64::from(first_removed.position));
            let mut expected = OffsetIndex::new();
            for batch in &batches[..kept] {
                expected.append(*batch, INTERVAL);
            }
            assert_eq!(index, expected, "seed {seed}");
        }
    }

    #[test]
    fn decode_rejects_unordered_or_out_of_bounds_entries() {
        let bounds = IndexBounds { segment_bytes: 1000, offset_span: 10 };
        let encode = |entries: &[(u32, u32)]| {
            entries
                .iter()
                .flat_map(|(o, p)| [o.to_be_bytes(), p.to_be_bytes()])
                .flatten()
                .collect::<Vec<u8>>()
        };
        let reason = |entries: &[(u32, u32)]| {
            OffsetIndex::decode(&encode(entries), bounds).map_err(|e| (e.entry, e.reason))
        };
        assert!(reason(&[(1, 100), (2, 200)]).is_ok());
        assert_eq!(reason(&[(1, 100), (1, 200)]), Err((1, "entries are not ascending")));
        assert_eq!(reason(&[(1, 100), (2, 100)]), Err((1, "entries are not ascending")));
        assert_eq!(reason(&[(1, 1000)]), Err((0, "entry is outside the segment")));
        assert_eq!(reason(&[(10, 100)]), Err((0, "entry is outside the segment")));
        assert_eq!(reason(&[(u32::MAX, u32::MAX)]), Err((0, "entry is outside the segment")));
        let truncated = OffsetIndex::decode(&encode(&[(1, 100)])[..7], bounds);
        assert_eq!(
            truncated,
            Err(Corrupt { structure: STRUCTURE, entry: 0, reason: "the last entry is truncated" })
        );
    }

    #[test]
    fn random_bytes_never_panic() {
        for seed in SEEDS {
            let mut rng = Rng::with_seed(seed);
            let bytes: Vec<u8> = (0..rng.u64(..200)).map(|_| rng.u8(..)).collect();
            let bounds = IndexBounds { segment_bytes: rng.u64(..), offset_span: rng.u64(..) };
            if let Ok(index) = OffsetIndex::decode(&bytes, bounds) {
                assert_eq!(index.len(), bytes.len() / ENTRY_BYTES);
            }
        }
    }

    #[test]
    fn batch_beyond_31_bits_cannot_be_indexed() {
        let base = SegmentBase(10);
        assert!(IndexedBatch::new(base, Offset(9), Position(0), 61).is_none());
        assert!(IndexedBatch::new(base, Offset(10), Position(1 << 31), 61).is_none());
        assert!(IndexedBatch::new(base, Offset(10 + (1 << 31)), Position(0), 61).is_none());
        let fits = IndexedBatch::new(base, Offset(9 + (1 << 31)), Position((1 << 31) - 1), 61);
        assert_eq!(fits.map(|b| b.position), Some(i32::MAX as u32));
    }

    #[test]
    fn segment_index_bytes_bounds_the_entries() {
        assert_eq!(capacity(10_485_760), 1_310_720);
        assert_eq!(capacity(7), 0);
    }
}
