//! Removes from a read the records that its consumer must not see: [hidden records](wire::kafka::hidden), the half
//! messages in a parking topic, and records that do not match its [`Filter`].
//!
//! The result depends only on the topic's name, the stored bytes and the filter, so every replica returns the same.
//! Records keep their offsets and batches their codec, as after compaction. A batch without a visible record is left
//! out, and so are the transaction markers before the first visible record.
//!
//! If nothing is visible, the result is a *filler*, which moves the consumer past the records that were scanned. It
//! is a commit marker without a producer at the last of their offsets, and is never stored. An empty batch would not
//! do: librdkafka does not commit the offset after it, and some clients do not even advance past it.

use std::collections::BTreeMap;
use std::ops::Range;

use broker_filter::Filter;
use broker_metadata::topic_name::PARKING_SUFFIX;
use bytes::Bytes;
use reactor::YieldBudget;
use reactor::injected_bugs::{InjectedBug, is_injected};
use storage::{LogRead, ReadPart};
use wire::kafka::ErrorCode;
use wire::kafka::hidden::is_hidden;
use wire::kafka::marker::TransactionResult;
use wire::kafka::record_batch::{
    Batch, BatchError, BatchHeader, Batches, HEADER_LEN, NO_PRODUCER_ID, NO_TIMESTAMP,
};
use wire::kafka::record_view::{RecordHead, write_record};
use wire::kafka::reserved_headers::HALF;

use super::{Partition, ReadOutcome, ReadSpec};
use crate::batch_codec::{self, DecodedBatch, RECORDS_PER_YIELD};

/// The bytes that one read scans for a visible record before it returns a filler.
const SCAN_BYTES_MAX: usize = 8 << 20;
/// The size of the reads that follow one without a visible record.
const SCAN_STEP_BYTES: usize = 512 << 10;

/// The conditions that a record must meet besides not being hidden.
#[derive(Clone, Copy)]
struct Selection<'a> {
    filter: Option<&'a Filter>,
    /// The log start offset of the response. A view's consumer may be below it, and would not skip deleted records.
    log_start: i64,
}

/// What a consumer gets of the batches of one read.
#[derive(Default)]
struct VisibleBatches {
    bytes: Vec<u8>,
    first_batch_bytes: usize,
    /// The offset after the last batch in `bytes`.
    next_fetch_offset: i64,
    /// The offset after the last batch that was examined.
    end: i64,
    /// The offset of the last transaction marker that was left out, by producer ID.
    omitted_markers: BTreeMap<i64, i64>,
}

impl Partition {
    /// Returns whether a read from `offset` may contain flagged batches or parked half messages, and
    /// therefore goes through memory.
    pub fn has_flagged_batches_from(&self, offset: i64) -> bool {
        (self.is_parking || self.log.flagged_offsets().is_some_and(|flagged| offset < flagged.end.0))
            && !(self.leadership().role == super::Role::Follower
                && is_injected(InjectedBug::FollowerShowsHidden))
    }

    /// Returns whether a read has records to examine, which it may have to leave out. For tiered records,
    /// that is not known before they are downloaded.
    pub(crate) fn must_filter(&self, spec: &ReadSpec, filter: Option<&Filter>) -> bool {
        (filter.is_some()
            || (self.has_flagged_batches_from(spec.fetch_offset) && !spec.includes_hidden)
            || self.is_remote(spec.fetch_offset))
            && spec.fetch_offset < self.visible_end(spec.isolation).0
    }

