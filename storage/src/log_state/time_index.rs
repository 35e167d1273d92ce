//! The sparse time index of one segment, which maps the largest timestamp so far to the offset that has it.
//!
//! An entry (T, o) states that no record up to and including offset o is newer than T, and that the batch
//! ending at o has timestamp T. The first record at or after a time T' therefore follows the last entry with
//! a timestamp below T'. Client timestamps can be in any order, but only the running maximum is indexed, so
//! entries are ascending.
//!
//! [`TimeIndex::observe`] updates the running maximum for each batch. If it has grown, [`TimeIndex::append`]
//! turns it into an entry whenever the offset index gets one and when the segment is rolled. The encoding is
//! that of Kafka's `.timeindex` file: 12 big-endian bytes per entry, timestamp then relative offset.

use super::offset_index::{OffsetIndex, reserve_entry};
use crate::corrupt::{Corrupt, split_array};
use crate::types::Timestamp;

/// The encoded size of one entry.
pub(crate) const ENTRY_BYTES: usize = 12;

/// The name of this structure in errors.
const STRUCTURE: &str = "time index";

/// An index entry: a timestamp and the first batch that has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TimeEntry {
    /// The largest timestamp in the segment up to this offset.
    pub(crate) timestamp: Timestamp,
    /// The batch's offset, relative to the segment's base offset.
    pub(crate) relative_offset: u32,
}

/// The in-memory time index of one segment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TimeIndex {
    entries: Vec<TimeEntry>,
    largest: Option<TimeEntry>,
}

/// Returns the number of entries that `segment.index.bytes` allows before the segment is rolled. One slot is
/// reserved for the entry added on roll.
pub(crate) fn capacity(segment_index_bytes: u32) -> usize {
    (segment_index_bytes as usize / ENTRY_BYTES).saturating_sub(1)
}

impl TimeIndex {
    /// Creates an empty index without allocating.
    pub(crate) const fn new() -> Self {
        Self { entries: Vec::new(), largest: None }
    }

    /// Updates the running maximum for a batch. Offsets must not decrease. For equal timestamps the first
    /// offset is kept, and batches without a timestamp are ignored.
    pub(crate) fn observe(&mut self, timestamp: Timestamp, relative_offset: u32) {
        if timestamp > self.largest.map_or(Timestamp::NONE, |largest| largest.timestamp) {
            self.largest = Some(TimeEntry { timestamp, relative_offset });
        }
    }

    /// Adds the running maximum as an entry if it has grown since the last entry, and returns whether it did.
    ///
    /// Called when the offset index gets an entry, and when the segment is rolled.
    pub(crate) fn append(&mut self) -> bool {
        let Some(largest) = self.largest else { return false };
        let newest = self.entries.last();
        if newest.is_some_and(|newest| newest.timestamp >= largest.timestamp) {
            return false;
        }
        assert!(newest.is_none_or(|newest| newest.relative_offset < largest.relative_offset));
        reserve_entry(&mut self.entries);
        self.entries.push(largest);
        true
    }

    /// Returns the segment's largest timestamp and the first batch that has it, or `None` if no batch has a
    /// timestamp.
    pub(crate) fn largest(&self) -> Option<TimeEntry> {
        self.largest
    }

    /// Returns the largest timestamp below an offset that is known from the entries or the running maximum.
    /// Batches after the last offset index entry below that offset may be newer.
    pub(crate) fn largest_below(&self, relative_offset: u32) -> Option<TimeEntry> {
        let below = self.entries.partition_point(|entry| entry.relative_offset < relative_offset);
        let largest = self.largest.filter(|largest| largest.relative_offset < relative_offset);
        largest.or(self.entries[..below].last().copied())
    }

    /// Returns the last entry at or below `timestamp`, from which to scan for the first record at or after
    /// that time. `None` means the start of the segment.
    ///
    /// No record before the entry's offset is newer than the entry. The entry's own offset may be the match
    /// if the timestamps are equal.
    pub(crate) fn floor(&self, timestamp: Timestamp) -> Option<TimeEntry> {
        let above = self.entries.partition_point(|entry| entry.timestamp <= timestamp);
        self.entries[..above].last().copied()
    }

