//! A priority queue of timers that keeps most of them on disk.
//!
//! New timers collect in a heap in memory, which is written as a sorted *run* when it is large. The queue merges
//! the heap and the runs, and keeps at most one page of each run in memory. A run is an immutable file named
//! `timers-<id>.run` in the log's directory. It consists of pages, each with up to [`PAGE_TIMERS`] pairs of
//! little-endian 8-byte integers (due time, offset) and then their CRC-32C.
//!
//! The files are a cache. If one is missing or corrupt, the caller rebuilds the queue from the log.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::io;
use std::ops::RangeInclusive;
use std::path::Path;

use bytes::{Buf, BufMut, BytesMut};
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::{File, OpenOptions, YieldBudget};
use rkyv::{Archive, Deserialize, Serialize};

use super::snapshot::FILES;
use super::state::Timer;
use crate::record_features::log_cache::page_crc;

/// The number of timers in a full page.
const PAGE_TIMERS: usize = 512;
const TIMER_BYTES: usize = 16;
const CRC_BYTES: usize = 4;
const PAGE_BYTES: usize = PAGE_TIMERS * TIMER_BYTES + CRC_BYTES;

/// The timers of one replica, earliest first.
#[derive(Default)]
pub(super) struct TimerIndex {
    buffer: BinaryHeap<Reverse<Timer>>,
    /// The runs that have timers left, by their next timer and their ID, each with the rest of its current page in
    /// descending order.
    runs: BTreeMap<(Timer, u64), (Run, Vec<Timer>)>,
}

/// The part of a run that is still in the queue.
#[derive(Archive, Serialize, Deserialize, Clone, Copy)]
struct Run {
    id: u64,
    /// The number of timers in the file.
    len: u32,
    /// The index of `head` in the file.
    next: u32,
    head: Timer,
    first_offset: i64,
    last_offset: i64,
}

/// A [`TimerIndex`] in a snapshot.
#[derive(Archive, Serialize, Deserialize)]
pub(super) struct StoredIndex {
    buffer: Vec<Timer>,
    runs: Vec<Run>,
}

impl TimerIndex {
    pub(super) fn push(&mut self, timer: Timer) {
        self.buffer.push(Reverse(timer));
    }

    /// Returns the number of timers that are only in memory.
    pub(super) fn buffered(&self) -> usize {
        self.buffer.len()
    }

    /// Returns the earliest timer.
    pub(super) fn peek(&self) -> Option<Timer> {
        let in_runs = self.runs.first_key_value().map(|((head, _), _)| *head);
        self.buffer.peek().map(|earliest| earliest.0).into_iter().chain(in_runs).min()
    }

    /// Removes the earliest timer. If this fails, the queue is unchanged.
    ///
    /// # Errors
    /// Fails with `NotFound` or `InvalidData` if a run is missing or corrupt, or with any other I/O error.
    pub(super) async fn pop(&mut self, dir: &Path) -> io::Result<()> {
        if self.buffer.peek().map(|earliest| earliest.0) == self.peek() {
            self.buffer.pop();
            if self.buffer.len() < self.buffer.capacity() / 4 {
                self.buffer.shrink_to(self.buffer.len() * 2);
            }
        } else if let Some(mut entry) = self.runs.first_entry() {
            let (run, page) = entry.get_mut();
            if page.is_empty() && run.next + 1 < run.len {
                *page = read_page(dir, run, run.next as usize + 1).await?;
            }
            let (run, mut page) = entry.remove();
            if let Some(head) = page.pop() {
                self.runs.insert((head, run.id), (Run { next: run.next + 1, head, ..run }, page));
            }
        }
        Ok(())
    }

