//! Reads and validates the batches of a finalized segment in order, bypassing the page cache.

use bytes::BytesMut;
use reactor::File;
use wire::kafka::record_batch::{BatchHeader, HEADER_LEN};

use super::throttle::{Throttle, batch_crc};
use crate::error::{ReadError, StorageError};
use crate::limits::{
    ABORTED_PER_FILE_MIN, BATCH_BYTES_MAX, BLOCK, COMPACTION_IO_BLOCKS, VALIDATION_READ_BYTES,
};
use crate::log_state::segment::Segment;
use crate::options::DirectIo;
use crate::read::parts::ReadPosition;
use crate::read::transactions::AbortedTransactions;
use crate::segments::segment_reader::SegmentReader;
use crate::shard_state::cold_segments::{ReadMode, segment_path};
use crate::types::{Offset, SegmentId};

/// A segment as it was when the pass was planned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct InputSegment {
    pub(super) id: SegmentId,
    pub(super) bytes: u64,
    pub(super) next_offset: Offset,
}

impl InputSegment {
    pub(super) fn from_segment(segment: &Segment) -> Self {
        Self { id: segment.id, bytes: segment.bytes, next_offset: segment.next_offset }
    }
}

/// A cursor over the batches of an input segment.
pub(super) struct BatchCursor<'a> {
    throttle: &'a Throttle,
    old: InputSegment,
    /// Used to validate headers and to build errors.
    reader: SegmentReader<'a>,
    file: File,
    /// The bytes read last, which start at file position `window_start`.
    window: BytesMut,
    window_start: u64,
    /// The current batch, if it spans several windows.
    joined: Vec<u8>,
    /// The position of the current batch. `position` is that of the next one.
    batch_start: u64,
    position: u64,
    expected: Option<i64>,
    from: Offset,
    /// The aborted transactions around the current batch, sorted by producer.
    aborted: AbortedTransactions,
}

impl<'a> BatchCursor<'a> {
    /// Opens a cursor at the batch that contains `from`, or the log start offset if that is higher. The batch
    /// is located as in a normal read, because earlier batches may have been deleted for being corrupt.
    pub(super) async fn open(
        throttle: &'a Throttle,
        old: InputSegment,
        from: Offset,
    ) -> Result<Self, StorageError> {
        let (log, from) = (&throttle.log, from.max(throttle.log.start_offset()));
        let position = if from > old.id.offset() {
            match log
                .with_uncommitted()
                .read(from, 1, Offset::MAX)
                .await
                .map(|read| read.at.map(ReadPosition::log_position))
            {
                Ok(Some(at)) if at.segment == old.id => at.position,
                Err(ReadError::Storage(error)) => return Err(error),
                _ => return Err(StorageError::Gone),
            }
        } else {
            0
        };
        let mode = if log.store.options.direct == DirectIo::Required {
            ReadMode::Direct
        } else {
            ReadMode::Sequential
        };
        let blocks = COMPACTION_IO_BLOCKS.get().min(old.bytes.div_ceil(BLOCK));
        Ok(Self {
            throttle,
            old,
            reader: SegmentReader::new(log, old.id, old.bytes),
            file: log.store.cold.file(log, old.id, mode).await?,
            window: reactor::aligned((blocks * BLOCK) as usize),
            window_start: 0,
            joined: Vec::new(),
            batch_start: position,
            position,
            expected: (position == 0).then_some(old.id.base.0),
            from,
            aborted: AbortedTransactions::default(),
        })
    }

