//! Appends to a *mirror*: a read-only topic whose records keep the offsets that they have in another log.
//!
//! A mirror has no producer state and no open transaction. Committed batches are stored without their producer,
//! and every marker becomes a commit marker without a producer, which clients skip in both isolation levels. Offsets
//! without records are covered by empty batches, as after compaction. The log end offset is the only record of
//! progress, so a writer can stop at any point.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::rc::Rc;

use bytes::Bytes;
use reactor::resource::ClientKey;
use storage::{Purpose, Weight};
use wire::kafka::ErrorCode;
use wire::kafka::batch_rewriter::empty_batch;
use wire::kafka::marker::TransactionResult;
use wire::kafka::record_batch::{
    Batch, BatchError, BatchHeader, CRC_COVERS_FROM, IncrementalCrc, NO_PRODUCER_ID, NO_SEQUENCE,
    NO_TIMESTAMP,
};

use super::{AppendHandle, AppendOptions, Leadership, Partition};
use crate::Acks;
use crate::error_codes::AppendError;
use crate::validate::PreparedBatch;

/// The most offsets that one empty batch covers.
const HOLE_OFFSETS_MAX: i64 = i32::MAX as i64;
/// The most offsets between two batches. It bounds the number of empty batches that a corrupt offset can cause.
const GAP_OFFSETS_MAX: i64 = 1 << 44;
/// The bytes that are checksummed between two yields.
const CRC_STEP_BYTES: usize = 1 << 20;

/// The reason why a mirror did not accept a change.
#[derive(Debug, Clone, thiserror::Error)]
pub enum MirrorError {
    /// The log rejected the batch, the leadership has ended, or the topic is no longer a mirror.
    #[error("the append failed: {}", .0.message().unwrap_or_else(|| .0.code().to_string()))]
    Append(AppendError),
    /// The log start offset could not be advanced.
    #[error("advancing the log start offset failed with {0}")]
    Start(ErrorCode),
    /// The batch is invalid.
    #[error(transparent)]
    Corrupt(#[from] BatchError),
    /// The batch has offsets on both sides of the log end offset.
    #[error("the batch at offset {base_offset} overlaps the end of the mirror at offset {end}")]
    Overlap {
        /// The base offset of the batch.
        base_offset: i64,
        /// The log end offset.
        end: i64,
    },
    /// The offset is implausibly far above the log end offset.
    #[error("offset {offset} is too far above the end of the mirror")]
    Gap {
        /// The requested offset.
        offset: i64,
    },
}

/// Writes one partition of a mirror, for as long as the leadership in which it was created lasts.
pub struct MirrorWriter {
    partition: Rc<Partition>,
    leadership: Leadership,
    last_append: Option<AppendHandle>,
}

/// Recognizes the batches of aborted transactions, as a `read_committed` consumer does.
pub struct AbortedBatches {
    /// The producer ID and first offset of the transactions that have not begun yet, the earliest last.
    upcoming: Vec<(i64, i64)>,
    aborting: BTreeSet<i64>,
}

impl AbortedBatches {
    /// Creates a filter from the producer ID and first offset of each aborted transaction.
    pub fn new(transactions: impl IntoIterator<Item = (i64, i64)>) -> Self {
        let mut upcoming: Vec<_> = transactions.into_iter().collect();
        upcoming.sort_unstable_by_key(|(_, first_offset)| Reverse(*first_offset));
        Self { upcoming, aborting: BTreeSet::new() }
    }

    /// Returns whether a batch holds aborted records. Call this for every batch, including markers, in log order.
    pub fn is_aborted(&mut self, header: &BatchHeader) -> bool {
        while let Some((producer, _)) = self.upcoming.pop_if(|(_, first)| *first <= header.last_offset()) {
            self.aborting.insert(producer);
        }
        if header.attributes.is_control() {
            self.aborting.remove(&header.producer_id);
        }
        header.attributes.is_transactional() && self.aborting.contains(&header.producer_id)
    }
}

impl MirrorWriter {
    /// Creates a writer for the partition's current leadership.
    pub fn new(partition: Rc<Partition>) -> Self {
        Self { leadership: partition.leadership(), partition, last_append: None }
    }

    /// Returns the log end offset, from which copying continues.
    pub fn end(&self) -> i64 {
        self.partition.log.end_offset().0
    }

    /// Returns the header with which a mirror stores a batch of records.
    ///
    /// `keeps_flags` says that the source has sent its [hidden records](wire::kafka::hidden). Otherwise the flags
    /// mean nothing, because Kafka stores those bits as its producers set them.
    pub fn stored_header(original: &BatchHeader, keeps_flags: bool) -> BatchHeader {
        let attributes = original.attributes.without_transaction();
        let header = BatchHeader {
            attributes: if keeps_flags { attributes } else { attributes.without_flags() },
            producer_id: NO_PRODUCER_ID,
            producer_epoch: -1,
            base_sequence: NO_SEQUENCE,
            ..*original
        };
        BatchHeader { crc: storage::crc_with_header(&header, original), ..header }
    }

