//! Verifies, one range at a time, that the device really holds a log's data.
//!
//! A normal read cannot do this, because it may take bytes from memory, from the page cache, or from an open
//! file that has been unlinked. Verification opens the file by name and reads it with direct I/O, so it does
//! not displace cached data either.

use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use reactor::{File, OpenOptions};
use wire::kafka::record_batch::{BatchHeader, CRC_COVERS_FROM, HEADER_LEN, IncrementalCrc};

use crate::error::{ReadError, StorageError};
use crate::limits::{BLOCK, VALIDATION_READ_BYTES};
use crate::log_state::tail::LogPosition;
use crate::log_state::transactions::AbortedFile;
use crate::options::DirectIo;
use crate::read::parts::ReadPosition;
use crate::segments::aborted_file;
use crate::segments::segment_reader::SegmentReader;
use crate::shard_state::cold_segments::segment_path;
use crate::shard_state::handle::Log;
use crate::types::{Offset, SegmentId};

/// The progress of a verification through one log.
#[derive(Clone, Copy, Debug)]
pub struct VerifyCursor {
    offset: Offset,
    /// The position of the batch that starts at `offset`, if it is known.
    at: Option<LogPosition>,
}

impl VerifyCursor {
    /// Creates a cursor at the batch that contains `offset`.
    pub fn new(offset: Offset) -> Self {
        Self { offset, at: None }
    }

    /// Returns the first offset that has not been verified.
    pub fn offset(&self) -> Offset {
        self.offset
    }
}

/// The result of verifying one range of a log.
#[derive(Clone, Debug)]
pub enum VerifyOutcome {
    /// The range is intact.
    Intact {
        /// The bytes that were read from the segment file. Bytes that are not synced yet do not count.
        file_bytes: usize,
    },
    /// The range is corrupt.
    Corrupt {
        /// The log start offset must reach at least this offset to remove the corruption.
        below: Offset,
        /// The affected file, and what is wrong with it.
        cause: StorageError,
    },
    /// There is no result, for example because the log changed in the meantime or file descriptors are scarce.
    Inconclusive(StorageError),
}

