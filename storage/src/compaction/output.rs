//! A segment that compaction writes: batches, holes, indexes; past the page cache.

use std::path::PathBuf;

use bytes::BytesMut;
use reactor::planted::{Planted, planted};
use reactor::{File, OpenOptions};
use wire::kafka::batch_rewriter::hole;
use wire::kafka::record_batch::{BatchHeader, HEADER_LEN, NO_TIMESTAMP};

use super::work::Work;
use crate::error::StorageError;
use crate::limits::{BLOCK, CHECK_BYTES, COMPACTION_INDEX_ENTRIES_MAX, COMPACTION_IO_BLOCKS, FILES_KEPT};
use crate::log_state::offset_index::{IndexedBatch, OffsetIndex};
use crate::log_state::segment::Segment;
use crate::log_state::time_index::TimeIndex;
use crate::options::Direct;
use crate::segments::index_file;
use crate::shard_state::cold_segments::segment_path;
use crate::types::{Offset, Position, SegmentId, Timestamp};

/// See the module.
pub(super) struct Output<'a> {
    work: &'a Work,
    id: SegmentId,
    path: PathBuf,
    file: File,
    /// What follows the bytes that were written, and how much of it makes a write.
    buffer: BytesMut,
    buffer_bytes: usize,
    written: u64,
    offsets: OffsetIndex,
    times: TimeIndex,
    interval_bytes: u32,
    /// Behind the last batch.
    next_offset: i64,
    /// Offsets from there up to this one, of this epoch, are a hole that may still grow.
    hole: Option<(i64, i32)>,
}

impl<'a> Output<'a> {
    /// For what stays of so many bytes.
    pub(super) async fn create(work: &'a Work, id: SegmentId, old_bytes: u64) -> Result<Self, StorageError> {
        let log = &work.log;
        if log.store.lacks_inodes(FILES_KEPT / 2) || !log.store.has_space_to_compact(0, BLOCK)? {
            return Err(StorageError::NoSpace);
        }
        let path = segment_path(&log.folder(), id, "log");
        let direct = log.store.options.direct == Direct::Required;
        let options = OpenOptions::new().write(true).create(true).truncate(true).direct(direct);
        let file = File::open(&path, &options).await.map_err(StorageError::io("open", &path))?;
        if file.takes_of_writes() {
            return Err(StorageError::last_descriptors(path));
        }
        let buffer_bytes = (COMPACTION_IO_BLOCKS.get().min(old_bytes.div_ceil(BLOCK)) * BLOCK) as usize;
        Ok(Self {
            work,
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
            hole: None,
        })
    }

    /// No record stays of what has not come yet below an offset. Holes of one epoch become one: followers learn epochs from batches.
    pub(super) async fn leave_out(&mut self, below: i64, epoch: i32) -> Result<(), StorageError> {
        if self.hole.is_some_and(|(_, before)| before != epoch) {
            self.end_hole().await?;
        }
        if below > self.next_offset {
            self.hole = Some((below, epoch));
        }
        Ok(())
    }

    /// A batch stays.
    pub(super) async fn push(&mut self, header: &BatchHeader, batch: &[u8]) -> Result<(), StorageError> {
        self.end_hole().await?;
        assert!(header.base_offset == self.next_offset && header.size == batch.len());
        self.index(batch.len(), header.last_offset(), header.max_timestamp);
        self.add(&header.to_bytes()).await?;
        self.add(&batch[HEADER_LEN..]).await
    }

    async fn end_hole(&mut self) -> Result<(), StorageError> {
        let Some((below, epoch)) = self.hole.take() else { return Ok(()) };
        if planted(Planted::GapForHole) && self.bytes() > 0 {
            self.next_offset = below;
            return Ok(());
        }
        let batch: [u8; HEADER_LEN] = hole(self.next_offset, (below - 1 - self.next_offset) as i32, epoch);
        self.index(batch.len(), below - 1, NO_TIMESTAMP);
        self.add(&batch).await
    }

    fn bytes(&self) -> u64 {
        self.written + self.buffer.len() as u64
    }

    fn index(&mut self, bytes: usize, last_offset: i64, max_timestamp: i64) {
        // Batches may have grown beyond what an index can say. These are found by a walk.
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
            let (now, later) =
                batch.split_at(batch.len().min(self.buffer_bytes - self.buffer.len()).min(CHECK_BYTES));
            self.buffer.extend_from_slice(now);
            batch = later;
            if self.buffer.len() == self.buffer_bytes {
                self.write().await?;
            } else if !batch.is_empty() {
                reactor::give_way().await;
            }
        }
        Ok(())
    }

    /// Writes the buffer, which has whole blocks.
    async fn write(&mut self) -> Result<(), StorageError> {
        let inner = &self.work.log.store;
        let (bytes, mut at) = (std::mem::take(&mut self.buffer).freeze(), 0);
        while at < bytes.len() {
            let (length, began) = (self.work.io_bytes().min(bytes.len() - at), reactor::now());
            if !inner.has_space_to_compact(self.written, length as u64)? {
                return Err(StorageError::NoSpace);
            }
            let written = self.file.write_at(bytes.slice(at..at + length), self.written).await;
            written.map_err(StorageError::io("write", &self.path))?;
            inner.counters.compaction_written_bytes.add(length as u64);
            (at, self.written) = (at + length, self.written + length as u64);
            self.work.rest(length, began).await?;
        }
        self.buffer = bytes.try_into_mut().unwrap_or_else(|_| reactor::aligned(self.buffer_bytes));
        self.buffer.clear();
        Ok(())
    }

    /// Makes the files durable, but for their names. The segment knows nothing of time yet.
    pub(super) async fn finish(mut self) -> Result<Segment, StorageError> {
        self.end_hole().await?;
        let bytes = self.bytes();
        self.buffer.resize(self.buffer.len().next_multiple_of(BLOCK as usize), 0);
        self.write().await?;
        self.file.set_len(bytes).await.map_err(StorageError::io("set the length of", &self.path))?;
        self.times.append();
        let dir = self.work.log.folder();
        let indexes = index_file::write(&dir, self.id, &self.offsets, &self.times).await?;
        if !planted(Planted::SwapBeforeSync) {
            self.file.sync_data().await.map_err(StorageError::io("sync", &self.path))?;
        }
        index_file::sync(&dir, self.id, indexes).await?;
        let mut segment =
            Segment { bytes, next_offset: Offset(self.next_offset), safe: bytes, ..Segment::new(self.id) };
        segment.finish();
        Ok(segment)
    }
}
