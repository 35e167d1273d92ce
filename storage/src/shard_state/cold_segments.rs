//! An LRU cache of file descriptors, indexes and validated ranges for the segments being read.
//!
//! Readers use the page cache, so these descriptors are separate from those of writeback. An unlinked segment
//! stays readable for anyone who already has its file. The indexes of finalized segments are cached within a
//! budget, and large ones are thinned.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use reactor::{File, Instant, OpenOptions, YieldBudget};

use super::handle::Log;
use super::read_ahead::ReadAhead;
use super::validation::Validation;
use crate::error::StorageError;
use crate::limits::{
    COLD_INDEX_BYTES_MAX, COLD_INDEX_BYTES_PER_SEGMENT, COLD_SEGMENTS_MAX, FD_WARNING_INTERVAL,
    LOGS_PER_STEP, SHARD_INTERVAL_BYTES_MIN,
};
use crate::log_state::offset_index::OffsetIndex;
use crate::log_state::time_index::TimeIndex;
use crate::types::{LogId, SegmentId};

type Key = (LogId, SegmentId);

/// The offset and time indexes of a finalized segment.
pub(crate) struct ColdIndexes {
    pub(crate) offsets: OffsetIndex,
    pub(crate) times: TimeIndex,
}

/// How a segment file is opened for reading.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReadMode {
    /// Buffered, with readahead, for data that the kernel sends to a socket.
    Sequential,
    /// Buffered, without readahead, for scanning headers. Readahead would load megabytes and delay commits.
    HeaderScan,
    /// Direct I/O.
    Direct,
}

#[derive(Default)]
struct Entry {
    /// The open files, indexed by [`ReadMode`].
    files: [Option<File>; 3],
    indexes: Option<Rc<ColdIndexes>>,
    /// Whether the indexes have been rebuilt from the segment since startup.
    rebuilt: bool,
    validation: Validation,
    last_used: u64,
}

#[derive(Default)]
struct State {
    entries: BTreeMap<Key, Entry>,
    index_bytes: usize,
    clock: u64,
    /// The value of `clock` at the last check for idle files.
    last_idle_check: u64,
}

/// A shard's cache of per-segment read state.
pub(crate) struct ColdSegments {
    state: RefCell<State>,
    pub(crate) read_ahead: ReadAhead,
    /// When a shortage of file descriptors was last logged.
    last_warning: Cell<Option<Instant>>,
}

/// Returns the path of a segment's `log`, `index` or `timeindex` file.
pub(crate) fn segment_path(dir: &Path, segment_id: SegmentId, extension: &str) -> PathBuf {
    dir.join(format!("{}.{extension}", segment_id.file_stem()))
}

impl ColdSegments {
    pub(crate) fn new() -> Self {
        Self { state: RefCell::default(), read_ahead: ReadAhead::new(), last_warning: Cell::new(None) }
    }

    /// Returns a segment's file opened in the given mode, from the cache if possible.
    pub(crate) async fn file(
        &self,
        log: &Log,
        segment_id: SegmentId,
        mode: ReadMode,
    ) -> Result<File, StorageError> {
        let key = (log.cell.id, segment_id);
        let opened = self.state.borrow_mut().touch(key).and_then(|entry| entry.files[mode as usize].clone());
        if let Some(file) = opened {
            return Ok(file);
        }
        let path = segment_path(&log.store.log_dir(key.0, &log.name()), segment_id, "log");
        let options = OpenOptions::new().read(true).direct(mode == ReadMode::Direct);
        let file = File::open(&path, &options).await.map_err(StorageError::io("open", &path))?;
        if file.uses_reserved_descriptor() {
            self.state.borrow_mut().close_files();
            // A reader may hold a descriptor for a long time, so leave the last ones for commits and
            // checkpoints.
            if file.uses_write_reserved_descriptor() {
                self.log_shortage(&path);
                return Err(StorageError::out_of_descriptors(path));
            }
        }
        if mode == ReadMode::HeaderScan {
            file.disable_read_ahead();
        }
        self.state.borrow_mut().entry(key).files[mode as usize] = Some(file.clone());
        Ok(file)
    }

    fn log_shortage(&self, path: &Path) {
        if self.last_warning.get().is_none_or(|logged| logged.elapsed() >= FD_WARNING_INTERVAL) {
            self.last_warning.set(Some(reactor::now()));
            tracing::warn!(file = %path.display(), "too few file descriptors to read old segments");
        }
    }

    /// Closes the files that have not been used since the previous call.
    pub(crate) async fn close_idle(&self) {
        let (since, keys) = {
            let state = &mut *self.state.borrow_mut();
            let keys: Vec<Key> = state.entries.keys().copied().collect();
            (std::mem::replace(&mut state.last_idle_check, state.clock), keys)
        };
        // Closing each file takes two system calls.
        let mut yield_budget = YieldBudget::every(LOGS_PER_STEP);
        for key in keys {
            if let Some(idle) =
                self.state.borrow_mut().entries.get_mut(&key).filter(|entry| entry.last_used <= since)
            {
                idle.files = Default::default();
            }
            yield_budget.step().await;
        }
    }

