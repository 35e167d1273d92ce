//! Removes from a read the records that its consumer must not see: [hidden records](wire::kafka::hidden), and those
//! that do not match its [`Filter`].
//!
//! The result depends only on the stored bytes and the filter, so every replica returns the same. A batch keeps its
//! offsets and its codec, as after compaction. A batch without a visible record is left out, and transaction
//! markers are always kept. If nothing at all is visible, the result is one empty batch, the *filler*, which moves
//! the consumer past the records that were scanned.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::ops::Range;

use broker_filter::Filter;
use bytes::Bytes;
use reactor::YieldBudget;
use reactor::injected_bugs::{InjectedBug, is_injected};
use storage::{LogRead, ReadPart};
use wire::kafka::ErrorCode;
use wire::kafka::batch_rewriter::empty_batch;
use wire::kafka::hidden::is_hidden;
use wire::kafka::record_batch::{Batch, BatchError, BatchHeader, Batches, HEADER_LEN};

use super::{Partition, ReadOutcome, ReadSpec};
use crate::batch_codec::{self, DecodedBatch, RECORDS_PER_YIELD};

/// The bytes that one read scans for a visible record before it returns a filler.
const SCAN_BYTES_MAX: usize = 8 << 20;
/// The size of the reads that follow one without a visible record.
const SCAN_STEP_BYTES: usize = 512 << 10;
/// The number of invisible ranges that a partition remembers.
const INVISIBLE_RANGES_MAX: usize = 64;

/// The ranges of offsets in which recent reads found nothing visible, each with the fingerprint of the read's
/// filter. The most recent is last.
///
/// A waiting fetch reads from its fetch offset whenever the log grows, and some clients do not advance past a
/// filler. Without this cache, they would scan the same records again and again.
#[derive(Default)]
pub(super) struct InvisibleRanges(RefCell<VecDeque<(Option<u64>, Range<i64>)>>);

/// What a consumer gets of the batches of one read.
#[derive(Default)]
struct VisibleBatches {
    bytes: Vec<u8>,
    first_batch_bytes: usize,
    /// The offset after the last batch that was examined.
    end: i64,
}

impl InvisibleRanges {
    /// Returns the offset up to which nothing is known to be visible from `offset` on.
    fn end_from(&self, filter: Option<u64>, offset: i64) -> i64 {
        let ranges = self.0.borrow();
        let containing = ranges.iter().filter(|(id, range)| *id == filter && range.contains(&offset));
        containing.map(|(_, range)| range.end).max().unwrap_or(offset)
    }

    fn insert(&self, filter: Option<u64>, mut new: Range<i64>) {
        let mut ranges = self.0.borrow_mut();
        ranges.retain(|(id, range)| {
            let is_adjacent = *id == filter && range.start <= new.end && new.start <= range.end;
            if is_adjacent {
                new = new.start.min(range.start)..new.end.max(range.end);
            }
            !is_adjacent
        });
        if ranges.len() == INVISIBLE_RANGES_MAX {
            ranges.pop_front();
        }
        ranges.push_back((filter, new));
    }

    /// Forgets everything, because the log may be truncated.
    pub(super) fn clear(&self) {
        self.0.take();
    }
}

impl Partition {
    /// Returns whether a read from `offset` may contain flagged batches, and therefore goes through memory.
    pub fn has_flagged_batches_from(&self, offset: i64) -> bool {
        self.log.flagged_offsets().is_some_and(|flagged| offset < flagged.end.0)
            && !(self.leadership().role == super::Role::Follower
                && is_injected(InjectedBug::FollowerShowsHidden))
    }

    /// Returns whether a read has records to examine, which it may have to leave out.
    pub(crate) fn must_filter(&self, spec: &ReadSpec, filter: Option<&Filter>) -> bool {
        (filter.is_some() || self.has_flagged_batches_from(spec.fetch_offset))
            && spec.fetch_offset < self.visible_end(spec.isolation).0
    }

