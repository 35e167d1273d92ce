//! `DescribeProducers`: the idempotent producers that partitions remember (KIP-664). A partition is told once, however often it is
//! named: so an answer has no more producers than the shards have memory for.

use std::collections::{BTreeMap, HashSet};
use std::rc::Rc;

use futures_util::future::join_all;
use reactor::Pace;
use storage::producer_state::ActiveProducer;
use storage::types::{ProducerId, Sequence, Timestamp};
use wire::kafka::ErrorCode;
use wire::kafka::describe_producers::{
    DescribeProducersRequest, DescribeProducersResponse, PartitionResponse, ProducerState, TopicRequest,
    TopicResponse,
};

use crate::handlers::response::{Response, answer_long};
use crate::handlers::sentences::Sentences;
use crate::handlers::{Context, Incoming, Refusal, paced};
use crate::ids::ShardId;
use crate::limits;
use crate::metadata::topic_name;
use crate::metadata::view::{AskedPartition, Operation, TopicRef};
use crate::shard::PartitionId;
use crate::shard::partition::Partition;

/// Where a partition stands in the answer: its topic, and its place in that.
type Place = (usize, usize);

/// The answer without its producers, and whom to ask for these.
#[derive(Default)]
struct Plan {
    topics: Vec<TopicResponse>,
    by_owner: BTreeMap<ShardId, Vec<(Place, PartitionId)>>,
    named: HashSet<PartitionId>,
    sentences: Sentences,
}

/// Answers with one call to each owner.
pub async fn handle(
    context: &Rc<Context>,
    request: &Incoming,
    body: DescribeProducersRequest,
) -> Result<Response, Refusal> {
    let named: usize = body.topics.iter().map(|topic| topic.partition_indexes.len()).sum();
    // Shards have about as many each.
    let producers = context.shard.store.stats().producer_bytes as usize / limits::ANSWER_PRODUCER_BYTES;
    let _long = request.long_turn(context, named + producers * context.shards_of_broker().count()).await?;
    // A table that grows goes through all that it has.
    let named = HashSet::with_capacity(named.min(context.shard.image().partition_count()));
    let mut plan = Plan { named, ..Plan::default() };
    for topic in body.topics {
        plan.add(context, request, topic).await;
        reactor::give_way().await;
    }
    let Plan { mut topics, by_owner, .. } = plan;
    let calls = by_owner.into_iter().map(|(shard, asked)| {
        context.on_shard(shard, move |owner| async move {
            let mut found = Vec::with_capacity(asked.len());
            for (place, id) in asked {
                if let Some(partition) = owner.shard.partition(id) {
                    found.push((place, producers_of(&partition).await));
                }
                reactor::give_way().await;
            }
            found
        })
    });
    let fill = |((topic, partition), producers): (Place, _)| {
        let told = &mut topics[topic].partitions[partition];
        (told.error_code, told.active_producers) = (0, producers);
    };
    paced::each(join_all(calls).await.into_iter().flatten().flatten(), fill).await;
    answer_long(context, request, DescribeProducersResponse { topics, ..Default::default() }).await
}

impl Plan {
    async fn add(&mut self, context: &Context, request: &Incoming, asked: TopicRequest) {
        let (topic, invalid) = (TopicRef::Name(&asked.name), topic_name::check(&asked.name).err());
        let denied = context.shard.image().seen_by(&request.session).find(topic, Operation::Read).err();
        let mut partitions = Vec::with_capacity(asked.partition_indexes.len());
        let mut pace = Pace::every(limits::PARTITIONS_STEP);
        for index in asked.partition_indexes.iter().copied() {
            pace.step().await;
            let wanted = AskedPartition { topic, index, operation: Operation::Read };
            let (code, sentence) = match (&invalid, context.resolve(&request.session, wanted)) {
                (Some(invalid), _) => (ErrorCode::InvalidTopicException, Some(invalid.as_str())),
                (None, Err(elsewhere)) => (elsewhere.code, denied.map(|denied| denied.message)),
                (None, Ok(target)) if !self.named.insert(target.id) => continue,
                (None, Ok(target)) => {
                    let place = (self.topics.len(), partitions.len());
                    self.by_owner.entry(target.shard).or_default().push((place, target.id));
                    // Unless its owner says otherwise.
                    (ErrorCode::NotLeaderOrFollower, None)
                }
            };
            partitions.push(PartitionResponse {
                partition_index: index,
                error_code: code.code(),
                error_message: sentence.and_then(|sentence| self.sentences.say(|| sentence.to_owned())),
                active_producers: Vec::new(),
            });
        }
        self.topics.push(TopicResponse { name: asked.name, partitions });
    }
}

/// With rests: who comes or goes meanwhile may be told or not.
async fn producers_of(partition: &Partition) -> Vec<ProducerState> {
    let told = |producer: ActiveProducer| ProducerState {
        producer_id: producer.id.0,
        producer_epoch: producer.epoch.0.into(),
        last_sequence: producer.last_sequence.0,
        last_timestamp: producer.last_timestamp.0,
        coordinator_epoch: -1,
        current_txn_start_offset: partition.log.open_transaction(producer.id).map_or(-1, |open| open.first.0),
    };
    let mut all: Vec<ProducerState> = Vec::with_capacity(partition.log.producer_count());
    loop {
        let next = partition.log.producers_behind(all.last().map(|last| ProducerId(last.producer_id)));
        if next.is_empty() {
            break;
        }
        all.extend(next.into_iter().map(told));
        reactor::give_way().await;
    }
    // Who has only positions there is not remembered beyond his transaction.
    let mut after = None;
    while let Some((id, open)) = partition.log.next_open_transaction(after) {
        let producer = ActiveProducer {
            id,
            epoch: open.epoch,
            last_sequence: Sequence::NONE,
            last_timestamp: Timestamp::NONE,
        };
        all.extend((!partition.log.knows_producer(id)).then(|| told(producer)));
        after = Some(id);
        reactor::give_way().await;
    }
    all
}
