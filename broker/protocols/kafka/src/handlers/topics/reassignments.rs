//! `AlterPartitionReassignments` and `ListPartitionReassignments` (KIP-455).
//!
//! On a standalone node, a partition can only be assigned to the replica that it already has, which succeeds
//! immediately.

use std::rc::Rc;

use broker_controller::command;
use broker_controller::commands::new_partitions::check_assignment;
use broker_controller::commands::reassign_partitions::PartitionAction;
use broker_metadata::image::{MetadataImage, Topic};
use broker_metadata::partition::Partition;
use broker_metadata::view::{Operation, TopicRef};
use wire::kafka::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse, ReassignablePartition,
    ReassignablePartitionResponse, ReassignableTopicResponse,
};
use wire::kafka::list_partition_reassignments::{
    ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse, OngoingPartitionReassignment,
    OngoingTopicReassignment,
};
use wire::kafka::{ErrorCode, Str};

use super::partition_changes::{self, ResponseIndex};
use crate::handlers::brokers::Brokers;
use crate::handlers::error_messages::ErrorMessages;
use crate::handlers::response::{Response, respond_yielding};
use crate::handlers::{Context, IncomingRequest, RequestError, yielding};

/// Handles an `AlterPartitionReassignments` request. Responds once the reassignments have started.
pub async fn alter(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: AlterPartitionReassignmentsRequest,
) -> Result<Response, RequestError> {
    let (image, brokers) = (context.shard.image(), request.brokers());
    let (mut responses, mut messages) = (Vec::with_capacity(body.topics.len()), ErrorMessages::default());
    let (mut changes, allow_replication_factor_change) = (Vec::new(), body.allow_replication_factor_change);
    for (topic_position, requested) in body.topics.into_iter().enumerate() {
        let name = &requested.name;
        let topic = image.operator_view().find(TopicRef::Name(name), Operation::Describe);
        let result = |(partition_position, ReassignablePartition { partition_index: index, replicas })| {
            let mut change = |change| {
                changes.extend(
                    topic.map(|topic| ((topic_position, partition_position), (topic.id, index, change))),
                );
                (ErrorCode::None, None)
            };
            let (code, error_message) = match (topic.map(|topic| topic.partition(index)), replicas) {
                (Err(denied), _) => {
                    (denied.code, messages.add(|| format!("Unable to find a topic named {name}.")))
                }
                (Ok(None), _) if topic.is_ok_and(|topic| topic.is_view()) => {
                    partition_changes::view_error(&mut messages)
                }
                (Ok(None), _) => (
                    ErrorCode::UnknownTopicOrPartition,
                    messages.add(|| format!("Unable to find partition {name}:{index}.")),
                ),
                (Ok(Some(partition)), Some(target_replicas))
                    if !allow_replication_factor_change
                        && partition.target_nodes().len() != target_replicas.len()
                        && check_assignment(&image, &target_replicas).is_ok() =>
                {
                    let text = || {
                        format!(
                            "The replication factor is changed from {} to {}",
                            partition.target_nodes().len(),
                            target_replicas.len()
                        )
                    };
                    (ErrorCode::InvalidReplicationFactor, messages.add(text))
                }
                (Ok(Some(_)), target_replicas) if context.replica_manager.is_some() => {
                    change(target_replicas.map_or(PartitionAction::Cancel, PartitionAction::Reassign))
                }
                (Ok(Some(_)), None) => (ErrorCode::NoReassignmentInProgress, None),
                (Ok(Some(partition)), Some(target_replicas)) => {
                    assign_standalone(&image, brokers, partition, &target_replicas, &mut messages)
                }
            };
            ReassignablePartitionResponse { partition_index: index, error_code: code.code(), error_message }
        };
        let partitions = yielding::collect(requested.partitions.into_iter().enumerate().map(result)).await;
        responses.push(ReassignableTopicResponse { name: requested.name, partitions });
        reactor::yield_if_needed().await;
    }
    let outcomes = partition_changes::propose(context, request, &changes).await?;
    let record_error = |(((topic_position, partition_position), _), outcome): (
        (ResponseIndex, _),
        Result<(), command::CommandError>,
    )| {
        if let Err(error) = outcome {
            let entry = &mut responses[topic_position].partitions[partition_position];
            (entry.error_code, entry.error_message) = (error.code.code(), messages.add(|| error.message));
        }
    };
    yielding::for_each(changes.into_iter().zip(outcomes), record_error).await;
    let response = AlterPartitionReassignmentsResponse {
        allow_replication_factor_change,
        responses,
        ..Default::default()
    };
    respond_yielding(request, response).await
}

