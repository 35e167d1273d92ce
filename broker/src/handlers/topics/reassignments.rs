//! `AlterPartitionReassignments` and `ListPartitionReassignments` (KIP-455). On one node a partition can only be given the replica
//! that it has, which is done at once: no reassignment is ever under way.

use std::rc::Rc;

use wire::kafka::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse, ReassignablePartition,
    ReassignablePartitionResponse, ReassignableTopicResponse,
};
use wire::kafka::list_partition_reassignments::{
    ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse,
};
use wire::kafka::{ErrorCode, Str};

use crate::control::commands::new_partitions::check_assignment;
use crate::handlers::brokers::Brokers;
use crate::handlers::response::{Response, answer, answer_long};
use crate::handlers::sentences::Sentences;
use crate::handlers::{Context, Incoming, Refusal, paced};
use crate::limits;
use crate::metadata::image::MetadataImage;
use crate::metadata::partition::Partition;
use crate::metadata::view::{Operation, TopicRef};

/// Answers an `AlterPartitionReassignments` request from the shard's image.
pub async fn alter(
    context: &Rc<Context>,
    request: &Incoming,
    body: AlterPartitionReassignmentsRequest,
) -> Result<Response, Refusal> {
    let _long = request.long_turn(context, request.frame_bytes / limits::THING_NAMED_BYTES).await?;
    let (image, brokers) = (context.shard.image(), context.brokers(request.session.listener));
    let (mut responses, mut sentences) = (Vec::with_capacity(body.topics.len()), Sentences::default());
    for asked in body.topics {
        let name = &asked.name;
        let topic = image.seen_by(&request.session).find(TopicRef::Name(name), Operation::Describe);
        let result = |ReassignablePartition { partition_index: index, replicas }| {
            let (code, error_message) = match (topic.map(|topic| topic.partition(index)), replicas) {
                (Err(denied), _) => {
                    (denied.code, sentences.say(|| format!("Unable to find a topic named {name}.")))
                }
                (Ok(None), _) => (
                    ErrorCode::UnknownTopicOrPartition,
                    sentences.say(|| format!("Unable to find partition {name}:{index}.")),
                ),
                (Ok(Some(_)), None) => (ErrorCode::NoReassignmentInProgress, None),
                (Ok(Some(partition)), Some(wanted)) => {
                    assign((&image, brokers), partition, &wanted, &mut sentences)
                }
            };
            ReassignablePartitionResponse { partition_index: index, error_code: code.code(), error_message }
        };
        let partitions = paced::collect(asked.partitions.into_iter().map(result)).await;
        responses.push(ReassignableTopicResponse { name: asked.name, partitions });
        reactor::give_way().await;
    }
    let allow_replication_factor_change = body.allow_replication_factor_change;
    let response = AlterPartitionReassignmentsResponse {
        allow_replication_factor_change,
        responses,
        ..Default::default()
    };
    answer_long(context, request, response).await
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
    let text = "Moving a partition to another broker is not supported yet.";
    (ErrorCode::InvalidReplicaAssignment, sentences.say(|| text.to_owned()))
}

/// Answers a `ListPartitionReassignments` request.
pub async fn list(
    _: &Rc<Context>,
    request: &Incoming,
    body: ListPartitionReassignmentsRequest,
) -> Result<Response, Refusal> {
    paced::each(body.topics.unwrap_or_default(), drop).await;
    answer(request, &ListPartitionReassignmentsResponse::default())
}