    /// Verifies the CRC of a batch and stages it at its own base offset. The caller leaves out aborted batches.
    /// A batch without records, or one below the log end offset, is ignored. For `keeps_flags`, see
    /// [`Self::stored_header`].
    pub async fn append(&mut self, batch: &Batch, keeps_flags: bool) -> Result<(), MirrorError> {
        let original = &batch.header;
        let mut crc = IncrementalCrc::default();
        for chunk in batch.bytes[CRC_COVERS_FROM..].chunks(CRC_STEP_BYTES) {
            crc.update(chunk);
            reactor::yield_if_needed().await;
        }
        crc.finish(original)?;
        let (base_offset, end) = (original.base_offset, self.end());
        if original.record_count == 0 || original.next_offset() <= end {
            return Ok(());
        }
        if base_offset < end {
            return Err(MirrorError::Overlap { base_offset, end });
        }
        if original.attributes.is_control() {
            return self.append_marker(original.last_offset(), original.max_timestamp).await;
        }
        self.append_hole(base_offset).await?;
        self.stage(base_offset, batch.bytes.clone(), Self::stored_header(original, keeps_flags)).await
    }

    /// Advances the log end offset to `end` without adding records. The last offset gets a marker, because some
    /// clients do not advance past an empty batch at the end of a log.
    pub async fn advance_to(&mut self, end: i64) -> Result<(), MirrorError> {
        if end <= self.end() { Ok(()) } else { self.append_marker(end - 1, NO_TIMESTAMP).await }
    }

    /// Waits until everything that this writer has staged is below the high watermark.
    pub async fn commit(&mut self) -> Result<(), MirrorError> {
        let Some(appended) = self.last_append else { return Ok(()) };
        self.partition.wait_for_acks(appended).await.map_err(MirrorError::Append)
    }

    /// Commits, and then advances the log start offset to `start`, but not beyond the high watermark.
    pub async fn advance_start(&mut self, start: i64) -> Result<(), MirrorError> {
        self.commit().await?;
        if !self.is_current() {
            return Err(MirrorError::Append(AppendError::NotLeader));
        }
        let start = start.min(self.partition.high_watermark());
        if start > self.partition.log.start_offset().0 {
            self.partition.advance_log_start(start).await.map_err(MirrorError::Start)?;
        }
        Ok(())
    }

    /// Returns whether the leadership still lasts and the topic is still a mirror.
    pub fn is_current(&self) -> bool {
        self.partition.leadership() == self.leadership && self.partition.is_mirror()
    }

    async fn append_marker(&mut self, offset: i64, timestamp: i64) -> Result<(), MirrorError> {
        self.append_hole(offset).await?;
        let marker = TransactionResult::Commit.to_marker(NO_PRODUCER_ID, -1, -1, timestamp)?;
        let header = BatchHeader::parse(&marker)?;
        self.stage(offset, marker, header).await
    }

    /// Covers the offsets from the log end offset up to `offset` with empty batches.
    async fn append_hole(&mut self, offset: i64) -> Result<(), MirrorError> {
        if offset - self.end() > GAP_OFFSETS_MAX {
            return Err(MirrorError::Gap { offset });
        }
        while self.end() < offset {
            let end = self.end();
            let hole = empty_batch(end, ((offset - end).min(HOLE_OFFSETS_MAX) - 1) as i32, -1);
            self.stage(end, Bytes::copy_from_slice(&hole), BatchHeader::parse(&hole)?).await?;
            reactor::yield_if_needed().await;
        }
        Ok(())
    }

    /// Stages a batch if, at that moment, the topic is a mirror that ends at `offset`. This check is what fences a
    /// writer when the topic becomes writable.
    async fn stage(&mut self, offset: i64, bytes: Bytes, header: BatchHeader) -> Result<(), MirrorError> {
        let options = AppendOptions::new(ClientKey::UNKNOWN, Weight::Heavy, Acks::All, Purpose::Data);
        let batch = PreparedBatch::internal(bytes, header);
        let is_next = || self.is_current() && self.end() == offset;
        let staged = self.partition.append_as(true, &batch, options, is_next).await;
        let appended = staged.map_err(MirrorError::Append)?;
        assert_eq!(appended.base_offset.0, offset, "a mirrored batch must keep its offset");
        self.last_append = Some(appended);
        Ok(())
    }
}

impl Partition {
    /// Returns whether the topic is a mirror, which only a [`MirrorWriter`] may change.
    pub fn is_mirror(&self) -> bool {
        self.config.borrow().is_mirror()
    }
}
