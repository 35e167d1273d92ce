//! `DescribeProducers` (KIP-664): lists the idempotent producers that partitions track.
//!
//! A partition is described only once, even if the request repeats it, so the response size is bounded by the
//! shards' producer state memory.

use std::collections::{BTreeMap, HashSet};
use std::rc::Rc;

use broker_config::ids::ShardId;
use broker_metadata::topic_name;
use broker_metadata::view::{AccessError, Operation, PartitionAccess, TopicRef};
use broker_server::join::join_all;
use broker_shard::PartitionId;
use broker_shard::partition::{Partition, Role};
use reactor::YieldBudget;
use storage::producer_state::ActiveProducer;
use storage::types::{ProducerId, Sequence, Timestamp};
use wire::kafka::ErrorCode;
use wire::kafka::describe_producers::{
    DescribeProducersRequest, DescribeProducersResponse, PartitionResponse, ProducerState, TopicRequest,
    TopicResponse,
};

use crate::handlers::brokers::AsBroker as _;
use crate::handlers::error_messages::ErrorMessages;
use crate::handlers::response::{Response, respond_yielding};
use crate::handlers::{Context, IncomingRequest, RequestError};
use crate::limits;

/// The position of a partition in the response: its topic's index, and its index within that topic.
type ResponseIndex = (usize, usize);

/// The response without its producers, and the partitions to query on each shard.
#[derive(Default)]
struct Plan {
    topics: Vec<TopicResponse>,
    by_owner: BTreeMap<ShardId, Vec<(ResponseIndex, PartitionId)>>,
    seen: HashSet<PartitionId>,
    messages: ErrorMessages,
}

/// Handles a `DescribeProducers` request with one call to each owning shard.
pub async fn handle(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: DescribeProducersRequest,
) -> Result<Response, RequestError> {
    let partition_count: usize = body.topics.iter().map(|topic| topic.partition_indexes.len()).sum();
    // Preallocate, because rehashing a large table would stall the shard.
    let seen = HashSet::with_capacity(partition_count.min(context.shard.image().partition_count()));
    let (mut plan, stamp) = (Plan { seen, ..Plan::default() }, context.shard.move_stamp());
    for topic in body.topics {
        plan.add(context, request, topic).await;
        reactor::yield_if_needed().await;
    }
    let Plan { mut topics, by_owner, .. } = plan;
    let calls = by_owner.into_iter().map(|(shard, requested)| {
        context.on_shard(shard, move |owner| async move {
            let mut found = Vec::with_capacity(requested.len());
            for (position, id) in requested {
                found.push((position, id, describe(Rc::clone(&owner), id).await));
                reactor::yield_if_needed().await;
            }
            found
        })
    });
    for ((topic, partition), id, mut found) in join_all(calls).await.into_iter().flatten().flatten() {
        if found.is_err() && context.shard.has_moved(id, stamp) {
            found = Box::pin(context.on_owner(id, move |owner| describe(owner, id))).await;
        }
        if let Ok(producers) = found {
            let entry = &mut topics[topic].partitions[partition];
            (entry.error_code, entry.active_producers) = (0, producers);
        }
        reactor::yield_if_needed().await;
    }
    respond_yielding(request, DescribeProducersResponse { topics, ..Default::default() }).await
}

impl Plan {
    async fn add(&mut self, context: &Context, request: &IncomingRequest, requested: TopicRequest) {
        let (topic, invalid) = (TopicRef::Name(&requested.name), topic_name::check(&requested.name).err());
        let denied = context.shard.with_view(&request.session, |view| {
            view.find(topic, Operation::Read)
                .map_or_else(Some, |topic| topic.is_view().then_some(AccessError::VIEW))
        });
        let mut partitions = Vec::with_capacity(requested.partition_indexes.len());
        let mut yield_budget = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
        for index in requested.partition_indexes.iter().copied() {
            yield_budget.step().await;
            let lookup = PartitionAccess { topic, index, operation: Operation::Read };
            let (code, message) = match (&invalid, context.resolve(&request.session, lookup)) {
                (Some(invalid), _) => (ErrorCode::InvalidTopicException, Some(invalid.as_str())),
                (None, Err(error)) => (error.code, denied.map(|denied| denied.message)),
                (None, Ok(target)) if !self.seen.insert(target.id) => continue,
                (None, Ok(target)) => {
                    let position = (self.topics.len(), partitions.len());
                    self.by_owner.entry(target.shard).or_default().push((position, target.id));
                    // A placeholder, which the owner's result overwrites.
                    (ErrorCode::NotLeaderOrFollower, None)
                }
            };
            partitions.push(PartitionResponse {
                partition_index: index,
                error_code: code.code(),
                error_message: message.and_then(|message| self.messages.add(|| message.to_owned())),
                active_producers: Vec::new(),
            });
        }
        self.topics.push(TopicResponse { name: requested.name, partitions });
    }
}

/// Lists the producers of a partition, and fails unless `owner` has it throughout.
async fn describe(owner: Rc<Context>, id: PartitionId) -> Result<Vec<ProducerState>, ErrorCode> {
    let partition = owner.shard.partition(id).ok_or(ErrorCode::NotLeaderOrFollower)?;
    let producers = list_producers(&partition).await;
    if partition.leadership().role == Role::Removed {
        Err(ErrorCode::NotLeaderOrFollower)
    } else {
        Ok(producers)
    }
}

/// Lists a partition's producers, yielding periodically. Producers that are added or removed meanwhile may or
/// may not be included.
async fn list_producers(partition: &Partition) -> Vec<ProducerState> {
    let to_state = |producer: ActiveProducer| ProducerState {
        producer_id: producer.id.0,
        producer_epoch: producer.epoch.0.into(),
        last_sequence: producer.last_sequence.0,
        last_timestamp: producer.last_timestamp.0,
        coordinator_epoch: -1,
        current_txn_start_offset: partition
            .log
            .open_transaction(producer.id)
            .map_or(-1, |open| open.first_offset.0),
    };
    let mut producers: Vec<ProducerState> = Vec::with_capacity(partition.log.producer_count());
    loop {
        let next = partition.log.producers_after(producers.last().map(|last| ProducerId(last.producer_id)));
        if next.is_empty() {
            break;
        }
        producers.extend(next.into_iter().map(to_state));
        reactor::yield_if_needed().await;
    }
    // A producer that only commits offsets here is tracked just for the duration of its open transaction.
    let mut after = None;
    while let Some((id, open)) = partition.log.next_open_transaction(after) {
        let producer = ActiveProducer {
            id,
            epoch: open.epoch,
            last_sequence: Sequence::NONE,
            last_timestamp: Timestamp::NONE,
        };
        producers.extend((!partition.log.has_producer(id)).then(|| to_state(producer)));
        after = Some(id);
        reactor::yield_if_needed().await;
    }
    producers
}