    /// Moves the buffered timers that satisfy `is_pending` to a new run, and drops the others. If this fails, the
    /// pending timers stay in memory.
    pub(super) async fn spill(&mut self, dir: &Path, is_pending: impl Fn(i64) -> bool) -> io::Result<()> {
        let (mut sorted, mut budget) = (Vec::with_capacity(self.buffer.len()), YieldBudget::every(256));
        while let Some(Reverse(timer)) = self.buffer.pop() {
            sorted.extend(is_pending(timer.offset).then_some(timer));
            budget.step().await;
        }
        self.buffer = BinaryHeap::new();
        let Some(&head) = sorted.first() else { return Ok(()) };
        let (first_offset, last_offset) = sorted
            .iter()
            .fold((i64::MAX, 0), |(first, last), timer| (timer.offset.min(first), timer.offset.max(last)));
        let run = Run {
            id: reactor::random_u64(),
            len: sorted.len() as u32,
            next: 0,
            head,
            first_offset,
            last_offset,
        };
        if let Err(error) = write_run(dir, run.id, &sorted).await {
            // The file may not exist. Any remainder is removed after the next snapshot.
            let _ = reactor::fs::remove_file(&FILES.run_path(dir, run.id)).await;
            self.buffer = sorted.into_iter().map(Reverse).collect();
            return Err(error);
        }
        self.runs.insert((head, run.id), (run, Vec::new()));
        Ok(())
    }

    /// Drops the runs for whose range of offsets `has_pending` returns `false`.
    pub(super) fn drop_resolved_runs(&mut self, has_pending: impl Fn(&RangeInclusive<i64>) -> bool) {
        self.runs.retain(|_, (run, _)| has_pending(&(run.first_offset..=run.last_offset)));
    }

    /// Removes the files of all runs that are not in the queue. The last snapshot must not refer to them.
    pub(super) async fn remove_unused_files(&self, dir: &Path) -> io::Result<()> {
        let mut used: Vec<u64> = self.runs.keys().map(|(_, id)| *id).collect();
        used.sort_unstable();
        FILES.remove_unused_runs(dir, |id| used.binary_search(&id).is_ok()).await
    }

    /// Returns the contents of the queue together with the timers in `due`, which were taken from it.
    pub(super) fn store(&self, due: impl Iterator<Item = Timer>) -> StoredIndex {
        StoredIndex {
            buffer: self.buffer.iter().map(|timer| timer.0).chain(due).collect(),
            runs: self.runs.values().map(|(run, _)| *run).collect(),
        }
    }

    /// Restores a queue.
    ///
    /// # Errors
    /// Fails if a run is missing or has the wrong size.
    pub(super) async fn restore(dir: &Path, stored: StoredIndex) -> io::Result<Self> {
        for run in &stored.runs {
            if reactor::fs::metadata(&FILES.run_path(dir, run.id)).await?.len
                != file_bytes(run.len as usize) as u64
            {
                return Err(corrupt_run());
            }
        }
        Ok(Self {
            buffer: stored.buffer.into_iter().map(Reverse).collect(),
            runs: stored.runs.into_iter().map(|run| ((run.head, run.id), (run, Vec::new()))).collect(),
        })
    }
}

fn file_bytes(timers: usize) -> usize {
    timers * TIMER_BYTES + timers.div_ceil(PAGE_TIMERS) * CRC_BYTES
}

fn corrupt_run() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "a run of timers is corrupt")
}

async fn write_run(dir: &Path, id: u64, timers: &[Timer]) -> io::Result<()> {
    let mut bytes = BytesMut::with_capacity(file_bytes(timers.len()));
    for (page, timers) in timers.chunks(PAGE_TIMERS).enumerate() {
        for timer in timers {
            bytes.put_i64_le(timer.due_ms);
            bytes.put_i64_le(timer.offset);
        }
        let crc = page_crc(id, page, &bytes[page * PAGE_BYTES..]);
        bytes.put_u32_le(crc);
        reactor::yield_if_needed().await;
    }
    let file = File::open(&FILES.run_path(dir, id), &OpenOptions::new().write(true).create_new(true)).await?;
    file.write_at(bytes.freeze(), 0).await?;
    file.sync_data().await
}

