//! `ElectLeaders` (KIP-183, KIP-460).
//!
//! On a standalone node, each partition is led by its only replica, so no election is ever needed. A
//! preferred election hands over the partition without losing records. An unclean election may lose some.

use std::rc::Rc;
use std::time::Duration;

use broker_controller::command;
use broker_controller::commands::reassign_partitions::PartitionAction;
use broker_metadata::image::MetadataImage;
use broker_metadata::partition::Partition;
use broker_metadata::view::{Operation, PartitionAccess, TopicRef};
use wire::kafka::elect_leaders::{
    ElectLeadersRequest, ElectLeadersResponse, PartitionResult, ReplicaElectionResult, TopicPartitions,
};
use wire::kafka::{ErrorCode, Uuid};

use super::partition_changes;
use crate::handlers::error_messages::ErrorMessages;
use crate::handlers::request::ParkResult;
use crate::handlers::response::{Response, respond_yielding};
use crate::handlers::{Context, IncomingRequest, RequestError, yielding};
use crate::limits;

const PREFERRED: i8 = 0;
const UNCLEAN: i8 = 1;

/// Handles an `ElectLeaders` request, and responds once the leaders are elected. A request for all partitions
/// reports only those that needed an election.
pub async fn handle(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    body: ElectLeadersRequest,
) -> Result<Response, RequestError> {
    let covers_all = body.topic_partitions.is_none() && context.replica_manager.is_some();
    if covers_all {
        // A few bytes select all partitions, so the estimate from the frame size is too low.
        let bytes = context.shard.image().partition_count() * limits::PARKED_ITEM_BYTES;
        request.grow(context, bytes).await?;
    }
    let (image, election_type) = (context.shard.image(), body.election_type);
    let is_valid_type = matches!(election_type, PREFERRED | UNCLEAN);
    let (mut results, mut changes, mut messages) = (Vec::new(), Vec::new(), ErrorMessages::default());
    let requested_topics = if covers_all {
        partitions_needing_election(&image, election_type).await
    } else {
        body.topic_partitions.unwrap_or_default()
    };
    for (topic_position, requested) in requested_topics.into_iter().enumerate() {
        let name = &requested.topic;
        let topic = image.operator_view().find(TopicRef::Name(name), Operation::Describe);
        let result = |(partition_position, &index): (usize, &i32)| {
            let (code, error_message) =
                match topic.map(|topic| topic.partition(index)) {
                    _ if !is_valid_type => (
                        ErrorCode::InvalidRequest,
                        messages.add(|| format!("Unknown election type {election_type}")),
                    ),
                    Err(denied) => (denied.code, messages.add(|| format!("No such topic as {name}"))),
                    Ok(None) if topic.is_ok_and(|topic| topic.is_view()) => {
                        partition_changes::view_error(&mut messages)
                    }
                    Ok(None) => (
                        ErrorCode::UnknownTopicOrPartition,
                        messages.add(|| format!("No such partition as {name}-{index}")),
                    ),
                    Ok(Some(partition)) => {
                        if let Some((code, text)) = election_error(&image, partition, election_type) {
                            (code, messages.add(|| text.to_owned()))
                        } else {
                            let change = if election_type == UNCLEAN {
                                PartitionAction::ElectUnclean(0)
                            } else {
                                PartitionAction::ElectPreferred
                            };
                            changes.extend(topic.map(|topic| {
                                ((topic_position, partition_position), (topic.id, index, change))
                            }));
                            (ErrorCode::None, None)
                        }
                    }
                };
            PartitionResult { partition_id: index, error_code: code.code(), error_message }
        };
        let partition_result = yielding::collect(requested.partitions.iter().enumerate().map(result)).await;
        results.push(ReplicaElectionResult { topic: requested.topic.detached(), partition_result });
        reactor::yield_if_needed().await;
    }
    drop(image);
    let mut deadline =
        wait_for_clean_elections(context, &mut changes).await + election_timeout(body.timeout_ms);
    let outcomes = partition_changes::propose(context, request, &changes).await?;
    let item_count = results.iter().map(|topic| 1 + topic.partition_result.len()).sum();
    if let ParkResult::NoCapacity { deadline: park_deadline } = request.park_for_disk(context, item_count) {
        deadline = deadline.min(park_deadline);
    }
    for (((topic_position, partition_position), (topic, index, _)), outcome) in
        changes.into_iter().zip(outcomes)
    {
        let requested = PartitionAccess { topic: TopicRef::Id(topic), index, operation: Operation::Describe };
        if let Err(error) = async {
            outcome?;
            wait_for_leader(context, requested, election_type, deadline).await
        }
        .await
        {
            let entry = &mut results[topic_position].partition_result[partition_position];
            (entry.error_code, entry.error_message) = (error.code.code(), messages.add(|| error.message));
        }
        reactor::yield_if_needed().await;
    }
    let code = if is_valid_type { ErrorCode::None } else { ErrorCode::InvalidRequest };
    let response = ElectLeadersResponse {
        error_code: code.code(),
        replica_election_results: results,
        ..Default::default()
    };
    respond_yielding(request, response).await
}

