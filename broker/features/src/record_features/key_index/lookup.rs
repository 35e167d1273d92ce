//! Finds the records with a key, newest first.
//!
//! A lookup moves backward through the log. Where the index covers the log, it reads only the batches that the index
//! points to. Elsewhere it reads every batch. The records themselves decide what matches, so the index affects only
//! the cost.

use std::collections::VecDeque;
use std::ops::Range;

use broker_shard::batch_codec::RECORDS_PER_YIELD;
use broker_shard::partition::Partition;
use reactor::YieldBudget;
use wire::kafka::ErrorCode;
use wire::kafka::record_batch::{Batch, BatchHeader};
use wire::kafka::record_view::RecordView;

use super::contents::Candidates;
use super::key::Key;
use super::reverse_reader::ReverseReader;
use crate::Features;
use crate::record_features::timers::records::StoredRecord;

/// The work that a search of one file of the index counts as.
const SEARCH_WORK_BYTES: u64 = 16 << 10;

/// The parameters of [`find`].
pub struct Lookup<'a> {
    /// The key that the records must have.
    pub key: Key<'a>,
    /// The offsets to search. The range is narrowed to the committed records.
    pub offsets: Range<i64>,
    /// A further condition for a record with the key, which gets the header of its batch too.
    pub accept: &'a dyn Fn(&BatchHeader, &RecordView<'_>) -> bool,
    /// The maximum number of records to return. It must be at least 1.
    pub limit: usize,
    /// The maximum total size of the records to return. The first record may exceed it.
    pub bytes_max: usize,
    /// About how many bytes the lookup may read and decompress. It makes progress with any value.
    pub work_bytes_max: u64,
}

/// The result of [`find`].
#[derive(Default)]
pub struct Found {
    /// The records, newest first. They include hidden records and those of open and aborted transactions.
    pub records: Vec<StoredRecord>,
    /// `None` if the whole range was searched. Otherwise a limit was reached, and the lookup can be continued with
    /// this offset as the end of its range.
    pub continue_before: Option<i64>,
}

/// Finds committed records by a key, in any replica on this shard. The result is the same with and without an index.
///
/// # Errors
/// Fails like a fetch if the log cannot be read.
pub async fn find(
    features: &Features,
    partition: &Partition,
    lookup: &Lookup<'_>,
) -> Result<Found, ErrorCode> {
    let end = lookup.offsets.end.min(partition.high_watermark());
    let mut search =
        Search { partition, lookup, end, found: Found::default(), bytes: 0, work_bytes: 0, is_full: false };
    let (mut index, mut reader) = (features.key_indexes.of(partition), ReverseReader::new(partition));
    while !search.remaining().is_empty() {
        if search.should_stop() {
            search.found.continue_before = Some(search.end);
            break;
        }
        let Range { start, end } = search.remaining();
        // The index covers only the local log, so tiered records are scanned.
        let local_start = partition.log.start_offset().0;
        index = index.filter(|_| end > local_start);
        let indexed_end = index.as_ref().map_or(0, |index| index.indexed_offset());
        let step = if let Some(usable) = index.as_ref().filter(|_| end <= indexed_end) {
            let Some(candidates) = usable.candidates(lookup.key, start.max(local_start)..end).await else {
                index = None;
                continue;
            };
            if partition.is_remote(local_start) {
                // The index may have dropped the entries of records that have just left the local log.
                continue;
            }
            search.verify(&candidates).await
        } else {
            let scanned = search.scan(&mut reader, start.max(indexed_end)..end).await;
            features.context.shard.metrics.key_scanned_records.add((end - search.end) as u64);
            scanned
        };
        match step {
            // Retention has deleted records meanwhile.
            Err(ErrorCode::OffsetOutOfRange) if partition.log_start_offset() > start => {}
            step => step?,
        }
        reactor::yield_if_needed().await;
    }
    Ok(search.found)
}

