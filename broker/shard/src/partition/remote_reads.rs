//! Reads of the offsets below the local log start, whose records are only in object storage.
//!
//! Such a read fails with a retriable error, never with `OFFSET_OUT_OF_RANGE`, on which consumers skip records.

use std::rc::Rc;

use bytes::Bytes;
use storage::{ReadOrigin, ReadPart, ReadSource};
use wire::kafka::ErrorCode;
use wire::kafka::fetch::AbortedTransaction;
use wire::kafka::record_batch::{Batch, BatchError, BatchHeader, Batches};

use super::filtering::filler_batch;
use super::{Isolation, Partition, ReadOutcome, Role};
use crate::limits::REMOTE_BRIEF_WAIT_MAX;
use crate::remote::{CachedBlock, RemoteLog, RemoteReader};

/// Consecutive whole batches of a block.
struct Slice {
    batches: Bytes,
    first_batch_bytes: usize,
    /// The offset after the last batch.
    end: i64,
}

impl Partition {
    /// Returns whether `offset` is in the log, but no longer on the local disk.
    pub fn is_remote(&self, offset: i64) -> bool {
        offset < self.log.start_offset().0 && offset >= self.log_start_offset()
    }

    /// Waits until a read of `offset` needs no download. Unlike this call, a read of tiered records that are not
    /// cached returns at once, without records.
    ///
    /// # Errors
    /// Fails with a retriable error if the download fails or takes too long.
    pub async fn wait_for_download(&self, offset: i64) -> Result<(), ErrorCode> {
        if self.is_remote(offset) {
            Box::pin(self.remote_log(offset)?.block(offset)).await?;
        }
        Ok(())
    }

    /// Like [`Self::wait_for_download`], but returns `false` after a short time. The download continues.
    pub async fn wait_briefly_for_download(&self, offset: i64) -> Result<bool, ErrorCode> {
        if !self.is_remote(offset) {
            return Ok(true);
        }
        let waited = Box::pin(reactor::timeout(REMOTE_BRIEF_WAIT_MAX, self.wait_for_download(offset))).await;
        Ok(waited.ok().transpose()?.is_some())
    }

    /// Returns whether the tiered record at `offset`, which `producer_id` wrote in a transaction, was aborted.
    pub async fn is_remote_record_aborted(&self, producer_id: i64, offset: i64) -> Result<bool, ErrorCode> {
        let block = self.remote_log(offset)?.block(offset).await?;
        let mut own = block.aborted.iter().filter(|aborted| aborted.producer_id == producer_id);
        Ok(own.any(|aborted| (aborted.first_offset..aborted.marker_offset).contains(&offset)))
    }

    pub(crate) fn set_remote_reader(&self, reader: &Rc<RemoteReader>) {
        self.remote_reader.get_or_init(|| Rc::clone(reader));
    }

    /// Returns the tiered records, provided that they reach beyond `offset`.
    pub(super) fn remote_log(&self, offset: i64) -> Result<RemoteLog, ErrorCode> {
        let cause = match (self.remote_reader.get(), self.remote_pointer()) {
            (Some(reader), Some(pointer)) if offset < pointer.end => {
                return Ok(RemoteLog {
                    reader: Rc::clone(reader),
                    history: (self.id, pointer.base_sequence),
                    manifest: pointer.manifest.clone(),
                    end: pointer.end,
                    local: self.log.clone(),
                });
            }
            // A follower can learn its local log start before the pointer.
            _ if self.leadership().role != Role::Leader => return Err(ErrorCode::NotLeaderOrFollower),
            (None, _) => "remote.log.storage.url is not set on this node",
            (Some(reader), _) => {
                reader.measure(|metrics| metrics.remote_read_errors.add(1));
                "the cluster metadata is older than the local log; see `corelane remote status`"
            }
        };
        if self.should_log_error() {
            tracing::error!(partition = %self.log.name(), offset, cause, "failed to read tiered records");
        }
        Err(ErrorCode::KafkaStorageError)
    }

