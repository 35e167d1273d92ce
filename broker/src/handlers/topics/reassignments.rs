//! `AlterPartitionReassignments` and `ListPartitionReassignments` (KIP-455). On one node a partition can only be given the replica
//! that it has, which is done at once.

use std::rc::Rc;

use wire::kafka::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse, ReassignablePartition,
    ReassignablePartitionResponse, ReassignableTopicResponse,
};
use wire::kafka::list_partition_reassignments::{
    ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse, OngoingPartitionReassignment,
    OngoingTopicReassignment,
};
use wire::kafka::{ErrorCode, Str};

use super::wishes::{self, Spot};
use crate::control::command;
use crate::control::commands::move_partitions::Wish;
use crate::control::commands::new_partitions::check_assignment;
use crate::handlers::brokers::Brokers;
use crate::handlers::response::{Response, answer_long, answer_paced};
use crate::handlers::sentences::Sentences;
use crate::handlers::{Context, Incoming, Refusal, paced};
use crate::limits;
use crate::metadata::image::{MetadataImage, Topic};
use crate::metadata::partition::Partition;
use crate::metadata::view::{Operation, TopicRef};

/// Answers an `AlterPartitionReassignments` request when the moves have begun.
pub async fn alter(
    context: &Rc<Context>,
    request: &Incoming,
    body: AlterPartitionReassignmentsRequest,
) -> Result<Response, Refusal> {
    let (image, brokers) = (context.shard.image(), context.brokers(request.session.listener));
    let (mut responses, mut sentences) = (Vec::with_capacity(body.topics.len()), Sentences::default());
    let (mut wishes, allow_replication_factor_change) = (Vec::new(), body.allow_replication_factor_change);
    for (at, asked) in body.topics.into_iter().enumerate() {
        let name = &asked.name;
        let topic = image.seen_by_operator().find(TopicRef::Name(name), Operation::Describe);
        let result = |(place, ReassignablePartition { partition_index: index, replicas })| {
            let mut wish = |wish| {
                wishes.extend(topic.map(|topic| ((at, place), (topic.id, index, wish))));
                (ErrorCode::None, None)
            };
            let (code, error_message) = match (topic.map(|topic| topic.partition(index)), replicas) {
                (Err(denied), _) => {
                    (denied.code, sentences.say(|| format!("Unable to find a topic named {name}.")))
                }
                (Ok(None), _) => (
                    ErrorCode::UnknownTopicOrPartition,
                    sentences.say(|| format!("Unable to find partition {name}:{index}.")),
                ),
                (Ok(Some(partition)), Some(wanted))
                    if !allow_replication_factor_change
                        && partition.target().len() != wanted.len()
                        && check_assignment(&image, &wanted).is_ok() =>
                {
                    let text = || {
                        format!(
                            "The replication factor is changed from {} to {}",
                            partition.target().len(),
                            wanted.len()
                        )
                    };
                    (ErrorCode::InvalidReplicationFactor, sentences.say(text))
                }
                (Ok(Some(_)), wanted) if context.streams.is_some() => {
                    wish(wanted.map_or(Wish::Cancel, Wish::To))
                }
                (Ok(Some(_)), None) => (ErrorCode::NoReassignmentInProgress, None),
                (Ok(Some(partition)), Some(wanted)) => {
                    assign((&image, brokers), partition, &wanted, &mut sentences)
                }
            };
            ReassignablePartitionResponse { partition_index: index, error_code: code.code(), error_message }
        };
        let partitions = paced::collect(asked.partitions.into_iter().enumerate().map(result)).await;
        responses.push(ReassignableTopicResponse { name: asked.name, partitions });
        reactor::give_way().await;
    }
    let outcomes = wishes::propose(context, request, &wishes).await?;
    let tell = |(((at, place), _), outcome): ((Spot, _), Result<(), command::Refusal>)| {
        if let Err(refusal) = outcome {
            let told = &mut responses[at].partitions[place];
            (told.error_code, told.error_message) = (refusal.code.code(), sentences.say(|| refusal.message));
        }
    };
    paced::each(wishes.into_iter().zip(outcomes), tell).await;
    let response = AlterPartitionReassignmentsResponse {
        allow_replication_factor_change,
        responses,
        ..Default::default()
    };
    answer_paced(request, response).await
}

fn assign(
    (image, brokers): (&MetadataImage, &Brokers),
    partition: &Partition,
    wanted: &[i32],
    sentences: &mut Sentences,
) -> (ErrorCode, Option<Str>) {
    if let Err(refusal) = check_assignment(image, wanted) {
        return (refusal.code, sentences.say(|| refusal.message));
    }
    if brokers.replicas(image, partition).0 == wanted {
        return (ErrorCode::None, None);
    }
    let text = "A partition cannot be moved to another shard of its node.";
    (ErrorCode::InvalidReplicaAssignment, sentences.say(|| text.to_owned()))
}

/// Answers a `ListPartitionReassignments` request.
pub async fn list(
    context: &Rc<Context>,
    request: &Incoming,
    body: ListPartitionReassignmentsRequest,
) -> Result<Response, Refusal> {
    let image = context.shard.image();
    let looked_at = if body.topics.is_none() {
        image.partition_count()
    } else {
        request.frame_bytes / limits::THING_NAMED_BYTES
    };
    let _long = request.long_turn(context, looked_at).await?;
    let (view, mut topics) = (image.seen_by_operator(), Vec::new());
    let mut add = async |topic: &Topic, indexes: &mut dyn Iterator<Item = i32>| {
        let mut partitions = Vec::new();
        paced::each(indexes, |index| {
            partitions.extend(topic.partition(index).and_then(|each| ongoing(&image, each)));
        })
        .await;
        topics.extend(
            (!partitions.is_empty())
                .then(|| OngoingTopicReassignment { name: topic.name.clone(), partitions }),
        );
    };
    for topic in
        view.all_from("").flatten().take_while(|_| body.topics.is_none() && context.streams.is_some())
    {
        add(topic, &mut (0..topic.partitions.len() as i32)).await;
        reactor::give_way().await;
    }
    for asked in body.topics.unwrap_or_default() {
        if let Ok(topic) = view.find(TopicRef::Name(&asked.name), Operation::Describe) {
            add(topic, &mut asked.partition_indexes.into_iter()).await;
        }
        reactor::give_way().await;
    }
    answer_long(context, request, ListPartitionReassignmentsResponse { topics, ..Default::default() }).await
}

/// Against where it began, as Kafka says it. One that goes back is listed until it is there.
fn ongoing(image: &MetadataImage, partition: &Partition) -> Option<OngoingPartitionReassignment> {
    let moving = partition.moving.as_ref()?;
    let broker =
        |node| image.broker_at(node, partition.replica_on(node).unwrap_or(&partition.replicas[0]).place);
    let leaving = partition.replicas.iter().filter(|replica| partition.is_left_by(replica));
    let removing_replicas: Vec<i32> = leaving.map(|replica| broker(replica.node)).collect();
    let comes = |node| {
        !moving.from.contains(&node) || partition.replica_on(node).is_none_or(|replica| replica.growing)
    };
    let adding_replicas: Vec<i32> =
        moving.to.iter().copied().filter(|node| comes(*node)).map(broker).collect();
    let replicas = moving.to.iter().copied().map(broker).chain(removing_replicas.iter().copied()).collect();
    (!adding_replicas.is_empty() || !removing_replicas.is_empty()).then_some(OngoingPartitionReassignment {
        partition_index: partition.index,
        replicas,
        adding_replicas,
        removing_replicas,
    })
}