    /// Like [`Self::read_stored`], but returns only the records that are visible and match `filter`.
    pub(super) async fn read_visible(
        &self,
        spec: &ReadSpec,
        bytes_max: usize,
        filter: Option<&Filter>,
    ) -> ReadOutcome {
        let (fingerprint, leadership) = (filter.map(Filter::fingerprint), self.leadership());
        let visible_end = self.visible_end(spec.isolation).0;
        // A filler covers at most `i32::MAX` offsets.
        let scan_end = visible_end.min(spec.fetch_offset.saturating_add(i32::MAX.into()));
        let mut offset = self.invisible.end_from(fingerprint, spec.fetch_offset).min(scan_end);
        let mut scanned_bytes = 0;
        while offset < scan_end && scanned_bytes < SCAN_BYTES_MAX {
            let read_bytes = if scanned_bytes == 0 { bytes_max } else { SCAN_STEP_BYTES };
            let mut outcome = self.read_stored(spec, offset, read_bytes).await;
            if outcome.error != ErrorCode::None {
                return outcome;
            }
            let read = LogRead {
                parts: std::mem::take(&mut outcome.parts),
                bytes: outcome.bytes,
                ..LogRead::default()
            };
            let Ok(stored) = read.into_bytes().await else {
                return ReadOutcome::failed(ErrorCode::KafkaStorageError);
            };
            let stored_bytes = stored.len();
            scanned_bytes += stored_bytes;
            let Ok(visible) = self.visible_batches(stored, offset, bytes_max, filter).await else {
                return ReadOutcome::failed(ErrorCode::CorruptMessage);
            };
            self.traffic.add_filtered_read(stored_bytes, visible.bytes.len());
            if self.leadership() != leadership {
                return ReadOutcome::failed(ErrorCode::NotLeaderOrFollower);
            }
            if !visible.bytes.is_empty() {
                return ReadOutcome {
                    bytes: visible.bytes.len(),
                    parts: vec![ReadPart::Memory(visible.bytes.into_boxed_slice().into())],
                    first_batch_bytes: visible.first_batch_bytes,
                    position: None,
                    is_truncated: visible.end < visible_end,
                    ..outcome
                };
            }
            if visible.end == offset {
                break;
            }
            offset = visible.end;
            self.invisible.insert(fingerprint, spec.fetch_offset..offset);
        }
        self.filler(spec.fetch_offset..offset.min(scan_end), offset < visible_end)
    }

    /// Returns the outcome for a range without visible records. `has_more` says whether records follow it.
    fn filler(&self, offsets: Range<i64>, has_more: bool) -> ReadOutcome {
        if offsets.is_empty() {
            return self.empty_outcome();
        }
        // A consumer validates its position with the epoch of the last offset that it has passed.
        let epoch = self.epoch_at(offsets.end - 1);
        let batch = empty_batch(offsets.start, (offsets.end - 1 - offsets.start) as i32, epoch);
        ReadOutcome {
            parts: vec![ReadPart::Memory(Bytes::copy_from_slice(&batch))],
            bytes: batch.len(),
            first_batch_bytes: batch.len(),
            is_filler: true,
            is_truncated: has_more,
            ..self.empty_outcome()
        }
    }

    /// Filters the whole batches in `stored`, until about `bytes_max` bytes are visible.
    async fn visible_batches(
        &self,
        stored: Bytes,
        from: i64,
        bytes_max: usize,
        filter: Option<&Filter>,
    ) -> Result<VisibleBatches, BatchError> {
        let mut visible = VisibleBatches { end: from, ..VisibleBatches::default() };
        let mut budget = YieldBudget::every(RECORDS_PER_YIELD);
        for batch in Batches::new(stored) {
            let batch = batch?;
            let end = batch.header.next_offset();
            if let Some(Batch { header, bytes }) =
                self.visible_batch(batch, from, filter, &mut budget).await?
            {
                if visible.bytes.is_empty() {
                    visible.first_batch_bytes = bytes.len();
                } else if visible.bytes.len() + bytes.len() > bytes_max {
                    break;
                }
                visible.bytes.extend_from_slice(&header.to_bytes());
                visible.bytes.extend_from_slice(&bytes[HEADER_LEN..]);
            }
            visible.end = end;
            budget.step().await;
        }
        Ok(visible)
    }

    /// Returns what a consumer may see of a batch, or `None` if that is no record from the offset `from` on. The
    /// header of the result replaces the one in its bytes.
    async fn visible_batch(
        &self,
        batch: Batch,
        from: i64,
        filter: Option<&Filter>,
        budget: &mut YieldBudget,
    ) -> Result<Option<Batch>, BatchError> {
        let stored = batch.header;
        let mut header = BatchHeader { attributes: stored.attributes.without_flags(), ..stored };
        if stored.is_empty_batch() {
            return Ok(None);
        }
        if !stored.attributes.is_control() && (filter.is_some() || stored.attributes.has_hidden_records()) {
            let decoded = DecodedBatch::new(&self.store, &batch).await?;
            let (mut buffer, mut last_offset) = (batch_codec::batch_buffer(0), -1);
            header.record_count = 0;
            for record in decoded.records() {
                let record = record?;
                if !is_hidden(&stored, &record) && filter.is_none_or(|filter| filter.matches(&record)) {
                    buffer.extend_from_slice(record.encoded);
                    (header.record_count, last_offset) = (header.record_count + 1, record.offset);
                }
                budget.step().await;
            }
            if last_offset < from {
                return Ok(None);
            }
            if header.record_count < stored.record_count {
                return batch_codec::encode(header, buffer).await.map(Some);
            }
        }
        if header != stored {
            header.crc = storage::crc_with_header(&header, &stored);
        }
        Ok(Some(Batch { header, bytes: batch.bytes }))
    }
}