    /// Removes the entries at or above `relative_offset`, after the segment was truncated.
    ///
    /// If the running maximum was in the removed range, it is kept as an upper bound at the last remaining
    /// offset, because a batch after the last entry may be newer than that entry. Callers that need the exact
    /// value must read the batch.
    pub(crate) fn truncate(&mut self, relative_offset: u32) {
        let kept = self.entries.partition_point(|entry| entry.relative_offset < relative_offset);
        self.entries.truncate(kept);
        if let Some(largest) = self.largest.filter(|largest| largest.relative_offset >= relative_offset) {
            let newest = self.entries.last().copied();
            self.largest = relative_offset.checked_sub(1).map(|last| match newest {
                Some(newest) if newest.relative_offset == last => newest,
                _ => TimeEntry { relative_offset: last, ..largest },
            });
        }
        if self.entries.is_empty() {
            self.entries = Vec::new();
        }
    }

    /// Drops the entries that a thinned offset index no longer needs. For each offset index entry, it keeps
    /// the last time entry at or before it. The final entry is always kept.
    pub(crate) fn thin(&mut self, offsets: &OffsetIndex) {
        let mut needed = offsets.entries().iter().map(|entry| entry.relative_offset).peekable();
        let mut kept = 0;
        for index in 0..self.entries.len() {
            let entry = self.entries[index];
            while needed.next_if(|offset| *offset < entry.relative_offset).is_some() {}
            let next = self.entries.get(index + 1);
            if next.is_none_or(|next| needed.peek().is_some_and(|offset| *offset < next.relative_offset)) {
                self.entries[kept] = entry;
                kept += 1;
            }
        }
        self.entries.truncate(kept);
        self.shrink();
    }

    /// Drops all entries. The running maximum is kept, and becomes an entry when the segment is rolled.
    pub(crate) fn clear_entries(&mut self) {
        self.entries = Vec::new();
    }

    /// Frees spare capacity. Called when the segment is rolled.
    pub(crate) fn shrink(&mut self) {
        self.entries.shrink_to_fit();
    }

    /// Returns the entries in ascending order.
    pub(crate) fn entries(&self) -> &[TimeEntry] {
        &self.entries
    }

    /// Returns the number of entries.
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns the heap memory used.
    pub(crate) fn heap_bytes(&self) -> usize {
        self.entries.capacity() * size_of::<TimeEntry>()
    }

    /// Appends the index to `out` in `.timeindex` format.
    #[cfg(test)]
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        encode(&self.entries, out);
    }

    /// Decodes an index in `.timeindex` format for a segment that spans `offset_span` offsets.
    ///
    /// Fails if the length is not a multiple of [`ENTRY_BYTES`], or an entry is out of order, out of bounds
    /// or has no timestamp. The running maximum is set to the last entry, which is exact for a rolled
    /// segment. For an active one, see [`TimeIndex::truncate`].
    pub(crate) fn decode(mut bytes: &[u8], offset_span: u64) -> Result<Self, Corrupt> {
        let corrupt = |entry, reason| Corrupt { structure: STRUCTURE, entry, reason };
        if !bytes.len().is_multiple_of(ENTRY_BYTES) {
            return Err(corrupt(bytes.len() / ENTRY_BYTES, "the last entry is truncated"));
        }
        let mut entries: Vec<TimeEntry> = Vec::with_capacity(bytes.len() / ENTRY_BYTES);
        while let Some((timestamp, rest)) = split_array::<8>(bytes) {
            let Some((relative_offset, rest)) = split_array::<4>(rest) else { break };
            bytes = rest;
            let entry = TimeEntry {
                timestamp: Timestamp(i64::from_be_bytes(timestamp)),
                relative_offset: u32::from_be_bytes(relative_offset),
            };
            let index = entries.len();
            if u64::from(entry.relative_offset) >= offset_span
                || i32::try_from(entry.relative_offset).is_err()
            {
                return Err(corrupt(index, "entry is outside the segment"));
            }
            if entry.timestamp <= Timestamp::NONE {
                return Err(corrupt(index, "entry has no timestamp"));
            }
            let ascends = entries.last().is_none_or(|newest| {
                newest.timestamp < entry.timestamp && newest.relative_offset < entry.relative_offset
            });
            if !ascends {
                return Err(corrupt(index, "entries are not ascending"));
            }
            entries.push(entry);
        }
        let largest = entries.last().copied();
        Ok(Self { entries, largest })
    }
}

