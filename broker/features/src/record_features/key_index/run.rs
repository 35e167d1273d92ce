//! Writes, searches and merges the files of a key index.
//!
//! A run has the entries for a range of offsets in ascending order, as little-endian 8-byte integers. It consists of
//! pages of 4 KiB, each with [`PAGE_ENTRIES`] entries and then their CRC-32C in another such integer. The last page
//! may be shorter. Hashes are uniformly distributed, so a search computes the page that it needs, and nothing of a
//! run is kept in memory.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::io;
use std::ops::Range;
use std::path::Path;

use bytes::{Buf, BufMut, BytesMut};
use reactor::{File, OpenOptions};
use rkyv::{Archive, Deserialize, Serialize};

use super::FILES;
use super::contents::Candidates;
use crate::record_features::log_cache::page_crc;

/// The maximum number of offsets that a run or a buffer covers.
pub(super) const SPAN_MAX: i64 = u32::MAX as i64;

const ENTRY_BYTES: usize = 8;
const PAGE_BYTES: usize = 4_096;
/// The number of entries in a full page.
const PAGE_ENTRIES: usize = PAGE_BYTES / ENTRY_BYTES - 1;
/// The number of pages that a merge reads from an input at once.
const READ_PAGES: usize = 16;
/// The size of one write.
const WRITE_BYTES: usize = 256 << 10;
/// The size after which a file is synced while it is written. A single large sync would delay the commit log.
const SYNC_BYTES: u64 = 8 << 20;
/// The number of pages that a search chooses by interpolation. It then bisects, because a frequent key skews the
/// distribution.
const INTERPOLATIONS_MAX: usize = 4;

/// The hash of a key in the upper half, and the relative offset of its record in the lower half.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Entry(u64);

impl Entry {
    #[inline]
    pub(super) fn new(hash: u32, relative_offset: i64) -> Self {
        assert!((0..=SPAN_MAX).contains(&relative_offset));
        Self(u64::from(hash) << 32 | relative_offset as u64)
    }

    #[inline]
    pub(super) fn hash(self) -> u32 {
        (self.0 >> 32) as u32
    }

    #[inline]
    pub(super) fn offset(self, first_offset: i64) -> i64 {
        first_offset + i64::from(self.0 as u32)
    }
}

/// The description of a run.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Run {
    pub(super) id: u64,
    /// The number of entries.
    pub(super) len: u64,
    /// The start of the run's range of offsets. The entries are relative to it.
    pub(super) first_offset: i64,
    pub(super) end_offset: i64,
}

/// The reason why a merge has failed.
pub(super) enum MergeError {
    Read(io::Error),
    /// The output could not be written, or is no longer needed.
    Abandoned,
}

impl Run {
    /// Writes a run with the sorted `entries` for `offsets`. The file is not synced.
    pub(super) async fn write(
        dir: &Path,
        id: u64,
        offsets: Range<i64>,
        entries: &[Entry],
    ) -> io::Result<Self> {
        let mut writer = Writer::create(dir, id, offsets).await?;
        for &entry in entries {
            if writer.push(entry) {
                writer.end_page().await?;
            }
        }
        writer.finish().await
    }

    /// Writes a run with the entries of the consecutive `inputs` from `log_start` on, for as long as `is_needed`
    /// returns `true`. The file is not synced.
    pub(super) async fn merge(
        dir: &Path,
        id: u64,
        inputs: &[Run],
        log_start: i64,
        is_needed: impl Fn() -> bool,
    ) -> Result<Self, MergeError> {
        let offsets = inputs[0].first_offset.max(log_start)..inputs[inputs.len() - 1].end_offset;
        let (mut readers, mut heads) = (Vec::new(), BinaryHeap::new());
        for (input, &run) in inputs.iter().enumerate() {
            let file = run.open(dir).await.map_err(MergeError::Read)?;
            let entries = Vec::new().into_iter();
            let mut reader = Reader { run, file, first_offset: offsets.start, next_page: 0, entries };
            heads.extend(reader.refill().await.map_err(MergeError::Read)?.map(|head| Reverse((head, input))));
            readers.push(reader);
        }
        let mut writer = Writer::create(dir, id, offsets).await.map_err(|_| MergeError::Abandoned)?;
        while let Some(mut lowest) = heads.peek_mut() {
            let Reverse((entry, input)) = *lowest;
            if writer.push(entry) && (!is_needed() || writer.end_page().await.is_err()) {
                return Err(MergeError::Abandoned);
            }
            let next = match readers[input].entries.next() {
                None => readers[input].refill().await.map_err(MergeError::Read)?,
                next => next,
            };
            match next {
                Some(next) => *lowest = Reverse((next, input)),
                None => _ = PeekMut::pop(lowest),
            }
        }
        writer.finish().await.map_err(|_| MergeError::Abandoned)
    }

    pub(super) fn file_bytes(&self) -> u64 {
        (self.len + self.pages() as u64) * ENTRY_BYTES as u64
    }

