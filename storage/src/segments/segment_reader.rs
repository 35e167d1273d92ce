//! Reads a segment's bytes and scans its batches, from the tail cache where possible and otherwise from the
//! file.

use std::cell::Cell;
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::{File, SharedFile};
use wire::kafka::record_batch::{BatchHeader, CRC_COVERS_FROM, HEADER_LEN, IncrementalCrc};

use crate::error::StorageError;
use crate::limits::{
    BATCH_BYTES_MAX, CACHE_FILL_FOLLOWERS_MIN, COLD_READ_BYTES_PER_PERMIT, DIRECT_READ_BYTES_MIN,
    HEADER_SCAN_BYTES, VALIDATION_READ_BYTES,
};
use crate::log_state::LogCell;
use crate::log_state::batch_range::BatchRange;
use crate::shard_state::cleaner::ReplacedSegment;
use crate::shard_state::cold_segments::{ReadMode, segment_path};
use crate::shard_state::handle::Log;
use crate::shard_state::read_ahead::Pace;
use crate::shard_state::{StoreInner, validation};
use crate::types::{LogId, Offset, SegmentId};

/// A buffered reader for one segment, up to an end position chosen by the caller.
pub(crate) struct SegmentReader<'a> {
    log: &'a Log,
    segment_id: SegmentId,
    end: u64,
    file: Option<File>,
    /// The position and content of the most recent read.
    window: (u64, Bytes),
    /// The number of bytes to read at once.
    read_size: usize,
    has_used_device: Cell<bool>,
    /// The file of a segment that compaction has replaced.
    replaced: Option<File>,
    /// The number of other readers that are behind this one.
    followers: usize,
}

impl<'a> SegmentReader<'a> {
    pub(crate) fn new(log: &'a Log, segment_id: SegmentId, end: u64) -> Self {
        Self {
            log,
            segment_id,
            end,
            file: None,
            window: (0, Bytes::new()),
            read_size: HEADER_SCAN_BYTES,
            has_used_device: Cell::new(false),
            replaced: None,
            followers: 0,
        }
    }

    /// Creates a reader for a segment that compaction has replaced. None of its batches counts as validated.
    pub(crate) fn of_replaced(log: &'a Log, segment: ReplacedSegment) -> Self {
        Self {
            replaced: Some(File::from_shared(segment.file)),
            ..Self::new(log, segment.segment, segment.bytes)
        }
    }

    /// Records that `range` is about to be served from the file, for the policies on the page cache.
    pub(crate) fn record_lagging_read(&mut self, range: Range<u64>) {
        let now = reactor::now();
        self.log.cell.lagging_reads.update(|reads| reads.with_read(now));
        self.log
            .store
            .cold
            .update_validation(self.key(), |state| self.followers = state.readers.advance(range, now));
    }

    /// Sets the number of bytes to read at once.
    pub(crate) fn set_read_size(&mut self, bytes: usize) {
        self.read_size = bytes.max(HEADER_SCAN_BYTES);
    }

    /// Returns whether any read so far has used direct I/O or has missed the page cache.
    pub(crate) fn has_used_device(&self) -> bool {
        self.has_used_device.get()
    }

    /// Drops the buffer and the file descriptor. Call this before waiting for a permit, since thousands of
    /// readers may be waiting.
    pub(crate) fn release(&mut self) {
        self.file = None;
        self.window = (0, Bytes::new());
    }

    /// Returns the header of the batch at `position`, after checking it with [`Self::check_header`].
    pub(crate) async fn next_header(
        &mut self,
        position: u64,
        expected: Option<i64>,
    ) -> Result<BatchHeader, StorageError> {
        let header = self.header(position).await?;
        self.check_header(position, &header, expected)?;
        Ok(header)
    }

    /// Like [`Self::next_header`], but prefers readahead to the file. The result therefore says nothing about the
    /// copy in the page cache.
    pub(crate) async fn peek_header(
        &mut self,
        position: u64,
        expected: Option<i64>,
    ) -> Result<BatchHeader, StorageError> {
        let header = match self.read_ahead_at(position).await {
            Some(bytes) if bytes.len() >= HEADER_LEN => self.parse_header(position, &bytes[..HEADER_LEN])?,
            _ => self.header(position).await?,
        };
        self.check_header(position, &header, expected)?;
        Ok(header)
    }