/// Appends `entries` to `out` in `.timeindex` format.
pub(crate) fn encode(entries: &[TimeEntry], out: &mut Vec<u8>) {
    out.reserve(entries.len() * ENTRY_BYTES);
    for entry in entries {
        out.extend_from_slice(&entry.timestamp.0.to_be_bytes());
        out.extend_from_slice(&entry.relative_offset.to_be_bytes());
    }
}

#[cfg(test)]
mod tests {
    use fastrand::Rng;

    use super::*;
    use crate::SEEDS;
    use crate::log_state::offset_index::IndexedBatch;

    /// Returns batches with random timestamps, and an index with an entry for about every fourth.
    fn random_segment(rng: &mut Rng) -> (Vec<TimeEntry>, TimeIndex) {
        let (mut batches, mut index) = (Vec::new(), TimeIndex::new());
        let mut relative_offset = 0;
        for _ in 0..rng.u64(..200) {
            let timestamp = Timestamp(rng.i64(0..500) - 1);
            index.observe(timestamp, relative_offset);
            batches.push(TimeEntry { timestamp, relative_offset });
            if rng.u32(..4) == 0 {
                index.append();
            }
            relative_offset += 1 + rng.u32(..20);
        }
        index.append();
        (batches, index)
    }

    #[test]
    fn empty_index_does_not_allocate() {
        let mut index = TimeIndex::new();
        assert_eq!(index.heap_bytes(), 0);
        assert!(!index.append());
        assert_eq!(index.largest(), None);
        assert_eq!(index.floor(Timestamp(5)), None);
    }

    #[test]
    fn entry_is_added_only_when_maximum_grows() {
        let mut index = TimeIndex::new();
        index.observe(Timestamp(50), 3);
        assert!(index.append());
        assert!(!index.append(), "nothing new");
        index.observe(Timestamp(40), 5);
        index.observe(Timestamp(50), 7);
        assert!(!index.append(), "not larger");
        index.observe(Timestamp(51), 9);
        assert!(index.append());
        let entries: Vec<_> = index.entries().iter().map(|e| (e.timestamp.0, e.relative_offset)).collect();
        assert_eq!(entries, [(50, 3), (51, 9)]);
    }

    #[test]
    fn batch_without_timestamp_is_ignored() {
        let mut index = TimeIndex::new();
        index.observe(Timestamp::NONE, 0);
        assert_eq!(index.largest(), None);
        index.observe(Timestamp(0), 1);
        assert_eq!(index.largest(), Some(TimeEntry { timestamp: Timestamp(0), relative_offset: 1 }));
    }

    #[test]
    fn floor_never_skips_a_matching_batch() {
        for seed in SEEDS {
            let (batches, index) = random_segment(&mut Rng::with_seed(seed));
            for target in (0..501).map(Timestamp) {
                let start = index.floor(target).map_or(0, |entry| entry.relative_offset);
                let first = batches.iter().find(|batch| batch.timestamp >= target);
                assert!(
                    first.is_none_or(|first| first.relative_offset >= start),
                    "seed {seed} time {target}"
                );
            }
            let largest = batches.iter().map(|b| b.timestamp).max().filter(|t| *t > Timestamp::NONE);
            assert_eq!(index.largest().map(|e| e.timestamp), largest, "seed {seed}");
        }
    }