    /// Checks that the file exists and has the right size.
    pub(super) async fn check(&self, dir: &Path) -> io::Result<()> {
        let bytes = reactor::fs::metadata(&FILES.run_path(dir, self.id)).await?.len;
        if bytes == self.file_bytes() { Ok(()) } else { Err(corrupt_run()) }
    }

    pub(super) async fn sync(&self, dir: &Path) -> io::Result<()> {
        File::open(&FILES.run_path(dir, self.id), &OpenOptions::new().write(true)).await?.sync_data().await
    }

    /// Returns the newest candidates for `hash` in `offsets`, which must overlap the run. They come from one page.
    ///
    /// # Errors
    /// Fails with `NotFound` or `InvalidData` if the file is missing or corrupt, or with any other I/O error.
    pub(super) async fn search(&self, dir: &Path, hash: u32, offsets: &Range<i64>) -> io::Result<Candidates> {
        let (start, end) = (offsets.start.max(self.first_offset), offsets.end.min(self.end_offset));
        let [low, high] = [start, end].map(|offset| Entry::new(hash, offset - self.first_offset));
        let file = self.open(dir).await?;
        file.disable_read_ahead();
        let (page, entries) = self.last_page_below(&file, high).await?.unwrap_or_default();
        let matching = entries.iter().rev().filter(|entry| (low..high).contains(entry));
        let found: Vec<i64> = matching.map(|entry| entry.offset(self.first_offset)).collect();
        let may_continue = page > 0 && entries[0] >= low;
        Ok(Candidates {
            searched_from: if may_continue { found[found.len() - 1] } else { start },
            offsets: found,
        })
    }

    /// Returns the number and the entries of the last page that has an entry below `target`.
    async fn last_page_below(&self, file: &File, target: Entry) -> io::Result<Option<(usize, Vec<Entry>)>> {
        // The pages that remain to be considered, and bounds for their entries.
        let (mut pages, mut low, mut high) = (0..self.pages(), 0, u64::MAX);
        let (mut best, mut reads) = (None, 0);
        while !pages.is_empty() {
            let skipped = if reads < INTERPOLATIONS_MAX {
                (u128::from(target.0 - low) * pages.len() as u128 / (u128::from(high - low) + 1)) as usize
            } else {
                pages.len() / 2
            };
            let page = pages.start + skipped;
            let entries = self.read_pages(file, page..page + 1).await?;
            let (first, last) = (entries[0], entries[entries.len() - 1]);
            reads += 1;
            if first >= target {
                (pages.end, high) = (page, first.0);
            } else if last >= target {
                return Ok(Some((page, entries)));
            } else {
                (pages.start, low, best) = (page + 1, last.0, Some((page, entries)));
            }
        }
        Ok(best)
    }

    fn pages(&self) -> usize {
        (self.len as usize).div_ceil(PAGE_ENTRIES)
    }

    async fn open(&self, dir: &Path) -> io::Result<File> {
        File::open(&FILES.run_path(dir, self.id), &OpenOptions::new().read(true)).await
    }

    async fn read_pages(&self, file: &File, pages: Range<usize>) -> io::Result<Vec<Entry>> {
        let position = pages.start * PAGE_BYTES;
        let length = (pages.end * PAGE_BYTES).min(self.file_bytes() as usize) - position;
        let (read, bytes) = file.read_at(BytesMut::with_capacity(length), length, position as u64).await;
        if read? != length {
            return Err(corrupt_run());
        }
        let mut entries = Vec::with_capacity(length / ENTRY_BYTES);
        for (page, bytes) in pages.zip(bytes.chunks(PAGE_BYTES)) {
            let (bytes, mut crc) = bytes.split_at(bytes.len() - ENTRY_BYTES);
            if crc.get_u64_le() != u64::from(page_crc(self.id, page, bytes)) {
                return Err(corrupt_run());
            }
            entries.extend(bytes.as_chunks().0.iter().map(|entry| Entry(u64::from_le_bytes(*entry))));
        }
        Ok(entries)
    }
}

fn corrupt_run() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "a run of keys is corrupt")
}

/// Reads an input of a merge.
struct Reader {
    run: Run,
    file: File,
    /// The first offset of the output. `entries` are relative to it.
    first_offset: i64,
    next_page: usize,
    entries: std::vec::IntoIter<Entry>,
}

impl Reader {
    /// Reads more entries and returns the first of them, or `None` at the end of the run.
    async fn refill(&mut self) -> io::Result<Option<Entry>> {
        while self.entries.len() == 0 && self.next_page < self.run.pages() {
            let pages = self.next_page..(self.next_page + READ_PAGES).min(self.run.pages());
            self.next_page = pages.end;
            let mut entries = self.run.read_pages(&self.file, pages).await?;
            entries.retain_mut(|entry| {
                let relative_offset = entry.offset(self.run.first_offset) - self.first_offset;
                *entry = Entry::new(entry.hash(), relative_offset.max(0));
                relative_offset >= 0
            });
            self.entries = entries.into_iter();
        }
        Ok(self.entries.next())
    }
}

