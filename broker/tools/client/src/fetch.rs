//! Builds `Fetch` requests and decodes their responses, for `consume` and `search`.

use std::collections::BTreeSet;
use std::time::Duration;

use broker_metadata::topic_name::PARKING_SUFFIX;
use bytes::Bytes;
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchTopic, PartitionData};
use wire::kafka::metadata::MetadataResponseTopic;
use wire::kafka::record::{Record, Records};
use wire::kafka::record_batch::{Batch, BatchError, Batches};
use wire::kafka::{self, Str};

use crate::cluster::Cluster;
use crate::error::CliError;

/// The limit on the records of one partition in a response, in bytes.
pub const PARTITION_BYTES: i32 = 1 << 20;
const RESPONSE_BYTES: i32 = 8 << 20;
/// Maximum decompressed size of one batch.
const BATCH_BYTES_MAX: usize = 256 << 20;
/// The last `Fetch` version that identifies topics by name rather than by ID.
const VERSION_WITH_NAMES: i16 = 12;

/// A `Fetch` request for partitions of one topic that have the same leader.
pub struct Fetch<'a> {
    /// The topic name.
    pub topic: &'a str,
    /// Pairs of a partition and the offset to fetch from.
    pub positions: Vec<(i32, i64)>,
    /// How long the broker may wait for records.
    pub wait: Duration,
    /// The size limit for each partition.
    pub partition_bytes: i32,
    /// Whether to read only up to the last stable offset.
    pub read_committed: bool,
}

impl Fetch<'_> {
    /// Sends the request to `leader`. The results may contain partition-level errors.
    pub fn send(&self, cluster: &mut Cluster, leader: i32) -> Result<Vec<PartitionData>, CliError> {
        send(cluster, leader, &self.request())
    }

    /// Like [`Self::send`], but also returns parked half messages, which consumers do not get.
    pub fn inspect(&self, cluster: &mut Cluster, leader: i32) -> Result<Vec<PartitionData>, CliError> {
        send(
            cluster,
            leader,
            &FetchRequest { include_parked: is_parking_topic(self.topic), ..self.request() },
        )
    }

    /// Builds the request.
    pub fn request(&self) -> FetchRequest {
        let partitions = self.positions.iter().map(|&(partition, fetch_offset)| FetchPartition {
            partition,
            fetch_offset,
            partition_max_bytes: self.partition_bytes,
            ..Default::default()
        });
        let topic = FetchTopic {
            topic: Str::from(self.topic),
            partitions: partitions.collect(),
            ..Default::default()
        };
        FetchRequest {
            max_wait_ms: self.wait.as_millis() as i32,
            min_bytes: 1,
            isolation_level: self.read_committed.into(),
            max_bytes: RESPONSE_BYTES,
            topics: vec![topic],
            ..Default::default()
        }
    }
}

/// Returns whether a topic has the name of one in which the broker parks half messages.
pub fn is_parking_topic(name: &str) -> bool {
    name.ends_with(PARKING_SUFFIX)
}

fn send(cluster: &mut Cluster, leader: i32, request: &FetchRequest) -> Result<Vec<PartitionData>, CliError> {
    let response = cluster.connection_to(leader)?.call_with_max_version(request, VERSION_WITH_NAMES)?;
    CliError::check(|| "fetch failed".to_owned(), response.error_code, None)?;
    Ok(response.responses.into_iter().flat_map(|topic| topic.partitions).collect())
}

/// Returns the broker ID of a partition's leader, or -1 if it has none.
pub fn leader_of(topic: &MetadataResponseTopic, partition: i32) -> i32 {
    let has_index = |entry: &&kafka::metadata::MetadataResponsePartition| entry.partition_index == partition;
    // Brokers usually list partitions in order, which avoids a linear search.
    let in_order = topic.partitions.get(partition as usize).filter(has_index);
    in_order.or_else(|| topic.partitions.iter().find(has_index)).map_or(-1, |entry| entry.leader_id)
}

/// A fetched record batch whose checksum has been verified.
pub struct FetchedBatch {
    partition: i32,
    batch: Batch,
    /// Whether the batch belongs to an aborted transaction. Only a `read_committed` fetch reveals that.
    pub is_aborted: bool,
}

impl FetchedBatch {
    /// Returns the offset that follows the batch.
    pub fn next_offset(&self) -> i64 {
        self.batch.header.next_offset()
    }

    /// Returns whether a transactional producer wrote the batch.
    pub fn is_transactional(&self) -> bool {
        self.batch.header.attributes.is_transactional()
    }

    /// Decodes the batch's records, leaving out transaction markers.
    pub fn records(&self) -> Result<BatchRecords, CliError> {
        let unread = Records::new(&self.batch, BATCH_BYTES_MAX).map_err(invalid_batch(self.partition))?;
        let is_control = self.batch.header.attributes.is_control();
        Ok(BatchRecords { partition: self.partition, unread, is_control })
    }
}

/// An iterator over the records of a [`FetchedBatch`].
pub struct BatchRecords {
    /// The partition index.
    pub partition: i32,
    /// The records that have not been returned yet.
    pub unread: Records,
    is_control: bool,
}

impl Iterator for BatchRecords {
    type Item = Result<Record, CliError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.is_control {
            return None;
        }
        Some(self.unread.next()?.map_err(invalid_batch(self.partition)))
    }
}

/// Returns the complete batches in a partition's fetch result.
pub fn batches(data: PartitionData) -> impl Iterator<Item = Result<FetchedBatch, CliError>> {
    let partition = data.partition_index;
    let parts = if let kafka::Records::Bytes(parts) = data.records { parts } else { Vec::new() };
    let bytes = <[Bytes; 1]>::try_from(parts).map_or_else(|parts| parts.concat().into(), |[bytes]| bytes);
    let mut aborted = data.aborted_transactions.unwrap_or_default();
    aborted.sort_by_key(|transaction| std::cmp::Reverse(transaction.first_offset));
    let mut aborted_producers = BTreeSet::new();
    Batches::new(bytes).map(move |batch| {
        let batch = batch.map_err(invalid_batch(partition))?;
        let header = batch.header;
        header.verify_crc(&batch.bytes).map_err(invalid_batch(partition))?;
        while let Some(transaction) = aborted.pop_if(|each| each.first_offset < header.next_offset()) {
            aborted_producers.insert(transaction.producer_id);
        }
        if header.attributes.is_control() {
            aborted_producers.remove(&header.producer_id);
        }
        let is_aborted =
            header.attributes.is_transactional() && aborted_producers.contains(&header.producer_id);
        Ok(FetchedBatch { partition, batch, is_aborted })
    })
}

fn invalid_batch(partition: i32) -> impl Fn(BatchError) -> CliError + Copy {
    move |error| CliError::Protocol(format!("invalid batch in partition {partition}: {error}"))
}
