//! Reads whole batches from a partition into memory, on behalf of a queue.
//!
//! The batches lack the hidden records and those that do not match the group's filter. As after compaction, a batch
//! can therefore have gaps, and can start after the requested offset. If a read finds no record at all, it yields a
//! transaction marker at the last offset that it has examined.

use std::collections::BTreeSet;
use std::ops::Range;

use broker_filter::Filter;
use broker_shard::limits::DECOMPRESSED_BATCH_BYTES_MAX;
use broker_shard::partition::{Isolation, Partition, RackReplica, ReadSpec};
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::resource::ClientKey;
use storage::{LogRead, ReadPosition, ReadSource};
use wire::kafka::ErrorCode;
use wire::kafka::record::{Record, Records};
use wire::kafka::record_batch::{Batch, BatchError, Batches};

/// A batch of the log.
#[derive(Clone)]
pub struct ReadBatch {
    /// The batch, which may be compressed.
    pub batch: Batch,
    /// Whether consumers may see its records. Markers, empty batches and aborted batches are not deliverable.
    pub is_deliverable: bool,
    /// Where the batch can be read again, if that is known.
    pub position: Option<ReadPosition>,
    /// Where the batch was found.
    pub source: ReadSource,
}

/// Reads batches, and keeps those of the last read for further calls.
pub struct Reader<'a> {
    partition: &'a Partition,
    isolation: Isolation,
    client: ClientKey,
    /// The filter that records must match.
    pub filter: Option<Filter>,
    /// The offset that the last read started at.
    from: i64,
    batches: Vec<ReadBatch>,
    /// The number of reads so far.
    pub reads: usize,
    /// The size of all reads so far.
    pub bytes_read: usize,
}

impl ReadBatch {
    /// Returns the offsets that the batch covers.
    pub fn offsets(&self) -> Range<i64> {
        self.batch.header.base_offset..self.batch.header.next_offset()
    }

    /// Decodes the records. If the batch is malformed, the last item is an error.
    pub fn records(&self) -> impl Iterator<Item = Result<Record, BatchError>> {
        let records = Records::new(&self.batch, DECOMPRESSED_BATCH_BYTES_MAX);
        let error = records.as_ref().err().cloned().map(Err);
        records.into_iter().flatten().chain(error)
    }
}

impl<'a> Reader<'a> {
    /// Creates a reader without a filter.
    pub fn new(partition: &'a Partition, isolation: Isolation, client: ClientKey) -> Self {
        Self {
            partition,
            isolation,
            client,
            filter: None,
            from: 0,
            batches: Vec::new(),
            reads: 0,
            bytes_read: 0,
        }
    }

    /// Returns whether a read from `offset` may leave records out, and so may examine far more than it returns.
    pub fn may_skip_from(&self, offset: i64) -> bool {
        self.filter.is_some() || self.partition.has_flagged_batches_from(offset)
    }

    /// Returns the first batch that ends after `offset`, if the last read included it.
    pub fn cached(&self, offset: i64) -> Option<ReadBatch> {
        let index = self.batches.partition_point(|read| read.offsets().end <= offset);
        self.batches.get(index).filter(|_| offset >= self.from).cloned()
    }

    /// Returns the first batch that ends after `offset`, or `None` if none can be read at the moment. If this
    /// takes a read, it covers that batch or about `bytes_max` bytes, whichever is more.
    ///
    /// # Errors
    /// Fails with `OFFSET_OUT_OF_RANGE` if the offset was deleted, and otherwise like a fetch.
    pub async fn batch_at(&mut self, offset: i64, bytes_max: usize) -> Result<Option<ReadBatch>, ErrorCode> {
        if let Some(cached) = self.cached(offset) {
            return Ok(Some(cached));
        }
        self.partition.wait_for_download(offset).await?;
        let spec = ReadSpec {
            includes_hidden: false,
            id: self.partition.id,
            fetch_offset: offset,
            current_leader_epoch: -1,
            last_fetched_epoch: -1,
            bytes_max: bytes_max.max(1),
            reader: self.client,
            rack_replica: RackReplica::None,
            isolation: self.isolation,
        };
        let outcome = self.partition.read_matching(&spec, spec.bytes_max, self.filter.as_ref()).await;
        if outcome.error != ErrorCode::None {
            return Err(outcome.error);
        }
        // The copy keeps a slow consumer from pinning the buffers of the commit log.
        let read = LogRead { parts: outcome.parts, bytes: outcome.bytes, ..LogRead::default() };
        let bytes = read.into_bytes().await.map_err(|_| ErrorCode::KafkaStorageError)?;
        (self.from, self.reads, self.bytes_read) = (offset, self.reads + 1, self.bytes_read + bytes.len());

        let mut aborted = outcome.aborted.into_vec();
        aborted.sort_by_key(|transaction| std::cmp::Reverse(transaction.first_offset));
        let mut aborted_producers = BTreeSet::new();
        self.batches.clear();
        let mut skipped_bytes = 0;
        for batch in Batches::new(bytes) {
            let batch = batch.map_err(|_| ErrorCode::CorruptMessage)?;
            let header = &batch.header;
            while let Some(transaction) = aborted.pop_if(|next| next.first_offset < header.next_offset()) {
                aborted_producers.insert(transaction.producer_id);
            }
            if header.attributes.is_control() {
                aborted_producers.remove(&header.producer_id);
            }
            let is_aborted = header.attributes.is_transactional()
                && aborted_producers.contains(&header.producer_id)
                && !is_injected(InjectedBug::AbortedRecordDelivered);
            let is_deliverable = !(is_aborted || header.attributes.is_control() || header.is_empty_batch());
            let position = outcome.position.and_then(|position| position.skip(skipped_bytes));
            let source = outcome.origin.source_at(skipped_bytes);
            skipped_bytes += header.size;
            self.batches.push(ReadBatch { batch, is_deliverable, position, source });
        }
        Ok(self.cached(offset))
    }
}
