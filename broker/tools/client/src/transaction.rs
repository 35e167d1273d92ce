//! The transactional producer of `corelane redrive` and `corelane function run`.
//!
//! It uses the protocol of KIP-890, in which each transaction has its own producer epoch. A delayed request can
//! therefore not affect a later transaction, every request can be retried, and sequence numbers start at 0 in each
//! transaction.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use wire::kafka::batch_builder::{self, BatchBuilder};
use wire::kafka::end_txn::EndTxnRequest;
use wire::kafka::init_producer_id::InitProducerIdRequest;
use wire::kafka::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchRequestTopics};
use wire::kafka::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use wire::kafka::txn_offset_commit::TxnOffsetCommitRequest;
use wire::kafka::{ErrorCode, Str};

use crate::cluster::CoordinatorType;
use crate::error::CliError;
use crate::fetch::leader_of;
use crate::router::{RESPONSE_TIMEOUT, Router};

/// The batch size limit for a topic whose settings the user may not describe.
pub const DEFAULT_BATCH_BYTES_MAX: usize = 512 << 10;
/// An upper bound for the encoding of a record or a header, apart from its contents.
pub const FRAMING_BYTES_MAX: usize = 32;
/// The size of the batches in one `Produce` request, unless a single batch is larger.
const REQUEST_BYTES_MAX: usize = 4 << 20;
/// The first `EndTxn` version of KIP-890.
const END_TXN_VERSION: i16 = 5;
/// The first `Produce` version of KIP-890, which is also the last that identifies topics by name.
const PRODUCE_VERSION: i16 = 12;
/// The last `OffsetFetch` version that identifies topics by name.
const OFFSET_FETCH_VERSION: i16 = 9;

/// A topic name and a partition index.
pub type TopicPartition = (Str, i32);

/// A producer whose transactions write records and commit the offsets of their sources.
pub struct Producer {
    /// The transactional ID.
    name: Str,
    id: i64,
    epoch: i16,
}

impl Producer {
    /// Fences any other producer with this transactional ID, and ends the transaction that it has open.
    pub fn init(router: &mut Router, transactional_id: &str, timeout: Duration) -> Result<Self, CliError> {
        let name = Str::from(transactional_id);
        let request = InitProducerIdRequest {
            transactional_id: Some(name.clone()),
            transaction_timeout_ms: timeout.as_millis() as i32,
            ..Default::default()
        };
        let response = router.retry(|router| {
            let coordinator = router.coordinator(CoordinatorType::Transaction, &name)?;
            if coordinator.version::<EndTxnRequest>(END_TXN_VERSION)? < END_TXN_VERSION {
                return Err(CliError::Failed(
                    "this command requires Corelane, or Kafka 4.0 or later".to_owned(),
                ));
            }
            let response = coordinator.call(&request)?;
            CliError::check(|| format!("cannot use the transactional ID {name}"), response.error_code, None)?;
            Ok(response)
        })?;
        Ok(Self { name, id: response.producer_id, epoch: response.producer_epoch })
    }

    /// Returns the producer's `transactional.id`.
    pub fn transactional_id(&self) -> &str {
        &self.name
    }

    /// Writes the batches in order and commits `offsets`, atomically. The producer fills in its own fields of that
    /// request. After an error, the producer is unusable.
    pub fn commit(
        &mut self,
        router: &mut Router,
        batches: impl IntoIterator<Item = (TopicPartition, BatchBuilder)>,
        offsets: TxnOffsetCommitRequest,
    ) -> Result<(), CliError> {
        self.commit_if(router, batches, offsets, |_| Ok(()))
    }

    /// Like [`Self::commit`], but runs `check` once the coordinator has the offsets, and aborts if it fails.
    pub fn commit_if(
        &mut self,
        router: &mut Router,
        batches: impl IntoIterator<Item = (TopicPartition, BatchBuilder)>,
        offsets: TxnOffsetCommitRequest,
        check: impl FnOnce(&mut Router) -> Result<(), CliError>,
    ) -> Result<(), CliError> {
        let offsets = TxnOffsetCommitRequest {
            transactional_id: self.name.clone(),
            producer_id: self.id,
            producer_epoch: self.epoch,
            ..offsets
        };
        // The offsets go first, so that their failure leaves no aborted records in the targets.
        let staged = router
            .retry(|router| send_offsets(router, &offsets))
            .and_then(|()| check(router))
            .and_then(|()| self.produce(router, batches));
        if staged.is_err() {
            // A response may be outstanding, so this needs new connections. If it fails, the transaction times out.
            let _ = router.cluster.reconnect().and_then(|()| self.end(router, false));
        }
        staged.and_then(|()| router.retry(|router| self.end(router, true)))
    }

    /// Numbers the batches, and sends them in requests that have at most one for each partition.
    fn produce(
        &self,
        router: &mut Router,
        batches: impl IntoIterator<Item = (TopicPartition, BatchBuilder)>,
    ) -> Result<(), CliError> {
        let (mut sequences, mut unsent, mut unsent_bytes) = (BTreeMap::new(), BTreeMap::new(), 0);
        for (partition, batch) in batches {
            if unsent.contains_key(&partition) || unsent_bytes + batch.size() > REQUEST_BYTES_MAX {
                router.retry(|router| self.send_batches(router, &mut unsent))?;
                unsent_bytes = 0;
            }
            let sequence = sequences.entry(partition.clone()).or_insert(0);
            let producer =
                batch_builder::Producer { id: self.id, epoch: self.epoch, base_sequence: *sequence };
            *sequence += batch.record_count();
            unsent_bytes += batch.size();
            let batch = batch.producer(producer).transactional().build();
            unsent.insert(partition, batch.map_err(|error| CliError::Protocol(error.to_string()))?);
        }
        router.retry(|router| self.send_batches(router, &mut unsent))
    }