    /// Returns whether a segment's indexes are cached.
    pub(crate) fn has_indexes(&self, log: &Log, segment_id: SegmentId) -> bool {
        self.state
            .borrow()
            .entries
            .get(&(log.cell.id, segment_id))
            .is_some_and(|entry| entry.indexes.is_some())
    }

    /// Returns a segment's indexes if they are cached.
    pub(crate) fn cached_indexes(&self, key: Key) -> Option<Rc<ColdIndexes>> {
        self.state.borrow_mut().touch(key).and_then(|entry| entry.indexes.clone())
    }

    /// Marks a segment's indexes as rebuilt. Returns whether they were already marked.
    pub(crate) fn mark_rebuilt(&self, key: Key) -> bool {
        std::mem::replace(&mut self.state.borrow_mut().entry(key).rebuilt, true)
    }

    pub(crate) fn cache_indexes(&self, key: Key, indexes: ColdIndexes) -> Rc<ColdIndexes> {
        let indexes = Rc::new(indexes.thin_to(COLD_INDEX_BYTES_PER_SEGMENT));
        let mut state = self.state.borrow_mut();
        state.index_bytes += indexes.heap_bytes();
        let entry = state.entry(key);
        let replaced = entry.indexes.replace(Rc::clone(&indexes));
        state.index_bytes -= replaced.map_or(0, |replaced| replaced.heap_bytes());
        state.evict_indexes(key);
        indexes
    }

    /// Returns the memory used by cached indexes.
    pub(crate) fn index_bytes(&self) -> usize {
        self.state.borrow().index_bytes
    }

    /// Calls `f` with what is known about the validation of a segment. Returns `None` if nothing is.
    pub(crate) fn with_validation<T>(&self, key: Key, f: impl FnOnce(&mut Validation) -> T) -> Option<T> {
        self.state.borrow_mut().entries.get_mut(&key).map(|entry| f(&mut entry.validation))
    }

    /// Like [`Self::with_validation`], but adds the segment to the cache if necessary.
    pub(crate) fn update_validation(&self, key: Key, f: impl FnOnce(&mut Validation)) {
        f(&mut self.state.borrow_mut().entry(key).validation);
    }

    /// Evicts a segment whose file is about to be unlinked or has changed.
    pub(crate) fn evict(&self, log: LogId, segment_id: SegmentId) {
        self.state.borrow_mut().remove((log, segment_id));
        self.read_ahead.evict(log);
    }

    /// Evicts all segments of a log.
    pub(crate) fn evict_log(&self, log: LogId) {
        self.read_ahead.evict(log);
        let mut state = self.state.borrow_mut();
        let key_range = (log, SegmentId::default())..=(log, SegmentId::new(i64::MAX, u32::MAX));
        let keys: Vec<Key> = state.entries.range(key_range).map(|(key, _)| *key).collect();
        for key in keys {
            state.remove(key);
        }
    }
}

impl ColdIndexes {
    /// Thins the indexes until they use at most `bytes_max` bytes.
    fn thin_to(mut self, bytes_max: usize) -> Self {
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
        entry.last_used = clock;
        Some(entry)
    }

    fn entry(&mut self, key: Key) -> &mut Entry {
        self.clock += 1;
        if self.entries.len() >= COLD_SEGMENTS_MAX && !self.entries.contains_key(&key) {
            let oldest = self.entries.iter().min_by_key(|(_, entry)| entry.last_used).map(|(key, _)| *key);
            if let Some(oldest) = oldest {
                self.remove(oldest);
            }
        }
        let used = self.clock;
        self.entries.entry(key).or_insert(Entry { last_used: used, ..Entry::default() })
    }

    fn remove(&mut self, key: Key) {
        if let Some(entry) = self.entries.remove(&key) {
            self.index_bytes -= entry.indexes.map_or(0, |indexes| indexes.heap_bytes());
        }
        assert!(
            self.index_bytes == 0 || !self.entries.is_empty(),
            "an empty cache must have no index bytes charged"
        );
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
            let Some((_, oldest)) = with_indexes.min_by_key(|(_, entry)| entry.last_used) else { return };
            let evicted = oldest.indexes.take();
            self.index_bytes -= evicted.map_or(0, |indexes| indexes.heap_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log_state::offset_index::IndexedBatch;
    use crate::types::Timestamp;

    #[test]
    fn large_indexes_are_thinned_to_fit() {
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
        let thinned = indexes.thin_to(COLD_INDEX_BYTES_PER_SEGMENT);
        assert!(
            (COLD_INDEX_BYTES_PER_SEGMENT / 4..=COLD_INDEX_BYTES_PER_SEGMENT).contains(&thinned.heap_bytes())
        );
        let gaps = thinned.offsets.entries().windows(2).map(|pair| pair[1].position - pair[0].position);
        assert!(gaps.max().is_some_and(|max_gap| max_gap < 2 * (64 << 10)));
    }
}
