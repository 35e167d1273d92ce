//! Finds the records that the commands of a batch name by their message IDs.
//!
//! This is on the produce path, and a batch may have thousands of commands. Unlike a [lookup](super::find), it
//! therefore searches for all IDs together, so that each batch of the log is read once. It scans only a few megabytes
//! that the index does not cover yet, and otherwise waits for the index.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use broker_shard::batch_codec::RECORDS_PER_YIELD;
use reactor::YieldBudget;
use wire::kafka::ErrorCode;
use wire::kafka::hidden::first_offset;
use wire::kafka::record_batch::BatchHeader;
use wire::kafka::record_view::RecordView;

use super::reverse_reader::ReverseReader;
use super::{Key, KeyIndex};
use crate::record_features::timers::records::read_records;

/// About how much of the log is scanned before the search waits for the index.
const SCAN_BYTES_MAX: usize = 4 << 20;
/// The size of the candidates that are held in memory at once.
const VERIFY_BYTES_MAX: usize = 256 << 10;

/// The first offsets of records by their message IDs.
pub(crate) type OffsetsById<'a> = BTreeMap<&'a [u8], i64>;

impl KeyIndex {
    /// Returns the first offset of the newest delayed record or half message with each of `ids`, if there is one
    /// below `end`. That offset must be committed.
    ///
    /// # Errors
    /// Fails with `OFFSET_NOT_AVAILABLE` if the index is far behind and does not catch up within `timeout`, and
    /// otherwise like a fetch.
    pub(crate) async fn find_originals<'a>(
        &self,
        ids: &BTreeSet<&'a [u8]>,
        end: i64,
        timeout: Duration,
    ) -> Result<OffsetsById<'a>, ErrorCode> {
        let mut found = OffsetsById::new();
        let end = self.scan_for_originals(ids, end, &mut found).await?;
        if ids.iter().all(|id| is_newest(&found, id, end)) || end <= self.partition.log.start_offset().0 {
            return Ok(found);
        }
        let indexed = async {
            while self.indexed_offset() < end {
                self.progress.notified().await;
            }
        };
        reactor::timeout(timeout, indexed).await.map_err(|_| ErrorCode::OffsetNotAvailable)?;
        // The IDs that are not found yet, each after the offset below which its search continues.
        let mut searches: Vec<_> =
            ids.iter().filter(|id| !is_newest(&found, id, end)).map(|id| (end, *id)).collect();
        while !searches.is_empty() {
            let mut candidates = BTreeSet::new();
            for (end, id) in searches {
                candidates.extend(self.newest_candidate(id, end).await?.map(|offset| (offset, id)));
                reactor::yield_if_needed().await;
            }
            self.verify(&candidates, &mut found).await?;
            searches = candidates.into_iter().filter(|(end, id)| !is_newest(&found, id, *end)).collect();
        }
        Ok(found)
    }

    /// Scans the log below `end` as far as it is not indexed, and returns the offset at which the scan has stopped.
    async fn scan_for_originals<'a>(
        &self,
        ids: &BTreeSet<&'a [u8]>,
        mut end: i64,
        found: &mut OffsetsById<'a>,
    ) -> Result<i64, ErrorCode> {
        let (partition, mut reader, mut bytes) = (&self.partition, ReverseReader::new(&self.partition), 0);
        let mut budget = YieldBudget::every(RECORDS_PER_YIELD);
        loop {
            let start = self.indexed_offset().max(partition.log.start_offset().0);
            if end <= start || bytes > SCAN_BYTES_MAX || ids.iter().all(|id| is_newest(found, id, end)) {
                return Ok(end);
            }
            let (from, batches) = reader.read_last(start..end).await?;
            bytes += batches.iter().map(|batch| batch.bytes.len()).sum::<usize>();
            for batch in batches.iter().filter(|batch| batch.header.attributes.has_hidden_records()) {
                let decoded = partition.decode(batch).await.map_err(|_| ErrorCode::CorruptMessage)?;
                for record in decoded.records().flatten() {
                    let id = original_id(&batch.header, &record).and_then(|id| ids.get(id));
                    if let Some(id) = id.filter(|_| (from..end).contains(&record.offset)) {
                        add(found, id, first_offset(&batch.header, &record));
                    }
                    budget.step().await;
                }
            }
            end = from;
        }
    }

    async fn newest_candidate(&self, id: &[u8], mut end: i64) -> Result<Option<i64>, ErrorCode> {
        loop {
            let offsets = self.partition.log.start_offset().0..end;
            if offsets.is_empty() {
                return Ok(None);
            }
            let candidates = self.candidates(Key::Original(id), offsets).await;
            let candidates = candidates.ok_or(ErrorCode::OffsetNotAvailable)?;
            if let Some(offset) = candidates.offsets.first() {
                return Ok(Some(*offset));
            }
            end = candidates.searched_from;
        }
    }

    /// Adds the `candidates` whose records have their ID to `found`.
    async fn verify<'a>(
        &self,
        candidates: &BTreeSet<(i64, &'a [u8])>,
        found: &mut OffsetsById<'a>,
    ) -> Result<(), ErrorCode> {
        let mut offsets: Vec<i64> = candidates.iter().map(|(offset, _)| *offset).collect();
        offsets.dedup();
        let mut rest = &offsets[..];
        while !rest.is_empty() {
            let read = read_records(&self.partition, rest, VERIFY_BYTES_MAX).await;
            rest = &rest[read.records.len() + read.missing.len() + read.failed.len()..];
            if let Some((_, code)) = read.failed.iter().find(|(_, code)| *code != ErrorCode::OffsetOutOfRange)
            {
                return Err(*code);
            }
            for record in &read.records {
                let id = original_id(&record.header, &record.view());
                let later = candidates.range((record.offset, &[][..])..);
                let mut wanted = later.take_while(|(offset, _)| *offset == record.offset);
                if let Some((_, id)) = wanted.find(|(_, wanted)| Some(*wanted) == id) {
                    add(found, id, record.first_offset);
                }
            }
            reactor::yield_if_needed().await;
        }
        Ok(())
    }
}

fn add<'a>(found: &mut OffsetsById<'a>, id: &'a [u8], first_offset: i64) {
    let newest = found.entry(id).or_insert(first_offset);
    *newest = first_offset.max(*newest);
}

/// Returns whether no record below `end` can be newer than the one that was found for `id`. A relocated record may be
/// stored after a newer one.
fn is_newest(found: &OffsetsById<'_>, id: &[u8], end: i64) -> bool {
    found.get(id).is_some_and(|first_offset| *first_offset >= end)
}

/// Returns the message ID of a record, if it is a delayed record or a half message.
fn original_id<'a>(header: &BatchHeader, record: &RecordView<'a>) -> Option<&'a [u8]> {
    let mut found = None;
    Key::for_each(header, record, |key| {
        if let Key::Original(id) = key {
            found = Some(id);
        }
    });
    found
}
