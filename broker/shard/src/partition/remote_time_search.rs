//! Searches tiered records by timestamp.
//!
//! Pages, objects, blocks and batches all have a largest timestamp, so a search normally downloads one block.

use broker_bucket::ObjectEntry;
use reactor::YieldBudget;
use wire::kafka::ErrorCode;
use wire::kafka::record_batch::Batches;

use super::{OffsetQuery, Partition, TimestampAndOffset};
use crate::batch_codec::RECORDS_PER_YIELD;
use crate::limits::REMOTE_WAIT_MAX;
use crate::remote::RemoteLog;

struct Search<'a> {
    partition: &'a Partition,
    remote: RemoteLog,
    log_start: i64,
    /// Whether the search continues after a match, for a larger timestamp.
    wants_largest: bool,
    /// The smallest timestamp that still matches, or `None` once the search is complete.
    timestamp_min: Option<i64>,
    found: TimestampAndOffset,
}

impl Partition {
    /// Returns the result of a query by timestamp for the whole log, given the result for its local part.
    pub(super) async fn search_remote(
        &self,
        query: OffsetQuery,
        local: TimestampAndOffset,
    ) -> Result<TimestampAndOffset, ErrorCode> {
        let timestamp_min =
            if let OffsetQuery::AtOrAfter(time) = query { time } else { local.timestamp.max(0) };
        let mut search = Search {
            partition: self,
            remote: self.remote_log(self.log.start_offset().0 - 1)?,
            log_start: self.log_start_offset(),
            wants_largest: query == OffsetQuery::MaxTimestamp,
            timestamp_min: Some(timestamp_min),
            found: local,
        };
        reactor::timeout(REMOTE_WAIT_MAX, search.run()).await.map_err(|_| ErrorCode::KafkaStorageError)??;
        Ok(search.found)
    }
}

impl Search<'_> {
    /// Returns whether a range that ends at the offset `end` may have a match.
    fn may_match(&self, end: i64, max_timestamp: i64) -> bool {
        end > self.log_start && self.timestamp_min.is_some_and(|min| max_timestamp >= min)
    }

    /// Narrows a search for the largest timestamp, given the start offsets and largest timestamps of some ranges.
    /// A range below the log start does not count, because its largest timestamp may belong to a deleted record.
    fn narrow(&mut self, ranges: impl Iterator<Item = (i64, i64)>) {
        let usable = ranges.filter(|(start, _)| self.wants_largest && *start >= self.log_start);
        let largest = usable.map(|(_, max_timestamp)| max_timestamp).max().unwrap_or(i64::MIN);
        self.timestamp_min = self.timestamp_min.map(|min| min.max(largest));
    }

    async fn run(&mut self) -> Result<(), ErrorCode> {
        let manifest = self.remote.reader.index.manifest(&self.remote.manifest).await;
        let manifest = manifest.map_err(|cause| self.remote.report(self.log_start, &cause))?;
        self.narrow(manifest.pages.iter().map(|page| (page.start, page.max_timestamp)));
        for page in &manifest.pages {
            if self.may_match(page.end, page.max_timestamp) {
                let entries = self.remote.reader.index.page(page).await;
                let entries = entries.map_err(|cause| self.remote.report(page.start, &cause))?;
                self.search_objects(&entries).await?;
            }
        }
        self.search_objects(&manifest.objects).await
    }

    async fn search_objects(&mut self, entries: &[ObjectEntry]) -> Result<(), ErrorCode> {
        self.narrow(entries.iter().map(|entry| (entry.start, entry.max_timestamp)));
        for entry in entries {
            if !self.may_match(entry.end, entry.max_timestamp) {
                continue;
            }
            let footer = self.remote.reader.index.footer(entry).await;
            let footer = footer.map_err(|cause| self.remote.report(entry.start, &cause))?;
            self.narrow(footer.blocks.windows(2).map(|pair| (pair[0].end, pair[1].max_timestamp)));
            for block in &footer.blocks {
                if self.may_match(block.end, block.max_timestamp) {
                    self.search_block(block.end - 1).await?;
                }
            }
        }
        Ok(())
    }

    async fn search_block(&mut self, offset: i64) -> Result<(), ErrorCode> {
        let (block, mut budget) = (self.remote.block(offset).await?, YieldBudget::every(RECORDS_PER_YIELD));
        for batch in Batches::new(block.batches.clone()) {
            let batch = batch.map_err(|_| ErrorCode::KafkaStorageError)?;
            let header = &batch.header;
            if header.is_empty_batch() || !self.may_match(header.next_offset(), header.max_timestamp) {
                continue;
            }
            let decoded = self.partition.decode(&batch).await.map_err(|_| ErrorCode::KafkaStorageError)?;
            for record in decoded.records() {
                let record = record.map_err(|_| ErrorCode::KafkaStorageError)?;
                let (offset, timestamp) = (record.offset, record.timestamp);
                if self.may_match(offset + 1, timestamp) {
                    self.found =
                        TimestampAndOffset { timestamp, offset, leader_epoch: header.partition_leader_epoch };
                    self.timestamp_min = timestamp.checked_add(1).filter(|_| self.wants_largest);
                }
                budget.step().await;
            }
        }
        Ok(())
    }
}