/// Validates a reassignment on a standalone node, where only the current assignment is possible.
fn assign_standalone(
    image: &MetadataImage,
    brokers: &Brokers,
    partition: &Partition,
    target_replicas: &[i32],
    messages: &mut ErrorMessages,
) -> (ErrorCode, Option<Str>) {
    if let Err(error) = check_assignment(image, target_replicas) {
        return (error.code, messages.add(|| error.message));
    }
    if brokers.replicas_and_isr(image, partition).0 == target_replicas {
        return (ErrorCode::None, None);
    }
    let text = "A partition cannot be moved to another shard of its node.";
    (ErrorCode::InvalidReplicaAssignment, messages.add(|| text.to_owned()))
}

/// Handles a `ListPartitionReassignments` request.
pub async fn list(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: ListPartitionReassignmentsRequest,
) -> Result<Response, RequestError> {
    let image = context.shard.image();
    let (view, mut topics) = (image.operator_view(), Vec::new());
    let mut add = async |topic: &Topic, indexes: &mut dyn Iterator<Item = i32>| {
        let mut partitions = Vec::new();
        yielding::for_each(indexes, |index| {
            partitions.extend(topic.partition(index).and_then(|partition| ongoing(&image, partition)));
        })
        .await;
        topics.extend(
            (!partitions.is_empty())
                .then(|| OngoingTopicReassignment { name: topic.name.clone(), partitions }),
        );
    };
    for topic in view
        .iter_from("")
        .flatten()
        .take_while(|_| body.topics.is_none() && context.replica_manager.is_some())
    {
        add(topic, &mut (0..topic.partitions.len() as i32)).await;
        reactor::yield_if_needed().await;
    }
    for requested in body.topics.unwrap_or_default() {
        if let Ok(topic) = view.find(TopicRef::Name(&requested.name), Operation::Describe) {
            add(topic, &mut requested.partition_indexes.into_iter()).await;
        }
        reactor::yield_if_needed().await;
    }
    respond_yielding(request, ListPartitionReassignmentsResponse { topics, ..Default::default() }).await
}

/// Describes a partition's reassignment, if it has one. As in Kafka, added and removed replicas are relative
/// to the original assignment. A canceled reassignment is listed until it has been rolled back.
fn ongoing(image: &MetadataImage, partition: &Partition) -> Option<OngoingPartitionReassignment> {
    let reassignment = partition.reassignment.as_ref()?;
    let broker =
        |node| image.broker_at(node, partition.replica_on(node).unwrap_or(&partition.replicas[0]).slot);
    let leaving = partition.replicas.iter().filter(|replica| partition.is_removing(replica));
    let removing_replicas: Vec<i32> = leaving.map(|replica| broker(replica.node)).collect();
    let is_adding = |node| {
        !reassignment.from.contains(&node)
            || partition.replica_on(node).is_none_or(|replica| replica.is_adding)
    };
    let adding_replicas: Vec<i32> =
        reassignment.to.iter().copied().filter(|node| is_adding(*node)).map(broker).collect();
    let replicas =
        reassignment.to.iter().copied().map(broker).chain(removing_replicas.iter().copied()).collect();
    (!adding_replicas.is_empty() || !removing_replicas.is_empty()).then_some(OngoingPartitionReassignment {
        partition_index: partition.index,
        replicas,
        adding_replicas,
        removing_replicas,
    })
}