    #[test]
    fn thinned_index_keeps_maximum_for_each_offset_entry() {
        const BATCH_BYTES: u32 = 100;
        for seed in SEEDS {
            let mut rng = Rng::with_seed(seed);
            let (mut offsets, mut times) = (OffsetIndex::new(), TimeIndex::new());
            let mut timestamps = Vec::new();
            for number in 0..300 {
                let timestamp = Timestamp(number + rng.i64(0..60));
                let batch = IndexedBatch {
                    last_relative_offset: number as u32,
                    position: number as u32 * BATCH_BYTES,
                    len: BATCH_BYTES,
                };
                times.observe(timestamp, batch.last_relative_offset);
                if offsets.append(batch, 2 * BATCH_BYTES) {
                    times.append();
                }
                timestamps.push(timestamp);
            }
            times.append();
            let (before, last) = (times.len(), times.entries().last().copied());
            offsets.thin(10 * BATCH_BYTES);
            times.thin(&offsets);
            assert!(times.len() < before && times.entries().last().copied() == last, "seed {seed}");
            for entry in offsets.entries() {
                let end = entry.relative_offset + 1;
                let largest = timestamps[..end as usize].iter().max().copied();
                let known = times.entries().iter().rfind(|time| time.relative_offset < end);
                assert_eq!(known.map(|known| known.timestamp), largest, "seed {seed}: below {end}");
            }
        }
    }

    #[test]
    fn index_round_trips() {
        for seed in SEEDS {
            let (batches, index) = random_segment(&mut Rng::with_seed(seed));
            let mut bytes = Vec::new();
            index.encode(&mut bytes);
            let span = batches.last().map_or(0, |b| u64::from(b.relative_offset) + 1);
            assert_eq!(TimeIndex::decode(&bytes, span), Ok(index), "seed {seed}");
        }
    }

    #[test]
    fn encoding_matches_kafka() {
        let mut index = TimeIndex::new();
        index.observe(Timestamp(0x0102), 0x0304);
        index.append();
        let mut bytes = Vec::new();
        index.encode(&mut bytes);
        assert_eq!(bytes, [0, 0, 0, 0, 0, 0, 1, 2, 0, 0, 3, 4]);
    }

    #[test]
    fn truncate_removes_later_entries() {
        for seed in SEEDS {
            let mut rng = Rng::with_seed(seed);
            let (batches, mut index) = random_segment(&mut rng);
            let Some(last) = batches.last() else { continue };
            let truncate_at = rng.u64(..u64::from(last.relative_offset) + 2) as u32;
            let before = index.entries().to_vec();
            index.truncate(truncate_at);
            let kept: Vec<_> =
                before.into_iter().filter(|entry| entry.relative_offset < truncate_at).collect();
            assert_eq!(index.entries(), kept, "seed {seed}");
            assert!(
                index.largest().is_none_or(|largest| largest.relative_offset < truncate_at),
                "seed {seed}"
            );
        }
    }

    #[test]
    fn decode_rejects_unordered_or_out_of_bounds_entries() {
        let encode = |entries: &[(i64, u32)]| {
            let mut bytes = Vec::new();
            for (timestamp, offset) in entries {
                bytes.extend_from_slice(&timestamp.to_be_bytes());
                bytes.extend_from_slice(&offset.to_be_bytes());
            }
            bytes
        };
        let reason =
            |entries: &[(i64, u32)]| TimeIndex::decode(&encode(entries), 10).map_err(|e| (e.entry, e.reason));
        assert!(reason(&[(1, 1), (2, 2)]).is_ok());
        assert_eq!(reason(&[(1, 1), (1, 2)]), Err((1, "entries are not ascending")));
        assert_eq!(reason(&[(1, 1), (2, 1)]), Err((1, "entries are not ascending")));
        assert_eq!(reason(&[(1, 10)]), Err((0, "entry is outside the segment")));
        assert_eq!(reason(&[(-1, 1)]), Err((0, "entry has no timestamp")));
        assert!(TimeIndex::decode(&encode(&[(1, 1)])[..11], 10).is_err());
    }

    #[test]
    fn random_bytes_never_panic() {
        for seed in SEEDS {
            let mut rng = Rng::with_seed(seed);
            let bytes: Vec<u8> = (0..rng.u64(..200)).map(|_| rng.u8(..)).collect();
            if let Ok(index) = TimeIndex::decode(&bytes, rng.u64(..)) {
                assert_eq!(index.len(), bytes.len() / ENTRY_BYTES);
            }
        }
    }

    #[test]
    fn capacity_reserves_a_slot_for_roll() {
        assert_eq!(capacity(10_485_760), 873_812);
        assert_eq!(capacity(0), 0);
    }
}