fn election_timeout(timeout_ms: i32) -> Duration {
    Duration::from_millis(timeout_ms.max(0) as u64).min(limits::ELECT_LEADERS_TIMEOUT)
}

/// Gives clean elections time to finish before unclean ones are forced, because they lose no records. This
/// applies to partitions with enough live ISR members. Returns the time at which the wait ended.
async fn wait_for_clean_elections<T>(
    context: &Context,
    changes: &mut [(T, (Uuid, i32, PartitionAction))],
) -> reactor::Instant {
    let (version, deadline) =
        (context.shard.image().version(), reactor::now() + limits::CLEAN_ELECTIONS_TIMEOUT);
    for (_, (topic, index, change)) in changes {
        let PartitionAction::ElectUnclean(overdue) = change else { break };
        let requested =
            PartitionAccess { topic: TopicRef::Id(*topic), index: *index, operation: Operation::Describe };
        let may_elect = {
            let image = context.shard.image();
            let found = image.operator_view().find_partition(requested);
            found.is_ok_and(|(_, partition)| partition.can_elect(|replica| image.is_replica_live(replica)))
        };
        if may_elect && wait_for_leader(context, requested, UNCLEAN, deadline).await.is_err() {
            *overdue = version;
        }
        reactor::yield_if_needed().await;
    }
    reactor::now()
}

async fn partitions_needing_election(image: &MetadataImage, election_type: i8) -> Vec<TopicPartitions> {
    let mut topics = Vec::new();
    for topic in image.operator_view().iter_from("").flatten() {
        let mut partitions = Vec::new();
        let add_if_needed = |partition: &Partition| {
            partitions.extend((!is_elected(image, partition, election_type)).then_some(partition.index));
        };
        yielding::for_each(&topic.partitions, add_if_needed).await;
        topics.extend(
            (!partitions.is_empty()).then(|| TopicPartitions { topic: topic.name.clone(), partitions }),
        );
        reactor::yield_if_needed().await;
    }
    topics
}

fn is_elected(image: &MetadataImage, partition: &Partition, election_type: i8) -> bool {
    image
        .live_leader(partition)
        .is_some_and(|leader| election_type == UNCLEAN || *leader == partition.replicas[0])
}

/// Returns the error for a partition that does not need an election or cannot have one.
fn election_error(
    image: &MetadataImage,
    partition: &Partition,
    election_type: i8,
) -> Option<(ErrorCode, &'static str)> {
    let preferred = &partition.replicas[0];
    if is_elected(image, partition, election_type) {
        return Some((ErrorCode::ElectionNotNeeded, "Leader election not needed for topic partition."));
    }
    let is_missing = election_type == PREFERRED && !(preferred.in_sync && image.is_replica_live(preferred));
    is_missing.then_some((ErrorCode::PreferredLeaderNotAvailable, "The preferred leader was not available."))
}

async fn wait_for_leader(
    context: &Context,
    requested: PartitionAccess<'_>,
    election_type: i8,
    deadline: reactor::Instant,
) -> Result<(), command::CommandError> {
    loop {
        let version = {
            let image = context.shard.image();
            if is_elected(&image, image.operator_view().find_partition(requested)?.1, election_type) {
                return Ok(());
            }
            image.version()
        };
        let timed_out = |_| {
            command::CommandError::new(
                ErrorCode::RequestTimedOut,
                "The election has not finished yet and is still in progress.",
            )
        };
        reactor::timeout(deadline.since(reactor::now()), context.shard.wait_for_image(version + 1))
            .await
            .map_err(timed_out)?;
    }
}
