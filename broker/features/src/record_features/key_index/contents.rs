//! The in-memory state of a key index, which is also its snapshot, and the choice of the runs to merge. This module
//! does no I/O.

use std::ops::Range;

use rkyv::{Archive, Deserialize, Serialize};

use super::run::{Entry, Run, SPAN_MAX};
use crate::limits;
use crate::record_features::log_cache::ReplayPosition;

/// The number of candidates after which a search of the buffer stops.
const CANDIDATES_MAX: usize = 512;
/// A merge must produce a run that is this many times as large as its largest input. That bounds how often an entry
/// is rewritten.
const MERGE_GROWTH_MIN: u64 = 4;
/// The maximum number of inputs of a merge.
const MERGE_RUNS_MAX: usize = 16;

/// The entries for the records below `position`.
#[derive(Archive, Serialize, Deserialize, Clone, Default)]
pub(super) struct Contents {
    pub(super) position: ReplayPosition,
    /// The runs in offset order. They do not overlap, and the records between them have no keys.
    pub(super) runs: Vec<Run>,
    /// The entries that follow the last run.
    pub(super) buffer: Buffer,
    /// The size of all batches that were indexed since the index was last built from the start.
    pub(super) log_bytes: u64,
}

/// The result of searching a part of the index for a hash.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Candidates {
    /// The search has covered its range from this offset to the end, which is at least one offset.
    pub(super) searched_from: i64,
    /// The offsets of the records that may have the key, in descending order.
    pub(super) offsets: Vec<i64>,
}

/// Entries in offset order.
#[derive(Archive, Serialize, Deserialize, Clone, Default)]
pub(super) struct Buffer {
    /// The offset to which the entries are relative, which is that of the first one.
    first_offset: i64,
    entries: Vec<Entry>,
}

impl Buffer {
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns the offsets from the first entry to the last one, or `None` if the buffer is empty.
    pub(super) fn offsets(&self) -> Option<Range<i64>> {
        self.entries.last().map(|last| self.first_offset..last.offset(self.first_offset) + 1)
    }

    /// Returns whether the keys of the record at `offset` can be added.
    pub(super) fn has_room_for(&self, offset: i64, keys_max: usize) -> bool {
        self.entries.is_empty() || (self.entries.len() < keys_max && offset - self.first_offset < SPAN_MAX)
    }

    pub(super) fn push(&mut self, hash: u32, offset: i64) {
        if self.entries.is_empty() {
            self.first_offset = offset;
        }
        self.entries.push(Entry::new(hash, offset - self.first_offset));
    }

    /// Returns the entries in the order of a run.
    pub(super) fn sorted(&self) -> Vec<Entry> {
        let mut entries = self.entries.clone();
        entries.sort_unstable();
        entries
    }

    /// Returns the newest candidates in `offsets`, or `None` if that range ends before the buffer.
    pub(super) fn search(&self, hash: u32, offsets: &Range<i64>) -> Option<Candidates> {
        let first = self.offsets().filter(|buffered| buffered.start < offsets.end)?.start;
        let index_of = |offset| self.entries.partition_point(|entry| entry.offset(first) < offset);
        let entries = self.entries[index_of(offsets.start)..index_of(offsets.end)].iter().rev();
        let matching = entries.filter(|entry| entry.hash() == hash).map(|entry| entry.offset(first));
        let found: Vec<i64> = matching.take(CANDIDATES_MAX).collect();
        let searched_from = found.get(CANDIDATES_MAX - 1).copied().unwrap_or(first.max(offsets.start));
        Some(Candidates { searched_from, offsets: found })
    }
}

impl Contents {
    /// Returns the newest run that overlaps `offsets`.
    pub(super) fn last_run_in(&self, offsets: &Range<i64>) -> Option<Run> {
        let earlier = &self.runs[..self.runs.partition_point(|run| run.first_offset < offsets.end)];
        earlier.last().copied().filter(|run| run.end_offset > offsets.start)
    }

    /// Drops the runs whose records are all deleted.
    pub(super) fn drop_runs_below(&mut self, log_start: i64) {
        self.runs.retain(|run| run.end_offset > log_start);
    }