/// The progress of one lookup.
struct Search<'a> {
    partition: &'a Partition,
    lookup: &'a Lookup<'a>,
    /// All matches from this offset on are in `found`.
    end: i64,
    found: Found,
    /// The size of the records in `found`.
    bytes: usize,
    /// The bytes that count toward [`Lookup::work_bytes_max`].
    work_bytes: u64,
    /// Whether `found` has no room for the next match.
    is_full: bool,
}

impl Search<'_> {
    fn remaining(&self) -> Range<i64> {
        self.lookup.offsets.start.max(self.partition.log_start_offset())..self.end
    }

    fn should_stop(&self) -> bool {
        self.is_full || self.work_bytes > self.lookup.work_bytes_max
    }

    /// Searches the last batches of `offsets`.
    async fn scan(&mut self, reader: &mut ReverseReader<'_>, offsets: Range<i64>) -> Result<(), ErrorCode> {
        let (from, batches) = reader.read_last(offsets.clone()).await?;
        let mut batches = batches.iter().rev().peekable();
        while let Some(batch) = batches.next() {
            self.search_batch(batch, offsets.start..self.end).await?;
            if self.is_full || (self.should_stop() && batches.peek().is_some()) {
                return Ok(());
            }
            reactor::yield_if_needed().await;
        }
        self.end = from;
        Ok(())
    }

    /// Searches the records that the index has proposed.
    async fn verify(&mut self, candidates: &Candidates) -> Result<(), ErrorCode> {
        let (searched_from, mut candidates) = (candidates.searched_from, &candidates.offsets[..]);
        self.work_bytes += SEARCH_WORK_BYTES;
        while let Some(&newest) = candidates.first() {
            let batches = self.partition.read_raw(newest, 1).await?;
            let batch = batches.first().ok_or(ErrorCode::OffsetNotAvailable)?;
            // If compaction has removed the record, this may be a later batch.
            let count = candidates.partition_point(|offset| *offset >= batch.header.base_offset).max(1);
            let oldest = candidates[count - 1];
            candidates = &candidates[count..];
            self.search_batch(batch, oldest..newest + 1).await?;
            if self.is_full {
                return Ok(());
            }
            self.end = oldest;
            if self.should_stop() && !candidates.is_empty() {
                return Ok(());
            }
        }
        self.end = searched_from;
        Ok(())
    }

    /// Adds the matches of a batch that are in `offsets`, as far as there is room, and lowers `end` accordingly.
    async fn search_batch(&mut self, batch: &Batch, offsets: Range<i64>) -> Result<(), ErrorCode> {
        let Lookup { key, accept, limit, bytes_max, .. } = *self.lookup;
        let (header, room) = (&batch.header, limit.saturating_sub(self.found.records.len()).max(1));
        let (mut matches, mut end) = (VecDeque::new(), header.base_offset.clamp(offsets.start, offsets.end));
        self.work_bytes += batch.bytes.len() as u64;
        if !header.attributes.is_control() && end < offsets.end {
            let decoded = self.partition.decode(batch).await.map_err(|_| ErrorCode::CorruptMessage)?;
            self.work_bytes += decoded.records_bytes().saturating_sub(batch.bytes.len()) as u64;
            let mut budget = YieldBudget::every(RECORDS_PER_YIELD);
            for record in decoded.records() {
                let record = record.map_err(|_| ErrorCode::CorruptMessage)?;
                if record.offset >= offsets.end {
                    break;
                }
                if record.offset >= offsets.start && key.matches(header, &record) && accept(header, &record) {
                    self.bytes += record.encoded.len();
                    matches.push_back(record);
                }
                let keeps_one = usize::from(self.found.records.is_empty());
                while matches.len() > room || (self.bytes > bytes_max && matches.len() > keeps_one) {
                    let Some(dropped) = matches.pop_front() else { break };
                    self.bytes -= dropped.encoded.len();
                    (end, self.is_full) = (dropped.offset + 1, true);
                }
                budget.step().await;
            }
            self.found.records.extend(matches.iter().rev().map(|record| StoredRecord::new(header, record)));
        }
        self.is_full |= self.found.records.len() >= limit;
        self.end = end;
        Ok(())
    }
}
