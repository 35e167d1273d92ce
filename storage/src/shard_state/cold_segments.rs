//! Descriptors and indexes of segments that somebody reads, the most recently used ones.
//!
//! Readers use the page cache, so these descriptors are separate from those of writeback. A segment that is unlinked
//! stays readable for who got its file before. The indexes of a finished segment are kept within a
//! budget, of large ones not every entry.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use reactor::{File, Instant, OpenOptions, Pace};

use super::handle::Log;
use crate::error::StorageError;
use crate::limits::{
    CHECKED_RANGES_MAX, COLD_INDEX_BYTES_EACH, COLD_INDEX_BYTES_MAX, COLD_SEGMENTS_MAX, LOGS_STEP,
    SHARD_INTERVAL_BYTES_MIN, SHORTAGE_LOGGED_EVERY,
};
use crate::log_state::offset_index::OffsetIndex;
use crate::log_state::time_index::TimeIndex;
use crate::types::{LogId, SegmentId};

type Key = (LogId, SegmentId);

/// Both indexes of a finished segment.
pub(crate) struct ColdIndexes {
    pub(crate) offsets: OffsetIndex,
    pub(crate) times: TimeIndex,
}

/// How a segment's file is read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Way {
    /// Through the page cache, sent by the kernel, which reads ahead.
    Send,
    /// Through the page cache, a header here and there: the kernel would read megabytes ahead for it, and commits wait
    /// behind them.
    Walk,
    /// Past the page cache.
    Direct,
}

#[derive(Default)]
struct Entry {
    /// By [`Way`].
    files: [Option<File>; 3],
    indexes: Option<Rc<ColdIndexes>>,
    /// The indexes were made from the batches in this life.
    rebuilt: bool,
    /// Whole batches that were found undamaged, ascending and apart.
    checked: Vec<Checked>,
    used: u64,
}

/// A range of a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Checked {
    pub(crate) from: u64,
    pub(crate) to: u64,
    /// The offset at which the batch that begins there must begin.
    pub(crate) next_offset: i64,
}

#[derive(Default)]
struct State {
    entries: BTreeMap<Key, Entry>,
    index_bytes: usize,
    clock: u64,
    /// The clock when idle files were looked for.
    looked: u64,
}

/// See the module.
pub(crate) struct ColdSegments {
    state: RefCell<State>,
    /// When it was said that descriptors are short.
    logged: Cell<Option<Instant>>,
}

/// Path of one of a segment's files: `log`, `index`, `timeindex`.
pub(crate) fn segment_path(dir: &Path, segment_id: SegmentId, extension: &str) -> PathBuf {
    dir.join(format!("{}.{extension}", segment_id.file_stem()))
}

impl ColdSegments {
    pub(crate) fn new() -> Self {
        Self { state: RefCell::default(), logged: Cell::new(None) }
    }

    /// The file of a segment, opened in one of the ways.
    pub(crate) async fn file(
        &self,
        log: &Log,
        segment_id: SegmentId,
        way: Way,
    ) -> Result<File, StorageError> {
        let key = (log.cell.id, segment_id);
        let opened = self.state.borrow_mut().touch(key).and_then(|entry| entry.files[way as usize].clone());
        if let Some(file) = opened {
            return Ok(file);
        }
        let path = segment_path(&log.store.log_dir(key.0, &log.name()), segment_id, "log");
        let options = OpenOptions::new().read(true).direct(way == Way::Direct);
        let file = File::open(&path, &options).await.map_err(StorageError::io("open", &path))?;
        if file.takes_of_the_last() {
            self.state.borrow_mut().close_files();
            // Whoever reads a file has its descriptor for as long as that takes; commits and checkpoints need the last.
            if file.takes_of_writes() {
                self.log_shortage(&path);
                return Err(StorageError::last_descriptors(path));
            }
        }
        if way == Way::Walk {
            file.no_read_ahead();
        }
        self.state.borrow_mut().entry(key).files[way as usize] = Some(file.clone());
        Ok(file)
    }

    fn log_shortage(&self, path: &Path) {
        if self.logged.get().is_none_or(|logged| logged.elapsed() >= SHORTAGE_LOGGED_EVERY) {
            self.logged.set(Some(reactor::now()));
            tracing::warn!(file = %path.display(), "old records wait for descriptors");
        }
    }