    /// Checks the fields that a batch's CRC does not cover: the base offset against `expected`, if known, and
    /// the leader epoch against the log's history. Logs have no offset gaps.
    pub(crate) fn check_header(
        &self,
        position: u64,
        header: &BatchHeader,
        expected: Option<i64>,
    ) -> Result<(), StorageError> {
        if let Some(expected) = expected.filter(|expected| *expected != header.base_offset) {
            let reason = format!("batch starts at offset {}, expected {expected}", header.base_offset);
            return Err(self.corruption(position, &reason));
        }
        let epoch = self.log.cell.core.borrow().epochs.epoch_at(Offset(header.base_offset));
        if let Some(epoch) = epoch.filter(|epoch| epoch.0 != header.partition_leader_epoch) {
            let reason =
                format!("batch has leader epoch {}, expected {epoch}", header.partition_leader_epoch);
            return Err(self.corruption(position, &reason));
        }
        Ok(())
    }

    /// Like [`Self::next_header`], but also verifies the batch's CRC unless it is in a validated range.
    pub(crate) async fn validated_header(
        &mut self,
        position: u64,
        expected: Option<i64>,
    ) -> Result<BatchHeader, StorageError> {
        let header = self.next_header(position, expected).await?;
        let batch = BatchRange::of_batch(position, &header);
        if self.is_in_file(position)
            && self.validated_range(position..batch.to).is_none_or(|checked| checked.to < batch.to)
        {
            self.verify_crc(position, &header).await?;
            self.log
                .store
                .cold
                .update_validation(self.key(), |state| state.mark_validated(batch, reactor::now()));
        }
        Ok(header)
    }

    /// Verifies a batch's CRC even if it was verified before. Use this when the header is the reason not to
    /// return the batch, because no consumer could then notice that it has become corrupt.
    pub(crate) async fn revalidate(
        &mut self,
        position: u64,
        header: &BatchHeader,
    ) -> Result<(), StorageError> {
        if self.is_in_file(position) { self.verify_crc(position, header).await } else { Ok(()) }
    }

    /// Returns whether `position` has to be read from the file. Data in the tail cache needs no validation.
    fn is_in_file(&self, position: u64) -> bool {
        let core = self.log.cell.core.borrow();
        core.cached_bytes(self.segment_id, position, position + 1).is_empty()
    }

    /// Returns the header of the batch at `position`.
    pub(crate) async fn header(&mut self, position: u64) -> Result<BatchHeader, StorageError> {
        let length = (self.end.saturating_sub(position)).min(HEADER_LEN as u64) as usize;
        let bytes = self.bytes(position, length, self.read_size).await?;
        self.parse_header(position, &bytes)
    }

    fn parse_header(&self, position: u64, bytes: &[u8]) -> Result<BatchHeader, StorageError> {
        let header = BatchHeader::peek(bytes).map_err(|error| self.corruption(position, &error))?;
        if header.size as u64 > self.end - position {
            return Err(self.corruption(position, &"batch extends beyond the end of the segment"));
        }
        Ok(header)
    }

    /// Returns the batch at `position`, whose header is `header`, after verifying its CRC.
    pub(crate) async fn batch(&mut self, position: u64, header: &BatchHeader) -> Result<Bytes, StorageError> {
        if header.size > BATCH_BYTES_MAX {
            return Err(self.corruption(position, &"batch exceeds the maximum batch size"));
        }
        if header.size > VALIDATION_READ_BYTES {
            let mut whole = BytesMut::with_capacity(header.size);
            self.stream_batch(position, header, |step| whole.extend_from_slice(step)).await?;
            return Ok(whole.freeze());
        }
        let bytes = self.bytes(position, header.size, self.read_size).await?;
        header.verify_crc(&bytes).map_err(|error| self.corruption(position, &error))?;
        Ok(bytes)
    }

    /// Verifies the CRC of the batch at `position`, holding only one step of it in memory.
    async fn verify_crc(&mut self, position: u64, header: &BatchHeader) -> Result<(), StorageError> {
        if header.size > VALIDATION_READ_BYTES {
            self.stream_batch(position, header, |_| {}).await
        } else {
            self.batch(position, header).await.map(drop)
        }
    }

    /// Passes a large batch to `visit` in steps, yielding in between, and verifies its CRC.
    async fn stream_batch(
        &mut self,
        position: u64,
        header: &BatchHeader,
        mut visit: impl FnMut(&[u8]),
    ) -> Result<(), StorageError> {
        let (mut crc, mut at) = (IncrementalCrc::default(), 0);
        while at < header.size {
            let length = (header.size - at).min(VALIDATION_READ_BYTES);
            let step = self.bytes(position + at as u64, length, length).await?;
            crc.update(&step[CRC_COVERS_FROM.saturating_sub(at).min(length)..]);
            visit(&step);
            at += length;
            reactor::yield_if_needed().await;
        }
        self.release();
        crc.finish(header).map_err(|error| self.corruption(position, &error))
    }

    fn key(&self) -> (LogId, SegmentId) {
        (self.log.cell.id, self.segment_id)
    }