    /// Sends one request to each leader, and removes the acknowledged batches from `unsent`.
    fn send_batches(
        &self,
        router: &mut Router,
        unsent: &mut BTreeMap<TopicPartition, Bytes>,
    ) -> Result<(), CliError> {
        let mut by_leader = BTreeMap::<i32, Vec<TopicProduceData>>::new();
        for ((name, index), batch) in &*unsent {
            let topics = by_leader.entry(leader_of(&*router.topic(name)?, *index)).or_default();
            let data = PartitionProduceData { index: *index, records: Some(batch.clone()) };
            match topics.last_mut().filter(|topic| topic.name == *name) {
                Some(topic) => topic.partition_data.push(data),
                None => topics.push(TopicProduceData {
                    name: name.clone(),
                    partition_data: vec![data],
                    ..Default::default()
                }),
            }
        }
        for (leader, topic_data) in by_leader {
            let request = ProduceRequest {
                transactional_id: Some(self.name.clone()),
                acks: -1,
                timeout_ms: (RESPONSE_TIMEOUT / 2).as_millis() as i32,
                topic_data,
            };
            let response =
                router.cluster.connection_to(leader)?.call_with_max_version(&request, PRODUCE_VERSION)?;
            for topic in response.responses {
                for result in topic.partition_responses {
                    let hint = (result.error_code == ErrorCode::MessageTooLarge.code())
                        .then_some("a record is too large; raise the topic's max.message.bytes");
                    let context =
                        || format!("cannot produce to partition {} of {}", result.index, topic.name);
                    CliError::check(context, result.error_code, hint.or(result.error_message.as_deref()))?;
                    unsent.remove(&(topic.name.clone(), result.index));
                }
            }
        }
        if unsent.is_empty() {
            Ok(())
        } else {
            Err(CliError::Protocol("the response contains no result for a batch".to_owned()))
        }
    }

    fn end(&mut self, router: &mut Router, committed: bool) -> Result<(), CliError> {
        let request = EndTxnRequest {
            transactional_id: self.name.clone(),
            producer_id: self.id,
            producer_epoch: self.epoch,
            committed,
        };
        let response = router.coordinator(CoordinatorType::Transaction, &self.name)?.call(&request)?;
        CliError::check(|| "cannot commit the transaction".to_owned(), response.error_code, None)?;
        (self.id, self.epoch) = (response.producer_id, response.producer_epoch);
        Ok(())
    }
}

/// Returns whether a transaction has failed because it timed out, or because another producer took its ID.
pub fn is_fenced(error: &CliError) -> bool {
    error.has_code(&[
        ErrorCode::ProducerFenced,
        ErrorCode::InvalidProducerEpoch,
        ErrorCode::InvalidProducerIdMapping,
        ErrorCode::InvalidTxnState,
        ErrorCode::TransactionAbortable,
    ])
}

/// Fetches the committed offset and its metadata for each of `partitions` that has one. With `require_stable`, it
/// waits until no transaction can change them (KIP-447).
pub fn fetch_offsets(
    router: &mut Router,
    group: &str,
    topic: &str,
    partitions: &[i32],
    require_stable: bool,
) -> Result<BTreeMap<i32, (i64, Str)>, CliError> {
    let context = || format!("cannot fetch the offsets of group {group}");
    // A request for all topics would omit a partition whose first commit is still pending.
    let topic = OffsetFetchRequestTopics {
        name: topic.into(),
        partition_indexes: partitions.to_vec(),
        ..Default::default()
    };
    let groups = vec![OffsetFetchRequestGroup {
        group_id: group.into(),
        topics: Some(vec![topic]),
        ..Default::default()
    }];
    let request = OffsetFetchRequest { groups, require_stable, ..Default::default() };
    router.retry(|router| {
        let coordinator = router.coordinator(CoordinatorType::Group, group)?;
        let result = CliError::single_result(
            coordinator.call_with_max_version(&request, OFFSET_FETCH_VERSION)?.groups,
        )?;
        CliError::check(context, result.error_code, None)?;
        let mut offsets = BTreeMap::new();
        for partition in result.topics.into_iter().flat_map(|topic| topic.partitions) {
            CliError::check(context, partition.error_code, None)?;
            if partition.committed_offset >= 0 {
                let metadata = partition.metadata.unwrap_or_default();
                offsets.insert(partition.partition_index, (partition.committed_offset, metadata));
            }
        }
        Ok(offsets)
    })
}

fn send_offsets(router: &mut Router, request: &TxnOffsetCommitRequest) -> Result<(), CliError> {
    let context = || format!("cannot commit the offsets of group {}", request.group_id);
    let response = router.coordinator(CoordinatorType::Group, &request.group_id)?.call(request)?;
    let mut results = response.topics.iter().flat_map(|topic| &topic.partitions);
    results.try_for_each(|result| CliError::check(context, result.error_code, None))
}
