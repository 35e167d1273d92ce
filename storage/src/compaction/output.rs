//! Writes a compacted segment and its indexes, bypassing the page cache.

use std::path::PathBuf;

use bytes::BytesMut;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::{File, OpenOptions};
use wire::kafka::batch_rewriter::empty_batch;
use wire::kafka::record_batch::{BatchHeader, HEADER_LEN, NO_TIMESTAMP};

use super::throttle::Throttle;
use crate::error::StorageError;
use crate::limits::{
    BLOCK, COMPACTION_INDEX_ENTRIES_MAX, COMPACTION_IO_BLOCKS, INODE_RESERVE, VALIDATION_READ_BYTES,
};
use crate::log_state::offset_index::{IndexedBatch, OffsetIndex};
use crate::log_state::segment::Segment;
use crate::log_state::time_index::TimeIndex;
use crate::options::DirectIo;
use crate::segments::index_file;
use crate::shard_state::cold_segments::segment_path;
use crate::types::{Offset, Position, SegmentId, Timestamp};

/// A compacted segment that is being written.
pub(super) struct SegmentWriter<'a> {
    throttle: &'a Throttle,
    id: SegmentId,
    path: PathBuf,
    file: File,
    /// Bytes not yet written. The buffer is written when it reaches `buffer_bytes`.
    buffer: BytesMut,
    buffer_bytes: usize,
    written: u64,
    offsets: OffsetIndex,
    times: TimeIndex,
    interval_bytes: u32,
    /// The offset after the last batch.
    next_offset: i64,
    /// The end offset and leader epoch of a pending empty batch, which starts at `next_offset` and may still
    /// grow.
    pending_gap: Option<(i64, i32)>,
}

impl<'a> SegmentWriter<'a> {
    /// Creates the file for the compacted form of `old_bytes` of input.
    pub(super) async fn create(
        throttle: &'a Throttle,
        id: SegmentId,
        old_bytes: u64,
    ) -> Result<Self, StorageError> {
        let log = &throttle.log;
        if log.store.lacks_inodes(INODE_RESERVE / 2) || !log.store.has_space_to_compact(0, BLOCK)? {
            return Err(StorageError::NoSpace);
        }
        let path = segment_path(&log.dir(), id, "log");
        let direct = log.store.options.direct == DirectIo::Required;
        let options = OpenOptions::new().write(true).create(true).truncate(true).direct(direct);
        let file = File::open(&path, &options).await.map_err(StorageError::io("open", &path))?;
        if file.uses_write_reserved_descriptor() {
            return Err(StorageError::out_of_descriptors(path));
        }
        let buffer_bytes = (COMPACTION_IO_BLOCKS.get().min(old_bytes.div_ceil(BLOCK)) * BLOCK) as usize;
        Ok(Self {
            throttle,
            id,
            path,
            file,
            buffer: reactor::aligned(buffer_bytes),
            buffer_bytes,
            written: 0,
            offsets: OffsetIndex::new(),
            times: TimeIndex::new(),
            interval_bytes: log
                .config()
                .index_interval_bytes
                .max((old_bytes / COMPACTION_INDEX_ENTRIES_MAX) as u32),
            next_offset: id.base.0,
            pending_gap: None,
        })
    }

    /// Covers the remaining offsets below `below` with an empty batch. Adjacent empty batches are merged only
    /// within one leader epoch, because followers learn epochs from batches.
    pub(super) async fn skip_to(&mut self, below: i64, epoch: i32) -> Result<(), StorageError> {
        if self.pending_gap.is_some_and(|(_, before)| before != epoch) {
            self.flush_gap().await?;
        }
        if below > self.next_offset {
            self.pending_gap = Some((below, epoch));
        }
        Ok(())
    }

    /// Appends a retained batch, replacing its header with `header`.
    pub(super) async fn push(&mut self, header: &BatchHeader, batch: &[u8]) -> Result<(), StorageError> {
        self.flush_gap().await?;
        assert!(header.base_offset == self.next_offset && header.size == batch.len());
        self.index(batch.len(), header.last_offset(), header.max_timestamp);
        self.add(&header.to_bytes()).await?;
        self.add(&batch[HEADER_LEN..]).await
    }