    /// Chooses how to read the unvalidated batches in `range` of `file`. Cached data and small holes are read
    /// through the page cache. A large range fills it only for several readers that follow, and a small one if it is read
    /// again or commits are rare.
    pub(crate) fn buffered_read_mode(&self, file: &SharedFile, range: Range<u64>) -> ReadMode {
        let is_large = range.end - range.start >= DIRECT_READ_BYTES_MIN;
        let is_refill = self
            .log
            .store
            .cold
            .with_validation(self.key(), |state| state.has_only_small_holes(range.clone()));
        let is_refill = is_refill == Some(true);
        let is_first = !self.was_read(range.start) && !is_refill;
        let is_followed = self.followers >= CACHE_FILL_FOLLOWERS_MIN;
        let is_cached = file.is_cached(range.clone());
        let mut is_direct = is_first && !is_followed && self.are_commits_frequent();
        self.log.store.cold.update_validation(self.key(), |state| {
            if is_cached {
                // Reading what the kernel has read ahead makes it read further, for as long as the scan lasts.
                is_direct &= state.is_kernel_reading_ahead;
            } else {
                is_direct |= is_large && !is_refill && !is_followed;
                state.is_kernel_reading_ahead = !is_direct;
            }
        });
        if is_direct { ReadMode::Direct } else { ReadMode::Sequential }
    }

    fn was_read(&self, position: u64) -> bool {
        self.log.store.cold.with_validation(self.key(), |state| state.was_read(position)) == Some(true)
    }

    fn are_commits_frequent(&self) -> bool {
        self.log.store.options.commit_activity.is_frequent(reactor::now())
    }

    /// If `range` continues an earlier read, starts loading it and as much again from `file`, which must be open
    /// for direct I/O.
    pub(crate) fn schedule_read_ahead(&self, file: &File, range: Range<u64>) -> Result<(), StorageError> {
        let length = range.end - range.start;
        // The rest of a longer read goes through the page cache.
        if length <= COLD_READ_BYTES_PER_PERMIT as u64 && range.start > 0 && self.was_read(range.start - 1) {
            let pace = if self.are_commits_frequent() { Pace::Serial } else { Pace::Concurrent };
            let (wanted, file_end) = (range.start..range.end + length, self.file_end()?.min(self.end));
            self.log.store.cold.read_ahead.schedule(self.key(), file, wanted, file_end, pace);
        }
        Ok(())
    }

    /// Returns some of the bytes from `position` on, if readahead has them.
    pub(crate) async fn read_ahead_at(&self, position: u64) -> Option<Bytes> {
        self.log.store.cold.read_ahead.get(self.key(), position).await
    }

    /// Records that a range of batches was read in `mode` and is valid.
    pub(crate) fn mark_read(&self, range: BatchRange, mode: ReadMode) {
        self.has_used_device.update(|has_used| has_used || mode == ReadMode::Direct);
        self.log.store.cold.read_ahead.release(self.key(), range.from..range.to);
        self.log.store.cold.update_validation(self.key(), |state| {
            state.mark_read(range);
            if mode != ReadMode::Direct {
                state.mark_validated(range, reactor::now());
            }
        });
    }

    /// Opens the segment's file.
    pub(crate) async fn open(&self, mode: ReadMode) -> Result<File, StorageError> {
        self.log.store.cold.file(self.log, self.segment_id, mode).await
    }

    /// Returns the validated range in which `wanted` starts, if any. It is reliable only within `wanted`, and only for
    /// the part of the file that was just passed to [`Self::expire_validation`].
    pub(crate) fn validated_range(&self, wanted: Range<u64>) -> Option<BatchRange> {
        let core = self.log.cell.core.borrow();
        let recent = core.segment(self.segment_id)?.recent_batches(wanted.start, reactor::now());
        recent.or_else(|| {
            self.log.store.cold.with_validation(self.key(), |state| state.validated_range(wanted))?
        })
    }

    /// Calls [`expire_validation`] for this segment, and records whether reading `range` will miss the page cache.
    pub(crate) fn expire_validation(&self, file: &SharedFile, range: Range<u64>) {
        expire_validation(&self.log.store, &self.log.cell, self.segment_id, file, range.clone());
        // A range that is still validated has just been found in the page cache.
        let is_validated =
            self.validated_range(range.clone()).is_some_and(|validated| validated.to >= range.end);
        self.has_used_device.update(|has_used| has_used || !(is_validated || file.is_cached(range)));
    }

    /// Returns a corruption error for a position in this segment.
    pub(crate) fn corruption(&self, position: u64, reason: &dyn std::fmt::Display) -> StorageError {
        let dir = self.log.store.log_dir(self.log.cell.id, &self.log.name());
        StorageError::corrupt(
            segment_path(&dir, self.segment_id, "log"),
            format!("at position {position}: {reason}"),
        )
    }