    /// Closes the files that nobody has asked for since the call before.
    pub(crate) async fn close_idle(&self) {
        let (since, keys) = {
            let state = &mut *self.state.borrow_mut();
            let keys: Vec<Key> = state.entries.keys().copied().collect();
            (std::mem::replace(&mut state.looked, state.clock), keys)
        };
        // Each takes two calls of the system.
        let mut pace = Pace::every(LOGS_STEP);
        for key in keys {
            if let Some(idle) =
                self.state.borrow_mut().entries.get_mut(&key).filter(|entry| entry.used <= since)
            {
                idle.files = Default::default();
            }
            pace.step().await;
        }
    }

    /// Whether its indexes are at hand.
    pub(crate) fn has_indexes(&self, log: &Log, segment_id: SegmentId) -> bool {
        self.state
            .borrow()
            .entries
            .get(&(log.cell.id, segment_id))
            .is_some_and(|entry| entry.indexes.is_some())
    }

    /// The indexes of a segment, if they are at hand.
    pub(crate) fn kept_indexes(&self, key: Key) -> Option<Rc<ColdIndexes>> {
        self.state.borrow_mut().touch(key).and_then(|entry| entry.indexes.clone())
    }

    /// Its indexes are made from its batches now; says whether they were before in this life.
    pub(crate) fn note_rebuilt(&self, key: Key) -> bool {
        std::mem::replace(&mut self.state.borrow_mut().entry(key).rebuilt, true)
    }

    pub(crate) fn keep_indexes(&self, key: Key, indexes: ColdIndexes) -> Rc<ColdIndexes> {
        let indexes = Rc::new(indexes.within(COLD_INDEX_BYTES_EACH));
        let mut state = self.state.borrow_mut();
        state.index_bytes += indexes.heap_bytes();
        let entry = state.entry(key);
        let replaced = entry.indexes.replace(Rc::clone(&indexes));
        state.index_bytes -= replaced.map_or(0, |replaced| replaced.heap_bytes());
        state.evict_indexes(key);
        indexes
    }

    /// Bytes of all indexes that are kept.
    pub(crate) fn index_bytes(&self) -> usize {
        self.state.borrow().index_bytes
    }

    /// The range around `position` that was found undamaged, if there is something behind it there.
    pub(crate) fn checked_from(&self, log: LogId, segment_id: SegmentId, position: u64) -> Option<Checked> {
        let state = self.state.borrow();
        let checked = &state.entries.get(&(log, segment_id))?.checked;
        let after = checked.partition_point(|range| range.from <= position);
        checked[..after].last().filter(|range| range.to > position).copied()
    }

    /// Notes that whole batches were found undamaged.
    pub(crate) fn note_checked(&self, log: LogId, segment_id: SegmentId, checked: Checked) {
        note(&mut self.state.borrow_mut().entry((log, segment_id)).checked, checked);
    }

    /// A segment's file is going to be unlinked, or its content replaced.
    pub(crate) fn forget(&self, log: LogId, segment_id: SegmentId) {
        self.state.borrow_mut().remove((log, segment_id));
    }

    /// A log is gone.
    pub(crate) fn forget_log(&self, log: LogId) {
        let mut state = self.state.borrow_mut();
        let of_log = (log, SegmentId::default())..=(log, SegmentId::new(i64::MAX, u32::MAX));
        let keys: Vec<Key> = state.entries.range(of_log).map(|(key, _)| *key).collect();
        for key in keys {
            state.remove(key);
        }
    }
}

impl ColdIndexes {
    /// Leaves out entries until the others take no more than so many bytes.
    fn within(mut self, bytes_max: usize) -> Self {
        let mut interval_bytes = SHARD_INTERVAL_BYTES_MIN;
        while self.heap_bytes() > bytes_max {
            self.offsets.thin(interval_bytes);
            self.times.thin(&self.offsets);
            interval_bytes = interval_bytes.saturating_mul(2);
        }
        self
    }

    fn heap_bytes(&self) -> usize {
        self.offsets.heap_bytes() + self.times.heap_bytes()
    }
}

impl State {
    fn touch(&mut self, key: Key) -> Option<&mut Entry> {
        self.clock += 1;
        let clock = self.clock;
        let entry = self.entries.get_mut(&key)?;
        entry.used = clock;
        Some(entry)
    }