    /// Returns the cached block that covers `offset`, if that offset is remote.
    pub(super) fn cached_block(&self, offset: i64) -> Option<Rc<CachedBlock>> {
        self.is_remote(offset).then(|| self.remote_log(offset).ok()?.cached(offset))?
    }

    /// Returns the leader epoch of a remote offset if it is known without a download.
    pub(super) fn remote_epoch_at(&self, offset: i64) -> Option<i32> {
        let found = slice(&*self.cached_block(offset)?, offset, i64::MAX, 1).ok()?;
        Some(BatchHeader::parse(&found.batches).ok()?.partition_leader_epoch)
    }

    /// Implements [`Self::read_stored`] for a remote offset. Watchers are woken when a missing block arrives.
    pub(super) fn read_remote(
        &self,
        isolation: Isolation,
        offset: i64,
        bytes_max: usize,
    ) -> Result<ReadOutcome, ErrorCode> {
        let remote = self.remote_log(offset)?;
        let Some(block) = remote.try_block(offset)? else { return Ok(self.empty_outcome()) };
        let Slice { batches, first_batch_bytes, end } =
            slice(&block, offset, self.visible_end(isolation).0, bytes_max)
                .map_err(|_| ErrorCode::KafkaStorageError)?;
        if batches.is_empty() {
            return Ok(self.empty_outcome());
        }
        if end == block.offsets.end {
            remote.read_ahead(end);
        }
        remote.reader.measure(|metrics| metrics.remote_read_bytes.add(batches.len() as u64));
        let aborted = if isolation == Isolation::Committed { &block.aborted[..] } else { &[] };
        let aborted = aborted
            .iter()
            .filter(|aborted| aborted.first_offset < end && aborted.marker_offset >= offset)
            .map(|aborted| AbortedTransaction {
                producer_id: aborted.producer_id,
                first_offset: aborted.first_offset,
            })
            .collect();
        Ok(ReadOutcome {
            has_more: end < self.visible_end(isolation).0,
            aborted,
            bytes: batches.len(),
            first_batch_bytes,
            origin: ReadOrigin::new(ReadSource::Remote, batches.len()),
            parts: vec![ReadPart::Memory(batches)],
            is_truncated: true,
            ..self.empty_outcome()
        })
    }

    /// Implements [`Self::read_raw`] for a remote offset.
    pub(super) async fn read_remote_raw(
        &self,
        offset: i64,
        bytes_max: usize,
    ) -> Result<Vec<Batch>, ErrorCode> {
        let block = self.remote_log(offset)?.block(offset).await?;
        slice(&block, offset, self.high_watermark(), bytes_max)
            .and_then(|found| Batches::new(found.batches).collect())
            .map_err(|_| ErrorCode::KafkaStorageError)
    }
}

/// Returns the batch that ends after `offset`, and those after it that fit in `bytes_max`. All start below `below`.
fn slice(block: &CachedBlock, offset: i64, below: i64, bytes_max: usize) -> Result<Slice, BatchError> {
    if block.batches.is_empty() {
        let end = block.offsets.end.min(below);
        let batches = filler_batch(end - 1, -1)?;
        return Ok(Slice { first_batch_bytes: batches.len(), batches, end });
    }
    let (mut range, mut first_batch_bytes, mut end) = (0..0, 0, offset);
    while range.end < block.batches.len() {
        let header = BatchHeader::parse(&block.batches[range.end..])?;
        if header.base_offset >= below || (!range.is_empty() && range.len() + header.size > bytes_max) {
            break;
        }
        if header.next_offset() <= offset {
            range.start += header.size;
        } else if range.is_empty() {
            first_batch_bytes = header.size;
        }
        (range.end, end) = (range.end + header.size, header.next_offset());
    }
    // A response is charged only for its own bytes, so a small one must not keep an evicted block in memory.
    let batches = if range.len() >= block.batches.len() * 3 / 4 {
        block.batches.slice(range)
    } else {
        Bytes::copy_from_slice(&block.batches[range])
    };
    Ok(Slice { batches, first_batch_bytes, end })
}