/// Writes a new run.
struct Writer {
    run: Run,
    file: File,
    /// The entries of the current page.
    page: Vec<[u8; ENTRY_BYTES]>,
    /// The pages that are complete but not written.
    unwritten: BytesMut,
    written_bytes: u64,
}

impl Writer {
    async fn create(dir: &Path, id: u64, offsets: Range<i64>) -> io::Result<Self> {
        let file =
            File::open(&FILES.run_path(dir, id), &OpenOptions::new().write(true).create_new(true)).await?;
        let run = Run { id, len: 0, first_offset: offsets.start, end_offset: offsets.end };
        Ok(Self {
            run,
            file,
            page: Vec::with_capacity(PAGE_ENTRIES),
            unwritten: BytesMut::new(),
            written_bytes: 0,
        })
    }

    /// Adds an entry. Returns `true` if the page is full, and [`Self::end_page`] must be called.
    #[inline]
    fn push(&mut self, entry: Entry) -> bool {
        self.page.push(entry.0.to_le_bytes());
        self.page.len() == PAGE_ENTRIES
    }

    async fn end_page(&mut self) -> io::Result<()> {
        let entries = self.page.as_flattened();
        self.unwritten.put_slice(entries);
        self.unwritten.put_u64_le(page_crc(self.run.id, self.run.pages(), entries).into());
        self.run.len += self.page.len() as u64;
        self.page.clear();
        if self.unwritten.len() >= WRITE_BYTES {
            self.flush().await?;
        }
        reactor::yield_if_needed().await;
        Ok(())
    }

    async fn flush(&mut self) -> io::Result<()> {
        let (bytes, position) = (self.unwritten.split().freeze(), self.written_bytes);
        self.written_bytes += bytes.len() as u64;
        self.file.write_at(bytes, position).await?;
        if self.written_bytes / SYNC_BYTES > position / SYNC_BYTES {
            self.file.sync_data().await?;
        }
        Ok(())
    }

    async fn finish(mut self) -> io::Result<Run> {
        if !self.page.is_empty() {
            self.end_page().await?;
        }
        if !self.unwritten.is_empty() {
            self.flush().await?;
        }
        Ok(self.run)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FREQUENT: u32 = 7 << 28;

    /// Returns the hash for an offset. A third of the records have the same key.
    fn hash_at(offset: i64) -> u32 {
        match offset {
            20_000 => 0,
            20_002 => u32::MAX,
            _ if offset % 3 == 0 => FREQUENT,
            _ => (offset as u32).wrapping_mul(2_654_435_761),
        }
    }

    async fn write(dir: &Path, offsets: Range<i64>) -> Run {
        let entry = |offset| Entry::new(hash_at(offset), offset - offsets.start);
        let mut entries: Vec<Entry> = offsets.clone().map(entry).collect();
        entries.sort_unstable();
        Run::write(dir, offsets.start as u64, offsets, &entries).await.unwrap()
    }

    async fn search_all(dir: &Path, run: &Run, hash: u32, mut offsets: Range<i64>) -> io::Result<Vec<i64>> {
        let mut found = Vec::new();
        while offsets.end > offsets.start.max(run.first_offset) {
            let candidates = run.search(dir, hash, &offsets).await?;
            found.extend(candidates.offsets);
            offsets.end = candidates.searched_from;
        }
        Ok(found)
    }

    #[test]
    fn merged_run_has_the_entries_of_its_inputs_from_the_log_start_on() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_owned();
        let test = move || async move {
            let mut inputs = Vec::new();
            for offsets in [1_000..1_511, 1_511..1_512, 1_512..40_000, 40_000..50_000] {
                inputs.push(write(&path, offsets).await);
            }
            let Ok(run) = Run::merge(&path, 1, &inputs, 1_200, || true).await else { panic!("merge failed") };
            run.check(&path).await.unwrap();
            assert_eq!(run.len, 48_800);
            for offset in (1_000..50_000).step_by(99).chain([1_511, 20_000, 20_002, 49_999]) {
                let found = search_all(&path, &run, hash_at(offset), 0..i64::MAX).await.unwrap();
                assert_eq!(found, Vec::from_iter((offset >= 1_200).then_some(offset)));
            }
            let expected: Vec<i64> = (2_001..45_000).rev().filter(|offset| offset % 3 == 0).collect();
            assert_eq!(search_all(&path, &run, FREQUENT, 2_001..45_000).await.unwrap(), expected);
        };
        reactor::Builder::new("test").run(test).unwrap();
    }

    #[test]
    fn corrupt_page_fails_a_search_and_a_merge() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_owned();
        let test = move || async move {
            let run = write(&path, 0..300).await;
            let mut bytes = std::fs::read(FILES.run_path(&path, run.id)).unwrap();
            bytes[100] ^= 1;
            std::fs::write(FILES.run_path(&path, run.id), bytes).unwrap();
            let error = search_all(&path, &run, FREQUENT, 0..300).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData);
            assert!(matches!(Run::merge(&path, 1, &[run], 0, || true).await, Err(MergeError::Read(_))));
        };
        reactor::Builder::new("test").run(test).unwrap();
    }
}