    /// Returns `length` bytes at `position`, reading up to `read_size` bytes at once.
    async fn bytes(&mut self, position: u64, length: usize, read_size: usize) -> Result<Bytes, StorageError> {
        let end = position + length as u64;
        let (start, window) = (self.window.0, &self.window.1);
        if position >= start && end <= start + window.len() as u64 {
            return Ok(window.slice((position - start) as usize..(end - start) as usize));
        }
        let read_end = self.end.min(position + read_size.max(length) as u64);
        loop {
            let file_end = self.file_end()?;
            let in_memory =
                join(self.log.cell.core.borrow().cached_bytes(self.segment_id, position, read_end));
            let window = if in_memory.len() >= length {
                in_memory
            } else {
                let from_file = self.read_file(position, read_end.min(file_end)).await?;
                if from_file.len() >= length {
                    from_file
                } else {
                    // The range starts in the file and continues in memory.
                    let split = position + from_file.len() as u64;
                    let parts = self.log.cell.core.borrow().cached_bytes(self.segment_id, split, read_end);
                    join([vec![from_file], parts].concat())
                }
            };
            if window.len() >= length {
                self.window = (position, window.clone());
                return Ok(window.slice(..length));
            }
            // Retry if writeback has moved the data from memory to the file during the read.
            if self.file_end()? == file_end {
                return Err(self.corruption(position, &"bytes are missing"));
            }
        }
    }

    /// Returns how many of the segment's bytes may be read from its file. The others are in memory, and failed
    /// writeback may remove them from the file.
    fn file_end(&self) -> Result<u64, StorageError> {
        if self.replaced.is_some() {
            return Ok(self.end);
        }
        let core = self.log.cell.core.borrow();
        let segment = core.segment(self.segment_id).ok_or(StorageError::Gone)?;
        Ok(segment.synced)
    }

    async fn read_file(&mut self, position: u64, end: u64) -> Result<Bytes, StorageError> {
        if end <= position {
            return Ok(Bytes::new());
        }
        let file = match self.replaced.as_ref().or(self.file.as_ref()) {
            Some(file) => file.clone(),
            None => self.open(ReadMode::HeaderScan).await?,
        };
        self.file = Some(file.clone());
        self.expire_validation(&file.share(), position..end);
        let length = (end - position) as usize;
        let (read, bytes) = file.read_at(BytesMut::with_capacity(length), length, position).await;
        read.map_err(|cause| self.read_error(cause))?;
        Ok(bytes.freeze())
    }

    /// Wraps an I/O error from reading the segment's file.
    pub(crate) fn read_error(&self, cause: std::io::Error) -> StorageError {
        let dir = self.log.store.log_dir(self.log.cell.id, &self.log.name());
        StorageError::io("read", segment_path(&dir, self.segment_id, "log"))(cause)
    }
}

/// Ends the validation of a segment's ranges and recent writes if they are too old, and of the parts that reading
/// `range` could load from the disk again. Call this before every read through the page cache.
pub(crate) fn expire_validation(
    store: &StoreInner,
    cell: &LogCell,
    segment_id: SegmentId,
    file: &SharedFile,
    range: Range<u64>,
) {
    let (key, now, mut core) = ((cell.id, segment_id), reactor::now(), cell.core.borrow_mut());
    let mut file_end = u64::MAX;
    if let Some(segment) = core.segment_mut(segment_id) {
        file_end = segment.written.max(segment.synced);
        if let Some(start) = segment.recent_writes.start(now) {
            let is_cached = |range: Range<u64>| {
                range.is_empty() || file.is_cached(range) || is_injected(InjectedBug::EvictedWritesTrusted)
            };
            if range.start >= start && is_cached(range.clone()) {
                return;
            }
            let loaded = validation::may_load(range.clone());
            let loaded = loaded.start.max(start)..loaded.end.min(file_end);
            if !is_cached(loaded.clone()) {
                if let Some(recent) = segment.recent_batches(start, now) {
                    let written = segment.recent_writes.earliest(now);
                    store.cold.update_validation(key, |state| state.add_recent_writes(recent, written, now));
                }
                segment.recent_writes.forget_below(loaded.end);
            }
        }
    }
    store.cold.with_validation(key, |state| {
        state.expire(range, file_end, now, |validated| file.is_cached(validated));
    });
}

fn join(mut parts: Vec<Bytes>) -> Bytes {
    match parts.len() {
        0 => Bytes::new(),
        1 => parts.swap_remove(0),
        _ => Bytes::from(parts.concat()),
    }
}