    async fn flush_gap(&mut self) -> Result<(), StorageError> {
        let Some((below, epoch)) = self.pending_gap.take() else { return Ok(()) };
        if is_injected(InjectedBug::GapInsteadOfEmptyBatch) && self.bytes() > 0 {
            self.next_offset = below;
            return Ok(());
        }
        let batch: [u8; HEADER_LEN] =
            empty_batch(self.next_offset, (below - 1 - self.next_offset) as i32, epoch);
        self.index(batch.len(), below - 1, NO_TIMESTAMP);
        self.add(&batch).await
    }

    fn bytes(&self) -> u64 {
        self.written + self.buffer.len() as u64
    }

    fn index(&mut self, bytes: usize, last_offset: i64, max_timestamp: i64) {
        // If batches have grown, their positions may exceed the range of the index. Readers find those
        // batches by scanning.
        if let Some(indexed) =
            IndexedBatch::new(self.id.base, Offset(last_offset), Position(self.bytes()), bytes as u32)
        {
            self.times.observe(Timestamp(max_timestamp), indexed.last_relative_offset);
            if self.offsets.append(indexed, self.interval_bytes) {
                self.times.append();
            }
        }
        self.next_offset = last_offset + 1;
    }

    async fn add(&mut self, mut batch: &[u8]) -> Result<(), StorageError> {
        while !batch.is_empty() {
            let (head, rest) = batch
                .split_at(batch.len().min(self.buffer_bytes - self.buffer.len()).min(VALIDATION_READ_BYTES));
            self.buffer.extend_from_slice(head);
            batch = rest;
            if self.buffer.len() == self.buffer_bytes {
                self.write().await?;
            } else if !batch.is_empty() {
                reactor::yield_if_needed().await;
            }
        }
        Ok(())
    }

    /// Writes the buffer, which must contain whole blocks.
    async fn write(&mut self) -> Result<(), StorageError> {
        let inner = &self.throttle.log.store;
        let (bytes, mut at) = (std::mem::take(&mut self.buffer).freeze(), 0);
        while at < bytes.len() {
            let (length, started) = (self.throttle.io_bytes().min(bytes.len() - at), reactor::now());
            // An output that is known to be smaller than its input may use the reserve, whatever its size.
            let is_sparse = self.throttle.log.cell.core.borrow().live_records().is_some();
            if !inner.has_space_to_compact(if is_sparse { 0 } else { self.written }, length as u64)? {
                return Err(StorageError::NoSpace);
            }
            let written = self.file.write_at(bytes.slice(at..at + length), self.written).await;
            written.map_err(StorageError::io("write", &self.path))?;
            inner.counters.compaction_written_bytes.add(length as u64);
            (at, self.written) = (at + length, self.written + length as u64);
            self.throttle.pause_after_io(length, started).await?;
        }
        self.buffer = bytes.try_into_mut().unwrap_or_else(|_| reactor::aligned(self.buffer_bytes));
        self.buffer.clear();
        Ok(())
    }

    /// Finishes and syncs the segment and its indexes, but not their directory. The timestamps of the
    /// returned segment are not set.
    pub(super) async fn finish(mut self) -> Result<Segment, StorageError> {
        self.flush_gap().await?;
        let bytes = self.bytes();
        self.buffer.resize(self.buffer.len().next_multiple_of(BLOCK as usize), 0);
        self.write().await?;
        self.file.set_len(bytes).await.map_err(StorageError::io("set the length of", &self.path))?;
        self.times.append();
        let dir = self.throttle.log.dir();
        let indexes = index_file::write(&dir, self.id, &self.offsets, &self.times).await?;
        if !is_injected(InjectedBug::SwapBeforeSync) {
            self.file.sync_data().await.map_err(StorageError::io("sync", &self.path))?;
        }
        index_file::sync(&dir, self.id, indexes).await?;
        let mut segment =
            Segment { bytes, next_offset: Offset(self.next_offset), synced: bytes, ..Segment::new(self.id) };
        segment.finalize();
        Ok(segment)
    }
}
