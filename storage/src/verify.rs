//! Verifies, one range at a time, that the device really holds a log's data.
//!
//! A normal read cannot do this. It validates bytes only the first time, and may take them from memory, from
//! the page cache, or from an open file that has been unlinked.

use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use reactor::{File, OpenOptions};
use wire::kafka::record_batch::{Batch, Batches};

use crate::error::{ReadError, StorageError};
use crate::limits::BLOCK;
use crate::log_state::tail::LogPosition;
use crate::log_state::transactions::AbortedFile;
use crate::options::DirectIo;
use crate::read::parts::ReadPosition;
use crate::segments::aborted_file;
use crate::segments::segment_reader::SegmentReader;
use crate::shard_state::cold_segments::segment_path;
use crate::shard_state::handle::Log;
use crate::types::Offset;

/// The result of verifying one range of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VerifyOutcome {
    /// The range is intact. The next range starts at this offset.
    HealthyBelow(Offset),
    /// The range is corrupt, and the log start offset must reach at least this offset to remove the
    /// corruption.
    CorruptBelow(Offset),
    /// There is no result, because the log changed in the meantime or file descriptors are scarce.
    Inconclusive,
}

impl Log {
    /// Verifies the batches that [`read`](Self::read) would return, committed or not, and the aborted
    /// transaction files that end within them.
    ///
    /// It may go beyond `up_to` within committed data, because compaction may have merged the batches around
    /// that offset.
    #[inline(never)]
    pub fn verify(&self, from: Offset, max_bytes: usize, up_to: Offset) -> LocalBoxFuture<'_, VerifyOutcome> {
        Box::pin(async move {
            let swaps = self.cell.core.borrow().swaps();
            let verified = match self.verify_batches(from, max_bytes, up_to).await {
                Ok(VerifyOutcome::HealthyBelow(next)) => self.verify_aborted(from..next).await,
                Ok(other) => other,
                Err(ReadError::Storage(cause)) if cause.is_corruption() => {
                    VerifyOutcome::CorruptBelow(Offset(from.0 + 1))
                }
                Err(_) => VerifyOutcome::Inconclusive,
            };
            // Files that were deleted or replaced in the meantime are not corrupt.
            let has_changed =
                self.is_gone() || from < self.start_offset() || self.cell.core.borrow().swaps() != swaps;
            if has_changed && matches!(verified, VerifyOutcome::CorruptBelow(_)) {
                VerifyOutcome::Inconclusive
            } else {
                verified
            }
        })
    }

    async fn verify_batches(
        &self,
        from: Offset,
        max_bytes: usize,
        up_to: Offset,
    ) -> Result<VerifyOutcome, ReadError> {
        let read = self.with_uncommitted().read(from, max_bytes, up_to.max(self.high_watermark())).await?;
        let Some(LogPosition { segment, position }) = read.at.map(ReadPosition::log_position) else {
            return Ok(VerifyOutcome::Inconclusive);
        };
        let path = segment_path(&self.dir(), segment, "log");
        let expected = read.into_bytes().await.map_err(StorageError::io("read", &path))?;
        // Only the synced part can be compared, since the rest is yet to be written.
        let synced = self.cell.core.borrow().segment(segment).map_or(0, |segment| segment.synced);
        let stored =
            self.read_from_device(&path, position..synced.min(position + expected.len() as u64)).await?;
        let reader = SegmentReader::new(self, segment, synced);
        let mut stored = &stored[..];
        let mut next = None;
        for Batch { header, bytes } in Batches::new(expected).map_while(Result::ok) {
            let on_disk;
            (on_disk, stored) = stored.split_at(bytes.len().min(stored.len()));
            if !bytes.starts_with(on_disk)
                || reader.check_header(position, &header, next).is_err()
                || header.verify_crc(&bytes).is_err()
            {
                return Ok(VerifyOutcome::CorruptBelow(Offset(next.unwrap_or(from.0) + 1)));
            }
            next = Some(header.next_offset());
        }
        Ok(next.map_or(VerifyOutcome::CorruptBelow(Offset(from.0 + 1)), |next| {
            VerifyOutcome::HealthyBelow(Offset(next))
        }))
    }

    async fn verify_aborted(&self, Range { start, end }: Range<Offset>) -> VerifyOutcome {
        let next_file = |at: i64| -> Option<AbortedFile> {
            let core = self.cell.core.borrow();
            let files = &core.transactions.as_ref()?.files;
            files.get(files.partition_point(|file| file.end_offset <= at)).copied()
        };
        let mut at = start.0;
        while let Some(file) = next_file(at).filter(|file| file.end_offset <= end.0) {
            let length = u64::from(file.count) * aborted_file::ENTRY_BYTES as u64;
            match self.read_from_device(&aborted_file::path(&self.dir(), file.number), 0..length).await {
                Ok(bytes) if crc32c::crc32c(&bytes) == file.crc => at = file.end_offset,
                Err(cause) if !cause.is_corruption() => return VerifyOutcome::Inconclusive,
                _ if next_file(at) != Some(file) => return VerifyOutcome::Inconclusive,
                _ => return VerifyOutcome::CorruptBelow(Offset(file.end_offset)),
            }
        }
        VerifyOutcome::HealthyBelow(end)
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