    /// Advances to the next batch and returns its header, or `None` at the end of the segment.
    pub(super) async fn next(&mut self) -> Result<Option<BatchHeader>, StorageError> {
        // Check on every batch, because one read may hold batches that decompress to gigabytes.
        self.throttle.check_valid()?;
        self.batch_start = self.position;
        let (remaining, end) = (self.old.bytes - self.position, self.old.next_offset.0);
        if remaining == 0 {
            return if self.expected == Some(end) {
                Ok(None)
            } else {
                Err(self.corruption(&"the last batch is missing"))
            };
        }
        self.joined.clear();
        self.joined.shrink_to(VALIDATION_READ_BYTES);
        self.fill(remaining.min(HEADER_LEN as u64) as usize).await?;
        let header = BatchHeader::peek(self.buffered()).map_err(|error| self.corruption(&error))?;
        self.reader.check_header(self.position, &header, self.expected)?;
        // A position taken from an index must not be past the requested offset.
        let is_inside = (self.old.id.base.0..=self.expected.unwrap_or(self.from.0))
            .contains(&header.base_offset)
            && (header.base_offset..end).contains(&header.last_offset());
        if !is_inside || header.size as u64 > remaining || header.size > BATCH_BYTES_MAX {
            return Err(self.corruption(&"batch is outside the bounds of its segment"));
        }
        self.fill(header.size).await?;
        (self.position, self.expected) = (self.position + header.size as u64, Some(header.next_offset()));
        batch_crc(self.batch()).await.finish(&header).map_err(|error| self.corruption(&error))?;
        if header.attributes.is_transactional() && header.base_offset >= self.aborted.up_to {
            let range = Offset(header.base_offset)..self.old.next_offset;
            self.aborted = self.throttle.log.aborted(range, ABORTED_PER_FILE_MIN.count()).await?;
            self.aborted.transactions.sort_unstable_by_key(|txn| (txn.producer_id, txn.marker_offset));
        }
        Ok(Some(header))
    }

    /// Returns the bytes of the current batch.
    pub(super) fn batch(&self) -> &[u8] {
        &self.buffered()[..(self.position - self.batch_start) as usize]
    }

    /// Returns whether the current batch belongs to an aborted transaction.
    pub(super) fn is_aborted(&self, header: &BatchHeader) -> bool {
        let (aborted, at) = (&self.aborted.transactions, header.base_offset);
        let next = aborted.get(
            aborted.partition_point(|txn| (txn.producer_id, txn.marker_offset) <= (header.producer_id, at)),
        );
        header.attributes.is_transactional()
            && next.is_some_and(|txn| txn.producer_id == header.producer_id && txn.first_offset <= at)
    }

    /// Returns a corruption error for the current batch.
    pub(super) fn corruption(&self, reason: &dyn std::fmt::Display) -> StorageError {
        self.reader.corruption(self.batch_start, reason)
    }

    /// Returns an error for a batch that is intact but cannot be compacted.
    pub(super) fn uncleanable(&self, reason: &str) -> StorageError {
        let path = segment_path(&self.throttle.log.dir(), self.old.id, "log");
        StorageError::io("compact", path)(std::io::Error::other(format!(
            "at position {}: {reason}",
            self.batch_start
        )))
    }

    /// Returns whether opening the cursor skipped more than the two empty batches that could replace the
    /// deleted prefix. Only meaningful before the first call to [`Self::next`].
    pub(super) fn has_skipped_records(&self) -> bool {
        self.position > 2 * HEADER_LEN as u64
    }

    /// Returns the buffered bytes from the start of the current batch.
    fn buffered(&self) -> &[u8] {
        if self.joined.is_empty() { self.in_window(self.batch_start) } else { &self.joined }
    }

    fn in_window(&self, position: u64) -> &[u8] {
        self.window.get((position - self.window_start) as usize..).unwrap_or_default()
    }

    /// Reads until at least `length` bytes are [buffered](Self::buffered).
    async fn fill(&mut self, length: usize) -> Result<(), StorageError> {
        while self.buffered().len() < length {
            let at = self.batch_start + self.joined.len() as u64;
            let mut joined = std::mem::take(&mut self.joined);
            joined.reserve_exact(length - joined.len());
            let available = self.in_window(at);
            let count = available.len().min(length - joined.len()).min(VALIDATION_READ_BYTES);
            joined.extend_from_slice(&available[..count]);
            self.joined = joined;
            if count == 0 {
                self.read(at).await?;
            }
            reactor::yield_if_needed().await;
        }
        Ok(())
    }

    /// Reads the window that contains `position`.
    async fn read(&mut self, position: u64) -> Result<(), StorageError> {
        let (mut window, started) = (std::mem::take(&mut self.window), reactor::now());
        window.clear();
        self.window_start = position / BLOCK * BLOCK;
        let remaining = self.old.bytes - self.window_start;
        let length = self.throttle.io_bytes().min(remaining.next_multiple_of(BLOCK) as usize);
        let read;
        (read, self.window) = self.file.read_at(window, length, self.window_start).await;
        let read = read.map_err(|cause| self.reader.read_error(cause))?;
        if read < length.min(remaining as usize) {
            return Err(self.reader.corruption(self.window_start + read as u64, &"unexpected end of file"));
        }
        self.throttle.log.store.counters.compaction_read_bytes.add(read as u64);
        self.throttle.pause_after_io(read, started).await
    }
}