    fn entry(&mut self, key: Key) -> &mut Entry {
        self.clock += 1;
        if self.entries.len() >= COLD_SEGMENTS_MAX && !self.entries.contains_key(&key) {
            let oldest = self.entries.iter().min_by_key(|(_, entry)| entry.used).map(|(key, _)| *key);
            if let Some(oldest) = oldest {
                self.remove(oldest);
            }
        }
        let used = self.clock;
        self.entries.entry(key).or_insert(Entry { used, ..Entry::default() })
    }

    fn remove(&mut self, key: Key) {
        if let Some(entry) = self.entries.remove(&key) {
            self.index_bytes -= entry.indexes.map_or(0, |indexes| indexes.heap_bytes());
        }
        assert!(self.index_bytes == 0 || !self.entries.is_empty(), "charges return to zero");
    }

    fn close_files(&mut self) {
        for entry in self.entries.values_mut() {
            entry.files = Default::default();
        }
    }

    fn evict_indexes(&mut self, newest: Key) {
        while self.index_bytes > COLD_INDEX_BYTES_MAX {
            let with_indexes =
                self.entries.iter_mut().filter(|(key, entry)| **key != newest && entry.indexes.is_some());
            let Some((_, oldest)) = with_indexes.min_by_key(|(_, entry)| entry.used) else { return };
            let gone = oldest.indexes.take();
            self.index_bytes -= gone.map_or(0, |indexes| indexes.heap_bytes());
        }
    }
}

/// Adds a range to ascending ranges that lie apart. There are few, for readers read on; the shortest is forgotten when
/// there are many.
fn note(ranges: &mut Vec<Checked>, new: Checked) {
    let first = ranges.partition_point(|range| range.to < new.from);
    let after = ranges.partition_point(|range| range.from <= new.to);
    let joined = ranges[first..after].iter().fold(new, |joined, range| {
        let last = if range.to > joined.to { *range } else { joined };
        Checked { from: joined.from.min(range.from), ..last }
    });
    ranges.splice(first..after, [joined]);
    if ranges.len() > CHECKED_RANGES_MAX {
        let shortest = ranges.iter().enumerate().min_by_key(|(_, range)| range.to - range.from);
        if let Some((index, _)) = shortest {
            ranges.remove(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log_state::offset_index::IndexedBatch;
    use crate::types::Timestamp;

    /// Offsets are as positions here.
    fn range(from: u64, to: u64) -> Checked {
        Checked { from, to, next_offset: to as i64 }
    }

    #[test]
    fn ranges_that_touch_are_one() {
        let mut ranges = Vec::new();
        for (from, to) in [(10, 20), (40, 50), (20, 30), (60, 70), (25, 45)] {
            note(&mut ranges, range(from, to));
        }
        assert_eq!(ranges, [range(10, 50), range(60, 70)]);
        note(&mut ranges, range(0, 100));
        assert_eq!(ranges, [range(0, 100)]);
    }

    #[test]
    fn of_a_large_segments_indexes_some_entries_are_kept() {
        const BATCH: u32 = 5_000;
        let mut indexes = ColdIndexes { offsets: OffsetIndex::new(), times: TimeIndex::new() };
        for number in 0..(1 << 30) / BATCH {
            let batch = IndexedBatch { last_relative_offset: number, position: number * BATCH, len: BATCH };
            indexes.times.observe(Timestamp(number.into()), number);
            if indexes.offsets.append(batch, 4096) {
                indexes.times.append();
            }
        }
        assert!(indexes.heap_bytes() > 4 << 20);
        let kept = indexes.within(COLD_INDEX_BYTES_EACH);
        assert!((COLD_INDEX_BYTES_EACH / 4..=COLD_INDEX_BYTES_EACH).contains(&kept.heap_bytes()));
        let gaps = kept.offsets.entries().windows(2).map(|pair| pair[1].position - pair[0].position);
        assert!(gaps.max().is_some_and(|most| most < 2 * (64 << 10)));
    }

    #[test]
    fn there_are_never_many_ranges() {
        let mut ranges = Vec::new();
        for number in 0..1000 {
            note(&mut ranges, range(number * 10, number * 10 + 1 + number % 7));
        }
        assert_eq!(ranges.len(), CHECKED_RANGES_MAX);
    }
}