/// Returns the timers of a run from the index `from` to the end of its page, in descending order.
async fn read_page(dir: &Path, run: &Run, from: usize) -> io::Result<Vec<Timer>> {
    let page = from / PAGE_TIMERS;
    let length = file_bytes((run.len as usize - page * PAGE_TIMERS).min(PAGE_TIMERS));
    let file = File::open(&FILES.run_path(dir, run.id), &OpenOptions::new().read(true)).await?;
    let (read, bytes) =
        file.read_at(BytesMut::with_capacity(length), length, (page * PAGE_BYTES) as u64).await;
    if read? != length {
        return Err(corrupt_run());
    }
    let (timers, mut crc) = bytes.split_at(length - CRC_BYTES);
    if crc.get_u32_le() != page_crc(run.id, page, timers) && !is_injected(InjectedBug::CorruptTimersTrusted) {
        return Err(corrupt_run());
    }
    let decode = |mut timer: &[u8]| Timer { due_ms: timer.get_i64_le(), offset: timer.get_i64_le() };
    Ok(timers.chunks_exact(TIMER_BYTES).skip(from % PAGE_TIMERS).rev().map(decode).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn drain(index: &mut TimerIndex, dir: &Path, count: usize) -> io::Result<Vec<Timer>> {
        let mut timers = Vec::new();
        while let Some(timer) = index.peek().filter(|_| timers.len() < count) {
            index.pop(dir).await?;
            timers.push(timer);
        }
        Ok(timers)
    }

    #[test]
    fn timers_come_out_in_order_across_runs_and_a_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_owned();
        let test = move || async move {
            let (mut index, mut expected) = (TimerIndex::default(), Vec::new());
            for offset in 0..5_000 {
                let timer = Timer { due_ms: offset * 7_919 % 1_000, offset };
                index.push(timer);
                expected.push(timer);
                if [0, 1_024, 3_000].contains(&offset) {
                    index.spill(&path, |_| true).await.unwrap();
                }
            }
            let mut timers = drain(&mut index, &path, 1_500).await.unwrap();
            let due = timers.split_off(1_400);
            let mut index = TimerIndex::restore(&path, index.store(due.into_iter())).await.unwrap();
            index.remove_unused_files(&path).await.unwrap();
            assert_eq!(std::fs::read_dir(&path).unwrap().count(), 2, "the first run is used up");
            timers.extend(drain(&mut index, &path, usize::MAX).await.unwrap());
            expected.sort_unstable();
            assert_eq!(timers, expected);
        };
        reactor::Builder::new("test").run(test).unwrap();
    }

    #[test]
    fn failed_spill_keeps_the_timers_and_a_corrupt_page_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_owned();
        let test = move || async move {
            let mut index = TimerIndex::default();
            (0..2_000).for_each(|offset| index.push(Timer { due_ms: 1, offset }));
            index.spill(&path.join("missing"), |offset| offset < 1_000).await.unwrap_err();
            assert_eq!(index.buffered(), 1_000);
            index.spill(&path, |_| true).await.unwrap();
            let file = std::fs::read_dir(&path).unwrap().next().unwrap().unwrap().path();
            let mut bytes = std::fs::read(&file).unwrap();
            bytes[PAGE_BYTES + 9] ^= 1;
            std::fs::write(&file, bytes).unwrap();
            let error = drain(&mut index, &path, usize::MAX).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        };
        reactor::Builder::new("test").run(test).unwrap();
    }

    #[test]
    fn stored_index_keeps_its_format() {
        let head = Timer { due_ms: 1, offset: 2 };
        let runs = vec![Run { id: 3, len: 4, next: 5, head, first_offset: 6, last_offset: 7 }];
        golden::assert_bytes!("timer_index", [golden::archive(&StoredIndex { buffer: vec![head], runs })]);
    }
}
