//! The transactional producer of `corelane redrive`.
//!
//! It uses the protocol of KIP-890, in which each transaction has its own producer epoch. A delayed request can
//! therefore not affect a later transaction, and every request can be retried. A transaction has at most one
//! batch per partition, so all sequence numbers start at 0.

use std::collections::BTreeMap;

use bytes::Bytes;
use wire::kafka::batch_builder::{self, BatchBuilder};
use wire::kafka::end_txn::EndTxnRequest;
use wire::kafka::init_producer_id::InitProducerIdRequest;
use wire::kafka::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use wire::kafka::txn_offset_commit::{
    TxnOffsetCommitRequest, TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use wire::kafka::{ErrorCode, Str};

use super::checkpoint::{self, Checkpoint};
use crate::cluster::CoordinatorType;
use crate::error::CliError;
use crate::fetch::leader_of;
use crate::router::{RESPONSE_TIMEOUT, Router};

/// How long a killed redrive can hold up `read_committed` consumers, unless it is restarted.
const TRANSACTION_TIMEOUT_MS: i32 = 30_000;
/// The first `EndTxn` version of KIP-890.
const END_TXN_VERSION: i16 = 5;
/// The first `Produce` version of KIP-890, which is also the last that identifies topics by name.
const PRODUCE_VERSION: i16 = 12;

/// A topic name and a partition index.
pub(super) type TopicPartition = (Str, i32);

/// A producer whose transactions copy records from one source topic.
pub(super) struct Producer {
    source: Str,
    /// The transactional ID, which is also the ID of the consumer group.
    name: Str,
    id: i64,
    epoch: i16,
}

impl Producer {
    /// Fences any other redrive from `source`, and ends the transaction that it has open.
    pub(super) fn init(router: &mut Router, source: &str) -> Result<Self, CliError> {
        let name = Str::from(checkpoint::group_for(source));
        let request = InitProducerIdRequest {
            transactional_id: Some(name.clone()),
            transaction_timeout_ms: TRANSACTION_TIMEOUT_MS,
            ..Default::default()
        };
        let response = router.retry(|router| {
            let coordinator = router.coordinator(CoordinatorType::Transaction, &name)?;
            if coordinator.version::<EndTxnRequest>(END_TXN_VERSION)? < END_TXN_VERSION {
                return Err(CliError::Failed("redrive requires Corelane, or Kafka 4.0 or later".to_owned()));
            }
            let response = coordinator.call(&request)?;
            CliError::check(|| format!("cannot use the transactional ID {name}"), response.error_code, None)?;
            Ok(response)
        })?;
        Ok(Self { source: source.into(), name, id: response.producer_id, epoch: response.producer_epoch })
    }

    /// Writes the batches and commits the checkpoints, atomically. After an error, the producer is unusable.
    pub(super) fn commit(
        &mut self,
        router: &mut Router,
        batches: BTreeMap<TopicPartition, BatchBuilder>,
        checkpoints: &[(i32, &Checkpoint)],
    ) -> Result<(), CliError> {
        let producer = batch_builder::Producer { id: self.id, epoch: self.epoch, base_sequence: 0 };
        let mut unsent = BTreeMap::new();
        for (partition, batch) in batches {
            let batch = batch.producer(producer).transactional().build();
            unsent.insert(partition, batch.map_err(|error| CliError::Protocol(error.to_string()))?);
        }
        // The offsets go first, so that their failure leaves no aborted copies in the targets.
        let staged = router
            .retry(|router| self.send_offsets(router, checkpoints))
            .and_then(|()| router.retry(|router| self.send_batches(router, &mut unsent)));
        if staged.is_err() {
            // A response may be outstanding, so this needs new connections. If it fails, the transaction times out.
            let _ = router.cluster.reconnect().and_then(|()| self.end(router, false));
        }
        staged
            .and_then(|()| router.retry(|router| self.end(router, true)))
            .map_err(|error| self.explain(error))
    }

    fn send_offsets(&self, router: &mut Router, checkpoints: &[(i32, &Checkpoint)]) -> Result<(), CliError> {
        let partitions = checkpoints.iter().map(|(index, checkpoint)| TxnOffsetCommitRequestPartition {
            partition_index: *index,
            committed_offset: checkpoint.offset,
            committed_metadata: Some(checkpoint.metadata().into()),
            ..Default::default()
        });
        let request = TxnOffsetCommitRequest {
            transactional_id: self.name.clone(),
            group_id: self.name.clone(),
            producer_id: self.id,
            producer_epoch: self.epoch,
            topics: vec![TxnOffsetCommitRequestTopic {
                name: self.source.clone(),
                partitions: partitions.collect(),
            }],
            ..Default::default()
        };
        let response = router.coordinator(CoordinatorType::Group, &self.name)?.call(&request)?;
        response.topics.iter().flat_map(|topic| &topic.partitions).try_for_each(|result| {
            let hint = (result.error_code == ErrorCode::OffsetMetadataTooLarge.code())
                .then_some("the position cannot list more single records and filters; redrive the rest without --record and --filter, or raise offset.metadata.max.bytes");
            CliError::check(
                || format!("cannot commit the offsets of group {}", self.name),
                result.error_code,
                hint,
            )
        })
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

    /// Replaces the various errors with which a broker fences a producer by one explanation.
    fn explain(&self, error: CliError) -> CliError {
        use ErrorCode::{InvalidProducerEpoch, InvalidProducerIdMapping, InvalidTxnState, ProducerFenced};
        let fencing = [ProducerFenced, InvalidProducerEpoch, InvalidProducerIdMapping, InvalidTxnState];
        match error {
            CliError::Rejected { code, .. } if fencing.iter().any(|fenced| fenced.code() == code) => {
                CliError::Failed(format!(
                    "this redrive was fenced: another one from {} has started, or its transaction timed out; \
                     if no other is running, repeat the command to continue",
                    self.source
                ))
            }
            other => other,
        }
    }
}