    /// Returns consecutive runs that should be replaced by one.
    pub(super) fn next_merge(&self, log_start: i64) -> Option<&[Run]> {
        let first = self.runs.first()?;
        // Rewriting a run drops its entries for deleted records.
        if log_start - first.first_offset > first.end_offset - log_start {
            return Some(&self.runs[..1]);
        }
        (0..self.runs.len()).find_map(|start| {
            let runs = &self.runs[start..];
            let (mut total, mut largest, mut count) = (0, 0, None);
            for (index, run) in runs.iter().take(MERGE_RUNS_MAX).enumerate() {
                (total, largest) = (total + run.len, largest.max(run.len));
                if total > limits::KEYS_PER_MERGED_RUN_MAX || run.end_offset - runs[0].first_offset > SPAN_MAX
                {
                    break;
                }
                if total >= MERGE_GROWTH_MIN * largest {
                    count = Some(index + 1);
                }
            }
            Some(&runs[..count?])
        })
    }

    /// Replaces the runs `inputs` by `merged`, unless the index was rebuilt meanwhile.
    pub(super) fn replace_runs(&mut self, inputs: &[Run], merged: Run) {
        if let Some(start) = self.runs.windows(inputs.len()).position(|runs| runs == inputs) {
            self.runs.splice(start..start + inputs.len(), (merged.len > 0).then_some(merged));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(offsets: Range<i64>, len: u64) -> Run {
        Run { id: offsets.start as u64, len, first_offset: offsets.start, end_offset: offsets.end }
    }

    #[test]
    fn merging_keeps_the_runs_few_and_rewrites_each_entry_a_few_times() {
        const KEYS: i64 = 100_000_000;
        // The size of a new run varies with the pressure on the shard's memory.
        for sizes in [&[32_768][..], &[32_768, 33_000, 512, 700, 32_768, 9_000]] {
            let (mut contents, mut end, mut written, mut runs_max) = (Contents::default(), 0, 0, 0);
            for &len in sizes.iter().cycle() {
                contents.runs.push(run(end..end + len, len as u64));
                end += len;
                while let Some(inputs) = contents.next_merge(0).map(<[Run]>::to_vec) {
                    let len = inputs.iter().map(|run| run.len).sum();
                    contents.replace_runs(
                        &inputs,
                        run(inputs[0].first_offset..inputs[inputs.len() - 1].end_offset, len),
                    );
                    written += len;
                }
                runs_max = runs_max.max(contents.runs.len());
                if end >= KEYS {
                    break;
                }
            }
            assert!(runs_max <= 40 && written <= 5 * end as u64, "{runs_max} runs, {written} entries");
            assert_eq!(contents.runs.iter().map(|run| run.len).sum::<u64>(), end as u64);
        }
    }

    #[test]
    fn runs_are_not_merged_beyond_the_range_of_a_relative_offset() {
        let spaced = |gap: i64| (0..4).map(|index| run(index * gap..index * gap + 1, 1)).collect();
        assert!(Contents { runs: spaced(1 << 30), ..Contents::default() }.next_merge(0).is_some());
        assert!(Contents { runs: spaced(1 << 31), ..Contents::default() }.next_merge(0).is_none());
    }

    #[test]
    fn buffer_returns_a_frequent_key_in_parts() {
        let mut buffer = Buffer::default();
        (100..1_300).for_each(|offset| buffer.push(offset as u32 % 2, offset));
        let newest = buffer.search(1, &(0..1_299)).unwrap();
        assert_eq!((newest.offsets[0], newest.offsets.len(), newest.searched_from), (1_297, 512, 275));
        let rest = buffer.search(1, &(0..275)).unwrap();
        assert_eq!((rest.offsets[0], rest.offsets.len(), rest.searched_from), (273, 87, 100));
        assert_eq!(buffer.search(1, &(0..100)), None);
        assert!(buffer.has_room_for(1_300, 2_000) && !buffer.has_room_for(100 + SPAN_MAX, 2_000));
    }

    #[test]
    fn snapshot_keeps_its_format() {
        let contents = Contents {
            position: ReplayPosition { offset: 1, witness: Some((2, 3)) },
            runs: vec![Run { id: 4, len: 5, first_offset: 6, end_offset: 7 }],
            buffer: Buffer { first_offset: 8, entries: vec![Entry::new(9, 10)] },
            log_bytes: 11,
        };
        golden::assert_bytes!("key_index", [golden::archive(&contents)]);
    }
}