impl Log {
    /// Verifies about `max_bytes` of flushed batches at `cursor`, committed or not, and the aborted transaction
    /// files that end within them. Advances the cursor past the batches that are intact.
    #[inline(never)]
    pub fn verify<'a>(
        &'a self,
        cursor: &'a mut VerifyCursor,
        max_bytes: usize,
    ) -> LocalBoxFuture<'a, VerifyOutcome> {
        Box::pin(async move {
            if cursor.offset < self.start_offset() {
                *cursor = VerifyCursor::new(self.start_offset());
            }
            // A truncation changes the generation of the active segment.
            let version = || {
                let core = self.cell.core.borrow();
                (core.swaps(), core.active().id.generation)
            };
            let (start, before) = (*cursor, version());
            let outcome = match self.verify_batches(cursor, max_bytes).await {
                Ok(file_bytes) => match self.verify_aborted(start.offset..cursor.offset).await {
                    Ok(()) => VerifyOutcome::Intact { file_bytes },
                    Err(outcome) => outcome,
                },
                Err(cause) if cause.is_corruption() => {
                    VerifyOutcome::Corrupt { below: Offset(cursor.offset.0 + 1), cause }
                }
                Err(cause) => VerifyOutcome::Inconclusive(cause),
            };
            // Files that were deleted or replaced in the meantime are not corrupt.
            let has_changed = self.is_gone() || start.offset < self.start_offset() || version() != before;
            let outcome = match outcome {
                VerifyOutcome::Corrupt { cause, .. } if has_changed => VerifyOutcome::Inconclusive(cause),
                outcome => outcome,
            };
            if matches!(outcome, VerifyOutcome::Inconclusive(_)) {
                *cursor = start;
            }
            outcome
        })
    }

    /// Verifies batches of one segment, and returns the bytes read from its file.
    async fn verify_batches(
        &self,
        cursor: &mut VerifyCursor,
        max_bytes: usize,
    ) -> Result<usize, StorageError> {
        let (LogPosition { segment, position }, mut expected) = self.locate(cursor).await?;
        let end = {
            let core = self.cell.core.borrow();
            core.flushed_bytes(core.segment(segment).ok_or(StorageError::Gone)?)
        };
        let reader = SegmentReader::new(self, segment, end);
        let mut stored =
            StoredBytes { log: self, segment, position, end, window: Bytes::new(), file_bytes: 0 };
        stored.fill(max_bytes.max(HEADER_LEN)).await?;
        loop {
            let position = stored.position;
            let header =
                BatchHeader::peek(&stored.window).map_err(|error| reader.corruption(position, &error))?;
            reader.check_header(position, &header, expected)?;
            if header.size as u64 > end - position {
                return Err(reader.corruption(position, &"batch extends beyond the end of the segment"));
            }
            let mut crc = IncrementalCrc::default();
            stored.take(CRC_COVERS_FROM);
            while let remaining @ 1.. = header.size - (stored.position - position) as usize {
                if stored.window.is_empty() {
                    stored.fill(remaining.min(VALIDATION_READ_BYTES)).await?;
                }
                crc.update(&stored.take(remaining));
            }
            crc.finish(&header).map_err(|error| reader.corruption(position, &error))?;
            expected = Some(header.next_offset());
            let at = Some(LogPosition { segment, position: stored.position });
            *cursor = VerifyCursor { offset: Offset(header.next_offset()), at };
            if stored.window.len() < HEADER_LEN {
                return Ok(stored.file_bytes);
            }
            reactor::yield_if_needed().await;
        }
    }

    /// Returns the position of the batch at `cursor`, and its base offset if that is known.
    async fn locate(&self, cursor: &VerifyCursor) -> Result<(LogPosition, Option<i64>), StorageError> {
        let segment = {
            let core = self.cell.core.borrow();
            if cursor.offset >= core.flushed {
                return Err(StorageError::OffsetOutOfRange { start: core.start, end: core.flushed });
            }
            core.segments[core.segment_index(cursor.offset)].id
        };
        let first = (cursor.offset == segment.offset()).then_some(LogPosition { segment, position: 0 });
        if let Some(at) = first.or(cursor.at).filter(|at| at.segment == segment) {
            return Ok((at, Some(cursor.offset.0)));
        }
        match self.with_uncommitted().read(cursor.offset, 1, Offset::MAX).await {
            Ok(read) => Ok((read.at.map(ReadPosition::log_position).ok_or(StorageError::Gone)?, None)),
            Err(ReadError::Storage(cause)) => Err(cause),
            Err(ReadError::Gone | ReadError::OffsetOutOfRange { .. }) => Err(StorageError::Gone),
        }
    }

    async fn verify_aborted(&self, Range { start, end }: Range<Offset>) -> Result<(), VerifyOutcome> {
        let next_file = |at: i64| -> Option<AbortedFile> {
            let core = self.cell.core.borrow();
            let files = &core.transactions.as_ref()?.files;
            files.get(files.partition_point(|file| file.end_offset <= at)).copied()
        };
        let mut at = start.0;
        while let Some(file) = next_file(at).filter(|file| file.end_offset <= end.0) {
            let length = u64::from(file.count) * aborted_file::ENTRY_BYTES as u64;
            let path = aborted_file::path(&self.dir(), file.number);
            let cause = match self.read_from_device(&path, 0..length).await {
                Ok(bytes) if wire::checksum::crc32c(&bytes) == file.crc => {
                    at = file.end_offset;
                    continue;
                }
                Ok(_) => StorageError::corrupt(path, "checksum mismatch"),
                Err(cause) => cause,
            };
            return Err(if cause.is_corruption() && next_file(at) == Some(file) {
                VerifyOutcome::Corrupt { below: Offset(file.end_offset), cause }
            } else {
                VerifyOutcome::Inconclusive(cause)
            });
        }
        Ok(())
    }

    /// Reads a range of a file, bypassing the page cache.
    async fn read_from_device(&self, path: &Path, range: Range<u64>) -> Result<Bytes, StorageError> {
        if range.is_empty() {
            return Ok(Bytes::new());
        }
        let options = OpenOptions::new().read(true).direct(self.store.options.direct == DirectIo::Required);
        let file = File::open(path, &options).await.map_err(StorageError::io("open", path))?;
        let (skipped, length) = ((range.start % BLOCK) as usize, (range.end - range.start) as usize);
        let aligned_length = (skipped + length).next_multiple_of(BLOCK as usize);
        let (read, bytes) = file
            .read_at(reactor::aligned(aligned_length), aligned_length, range.start - skipped as u64)
            .await;
        if read.map_err(StorageError::io("read", path))? < skipped + length {
            return Err(StorageError::corrupt(path, "unexpected end of file"));
        }
        Ok(bytes.freeze().slice(skipped..skipped + length))
    }
}

/// Reads a segment sequentially: from the device as far as it has been synced, and then from memory.
///
/// The writeback of unsynced bytes may have failed without being noticed yet, and is then repeated.
struct StoredBytes<'a> {
    log: &'a Log,
    segment: SegmentId,
    /// The position of the first byte in `window`.
    position: u64,
    end: u64,
    window: Bytes,
    /// The total bytes read from the device.
    file_bytes: usize,
}

impl StoredBytes<'_> {
    /// Reads the next `length` bytes into the empty window, or fewer at the end of the segment.
    async fn fill(&mut self, length: usize) -> Result<(), StorageError> {
        let end = self.end.min(self.position + length as u64).max(self.position);
        let (split, unwritten) = {
            let core = self.log.cell.core.borrow();
            let segment = core.segment(self.segment).ok_or(StorageError::Gone)?;
            let split = segment.synced.clamp(self.position, end);
            (split, core.cached_bytes(self.segment, split, end).concat())
        };
        // The log was truncated, or it is offline and its unwritten bytes have been salvaged.
        if (unwritten.len() as u64) < end - split {
            return Err(StorageError::Gone);
        }
        let path = segment_path(&self.log.dir(), self.segment, "log");
        let written = self.log.read_from_device(&path, self.position..split).await?;
        self.file_bytes += written.len();
        self.window = if unwritten.is_empty() { written } else { [&written[..], &unwritten].concat().into() };
        Ok(())
    }

    /// Removes up to `length` bytes from the front of the window.
    fn take(&mut self, length: usize) -> Bytes {
        let taken = self.window.split_to(length.min(self.window.len()));
        self.position += taken.len() as u64;
        taken
    }
}