    /// Like [`Self::read_stored`], but returns only the records that are visible and match `filter`.
    pub(super) async fn read_visible(
        &self,
        spec: &ReadSpec,
        bytes_max: usize,
        filter: Option<&Filter>,
    ) -> ReadOutcome {
        let is_plain = || {
            !self.is_parking && self.cached_block(spec.fetch_offset).is_some_and(|block| !block.is_flagged)
        };
        if filter.is_none() && (spec.includes_hidden || is_plain()) {
            return self.read_stored(spec, spec.fetch_offset, bytes_max).await;
        }
        let (fingerprint, leadership) = (filter.map(Filter::fingerprint), self.leadership());
        let visible_end = self.visible_end(spec.isolation).0;
        let mut offset = self.invisible.end_from(fingerprint, spec.fetch_offset);
        let mut scanned_bytes = 0;
        while offset < visible_end && scanned_bytes < SCAN_BYTES_MAX {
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
            let selection = Selection { filter, log_start: outcome.log_start_offset };
            let Ok(visible) = self.visible_batches(stored, offset, bytes_max, selection).await else {
                return ReadOutcome::failed(ErrorCode::CorruptMessage);
            };
            self.traffic.add_filtered_read(stored_bytes, visible.bytes.len());
            if self.leadership() != leadership {
                return ReadOutcome::failed(ErrorCode::NotLeaderOrFollower);
            }
            if !visible.bytes.is_empty() {
                self.invisible.insert(fingerprint, visible.next_fetch_offset..visible.end, false);
                // Without its marker, an aborted transaction would seem to include its producer's later records.
                let mut aborted = outcome.aborted.into_vec();
                aborted.retain(|transaction| {
                    let marker = visible.omitted_markers.get(&transaction.producer_id);
                    marker.is_none_or(|marker| *marker < transaction.first_offset)
                });
                return ReadOutcome {
                    aborted: aborted.into(),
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
            self.invisible.insert(
                fingerprint,
                spec.fetch_offset..visible.end,
                scanned_bytes >= SCAN_BYTES_MAX,
            );
            offset = self.invisible.end_from(fingerprint, spec.fetch_offset);
        }
        self.filler(spec.fetch_offset..offset.min(visible_end), offset < visible_end)
    }

    /// Returns the outcome for a range without visible records. `has_more` says whether records follow it.
    pub(crate) fn filler(&self, offsets: Range<i64>, has_more: bool) -> ReadOutcome {
        if offsets.is_empty() {
            return self.empty_outcome();
        }
        // A consumer validates its position with the epoch of the last offset that it has passed.
        let last = offsets.end - i64::from(!is_injected(InjectedBug::FillerSkipsRecord));
        let Ok(batch) = filler_batch(last, self.epoch_at(offsets.end - 1)) else {
            return ReadOutcome::failed(ErrorCode::UnknownServerError);
        };
        ReadOutcome {
            bytes: batch.len(),
            first_batch_bytes: batch.len(),
            parts: vec![ReadPart::Memory(batch)],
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
        selection: Selection<'_>,
    ) -> Result<VisibleBatches, BatchError> {
        let mut visible = VisibleBatches { end: from, ..VisibleBatches::default() };
        let mut budget = YieldBudget::every(RECORDS_PER_YIELD);
        for batch in Batches::new(stored) {
            let batch = batch?;
            let end = batch.header.next_offset();
            if batch.header.attributes.is_control() && visible.bytes.is_empty() {
                visible.omitted_markers.insert(batch.header.producer_id, batch.header.base_offset);
            } else if let Some(Batch { header, bytes }) =
                self.visible_batch(batch, from, selection, &mut budget).await?
            {
                if visible.bytes.is_empty() {
                    visible.first_batch_bytes = bytes.len();
                } else if visible.bytes.len() + bytes.len() > bytes_max {
                    break;
                }
                visible.next_fetch_offset = header.next_offset();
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
        Selection { filter, log_start }: Selection<'_>,
        budget: &mut YieldBudget,
    ) -> Result<Option<Batch>, BatchError> {
        let stored = batch.header;
        let mut header = BatchHeader { attributes: stored.attributes.without_flags(), ..stored };
        if stored.is_empty_batch() {
            return Ok(None);
        }
        let may_hide = filter.is_some() || stored.attributes.has_hidden_records() || self.is_parking;
        if !stored.attributes.is_control() && may_hide {
            let decoded = DecodedBatch::new(&self.store, &batch).await?;
            let (mut buffer, mut last_offset) = (batch_codec::batch_buffer(0), -1);
            header.record_count = 0;
            for record in decoded.records() {
                let record = record?;
                let is_parked = self.is_parking && record.header(HALF).is_some();
                if record.offset >= log_start
                    && !is_parked
                    && !is_hidden(&stored, &record)
                    && filter.is_none_or(|filter| filter.matches(&record))
                {
                    if is_injected(InjectedBug::HoleMovesOffsets) {
                        let head = RecordHead { offset_delta: header.record_count, ..record.head };
                        write_record(&mut buffer, head, record.key, record.value, record.headers());
                    } else {
                        buffer.extend_from_slice(record.encoded);
                    }
                    (header.record_count, last_offset) = (header.record_count + 1, record.offset);
                }
                budget.step().await;
            }
            if last_offset < from {
                return Ok(None);
            }
            if header.record_count < stored.record_count {
                // The consumer then gets a filler for the rest of the batch, if no visible record follows.
                header.last_offset_delta = (last_offset - header.base_offset) as i32;
                return batch_codec::encode(header, buffer).await.map(Some);
            }
        }
        if header != stored {
            header.crc = storage::crc_with_header(&header, &stored);
        }
        Ok(Some(Batch { header, bytes: batch.bytes }))
    }
}

/// Returns whether the log with this name, `TOPIC-PARTITION`, belongs to a parking topic.
pub(super) fn is_parking_log(name: &str) -> bool {
    name.rsplit_once('-').is_some_and(|(topic, _)| topic.ends_with(PARKING_SUFFIX))
}

/// Builds the filler that ends at `offset`.
pub(super) fn filler_batch(offset: i64, leader_epoch: i32) -> Result<Bytes, BatchError> {
    let marker = TransactionResult::Commit.to_marker(NO_PRODUCER_ID, -1, -1, NO_TIMESTAMP)?;
    // The CRC covers neither of these fields.
    let header = BatchHeader {
        base_offset: offset,
        partition_leader_epoch: leader_epoch,
        ..BatchHeader::parse(&marker)?
    };
    Ok([&header.to_bytes()[..], &marker[HEADER_LEN..]].concat().into())
}
