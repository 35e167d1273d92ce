//! Handlers for `DescribeShareGroupOffsets`, `AlterShareGroupOffsets` and `DeleteShareGroupOffsets` (KIP-932).
//!
//! The group's coordinator knows on which partitions the group has queues, and the leaders of those partitions
//! know their state. A request waits for both, so it is parked first.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use broker_coordinator::group::consumer::{GroupError, GroupQueues, GroupType};
use broker_features::queue::commands::{self, CommandResult};
use broker_metadata::version::{Gate, SINGLE_REDRIVES};
use broker_metadata::view::{Access, AccessError, Operation, POP_QUEUE_PREFIX, Resource, TopicRef};
use broker_shard::PartitionId;
use broker_shard::queues::{QueueCommand, QueueStats};
use wire::kafka::alter_share_group_offsets::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse, AlterShareGroupOffsetsResponsePartition,
    AlterShareGroupOffsetsResponseTopic,
};
use wire::kafka::delete_share_group_offsets::{
    DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse, DeleteShareGroupOffsetsResponseTopic,
};
use wire::kafka::describe_share_group_offsets::{
    DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsRequestGroup,
    DescribeShareGroupOffsetsResponse, DescribeShareGroupOffsetsResponseGroup,
    DescribeShareGroupOffsetsResponsePartition, DescribeShareGroupOffsetsResponseTopic, DescribedQueue,
};
use wire::kafka::{ErrorCode, Str, Uuid};

use super::consumers::check_protocol_enabled;
use super::{audit_protected, caller, respond_to_member, with_runtime};
use crate::handlers::response::{Response, respond_yielding};
use crate::handlers::{Context, IncomingRequest, RequestError, yielding};

/// The memory for one partition or topic: its command, its result and its part of the response.
const ITEM_BYTES: usize = 512;
/// The error for a request that cannot be parked. Clients retry it.
const BUSY: ErrorCode = ErrorCode::CoordinatorLoadInProgress;
const NOT_CREATED: AccessError = AccessError {
    code: ErrorCode::RequestTimedOut,
    message: "The queue could not be created in time. Check that the partition has a leader.",
};
const NO_QUEUE: AccessError = AccessError {
    code: ErrorCode::UnknownTopicOrPartition,
    message: "The group has no queue on this partition.",
};
const NOTHING_TO_DELETE: AccessError = AccessError {
    code: ErrorCode::UnknownTopicOrPartition,
    message: "There is no offset information to delete.",
};

/// Handles a `DescribeShareGroupOffsets` request.
pub async fn describe(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    body: DescribeShareGroupOffsetsRequest,
) -> Result<Response, RequestError> {
    let (mut groups, mut items) = (Vec::with_capacity(body.groups.len()), body.groups.len());
    for group in body.groups {
        let group_id = group.group_id.clone();
        groups.push(match Box::pin(describe_group(context, request, group, &mut items)).await {
            Ok(topics) => DescribeShareGroupOffsetsResponseGroup { group_id, topics, ..Default::default() },
            Err(error) => DescribeShareGroupOffsetsResponseGroup {
                group_id,
                topics: Vec::new(),
                error_code: error.code.code(),
                error_message: error.message,
            },
        });
        reactor::yield_if_needed().await;
    }
    let ids: Vec<Str> = yielding::collect(groups.iter().map(|group| group.group_id.clone())).await;
    let busy = |code: ErrorCode| {
        let failed = |group_id| DescribeShareGroupOffsetsResponseGroup {
            group_id,
            error_code: code.code(),
            ..Default::default()
        };
        DescribeShareGroupOffsetsResponse {
            groups: ids.into_iter().map(failed).collect(),
            ..Default::default()
        }
    };
    let response = DescribeShareGroupOffsetsResponse { groups, ..Default::default() };
    respond_to_member(context, request, response, items * ITEM_BYTES, busy).await
}

/// Describes the queues of one group. `items` counts the groups, topics and partitions of the whole response.
async fn describe_group(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    group: DescribeShareGroupOffsetsRequestGroup,
    items: &mut usize,
) -> Result<Vec<DescribeShareGroupOffsetsResponseTopic>, GroupError> {
    check_protocol_enabled(context, GroupType::Share)?;
    request.authorize_group(context, &group.group_id, Access::Describe)?;
    // As in Kafka, a group that is not a share group has no offsets, unless it has POP consumers.
    let id = group.group_id.clone();
    let find_queues = with_runtime(context, &group.group_id, move |runtime| async move {
        runtime.with_coordinator(|groups, _| match groups.group_queues(&id) {
            Ok(queues) => (queues, id.to_string()),
            Err(_) => (groups.pop_queues(&id), format!("{POP_QUEUE_PREFIX}{id}")),
        })
    });
    let (queues, queue_name) = find_queues.await?;
    let image = context.shard.image();
    let count = match &group.topics {
        Some(topics) => topics.iter().map(|topic| 1 + topic.partitions.len()).sum(),
        None => queues.by_topic().map(|(.., count)| 1 + count).sum::<usize>(),
    };
    park(context, request, *items + count)?;
    *items += count;
    let view = image.view_for(&request.session);
    let requested: Vec<(Str, Vec<i32>)> = if let Some(topics) = group.topics {
        yielding::collect(topics.into_iter().map(|topic| (topic.topic_name, topic.partitions))).await
    } else {
        let visible = queues
            .by_topic()
            .filter(|(_, id, _)| view.unaudited().find(TopicRef::Id(*id), Operation::Describe).is_ok());
        yielding::collect(visible.map(|(name, _, count)| (name.clone(), (0..count as i32).collect()))).await
    };
    let (mut topics, mut calls, mut positions) =
        (Vec::with_capacity(requested.len()), Vec::new(), Vec::new());
    for (topic_name, indexes) in requested {
        let found = view.find(TopicRef::Name(&topic_name), Operation::Describe).map(|topic| topic.id);
        let denied = found.err().filter(|error| error.code == ErrorCode::TopicAuthorizationFailed);
        let (topic_id, mut partitions) = (found.unwrap_or_default(), Vec::with_capacity(indexes.len()));
        yielding::for_each(indexes, |index| {
            let partition = PartitionId { topic: topic_id, index };
            if queues.is_ready(&topic_name, partition) {
                calls.push((partition, QueueCommand::Describe));
                positions.push((topics.len(), partitions.len()));
            }
            partitions.push(described_partition(index, denied.map_or(Ok(None), |denied| Err(denied.code))));
        })
        .await;
        topics.push(DescribeShareGroupOffsetsResponseTopic { topic_name, topic_id, partitions });
    }
    drop(image);
    let results = commands::execute(context, &queue_name, &calls).await;
    yielding::for_each(positions.into_iter().zip(results), |((topic, position), result)| {
        let partition = &mut topics[topic].partitions[position];
        *partition = described_partition(partition.partition_index, result);
    })
    .await;
    Ok(topics)
}

fn described_partition(
    partition_index: i32,
    result: CommandResult,
) -> DescribeShareGroupOffsetsResponsePartition {
    let unknown = DescribeShareGroupOffsetsResponsePartition {
        partition_index,
        start_offset: -1,
        ..Default::default()
    };
    match result {
        Ok(None) => unknown,
        Err(code) => DescribeShareGroupOffsetsResponsePartition { error_code: code.code(), ..unknown },
        Ok(Some(stats)) => DescribeShareGroupOffsetsResponsePartition {
            start_offset: stats.start_offset,
            leader_epoch: stats.leader_epoch,
            lag: stats.lag().cast_signed(),
            queue: Some(described_queue(stats)),
            ..unknown
        },
    }
}

fn described_queue(stats: QueueStats) -> DescribedQueue {
    DescribedQueue {
        ready: stats.ready.cast_signed(),
        in_flight: stats.in_flight.cast_signed(),
        in_backoff: stats.in_backoff.cast_signed(),
        blocked: stats.blocked.cast_signed(),
        dead_letters_waiting: stats.dead_letters_waiting.cast_signed(),
        dead: stats.dead.cast_signed(),
        revivable: stats.revivable.cast_signed(),
        oldest_age_ms: stats.oldest_age_ms.cast_signed(),
        holding_consumers: stats.holding_consumers.cast_signed(),
        waiting_consumers: stats.waiting_consumers.cast_signed(),
        blocking_offset: stats.blocking_offset.unwrap_or(-1),
        dead_letter_error: stats.dead_letter_error.map(Str::from),
        revivable_offsets: stats.revivable_offsets,
        expired_locks: stats.expired_locks.cast_signed(),
    }
}

/// Handles an `AlterShareGroupOffsets` request.
pub async fn alter(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    body: AlterShareGroupOffsetsRequest,
) -> Result<Response, RequestError> {
    let response = match Box::pin(alter_queues(context, request, body)).await {
        Ok(responses) => AlterShareGroupOffsetsResponse { responses, ..Default::default() },
        Err(error) => AlterShareGroupOffsetsResponse {
            error_code: error.code.code(),
            error_message: error.message,
            ..Default::default()
        },
    };
    respond_yielding(request, response).await
}

async fn alter_queues(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    body: AlterShareGroupOffsetsRequest,
) -> Result<Vec<AlterShareGroupOffsetsResponseTopic>, GroupError> {
    let (group, is_revival) = (body.group_id.detached(), body.revive_dead || body.revive_offset >= 0);
    check_change(context, request, &group, Access::Read)?;
    let revival = revival(context, body.revive_offset)?;
    park(context, request, body.topics.iter().map(|topic| 1 + topic.partitions.len()).sum())?;
    // The accepted partitions, each with its position in the response and its new start offset.
    let (mut topics, mut accepted) = (Vec::with_capacity(body.topics.len()), Vec::new());
    let mut by_topic = BTreeMap::<Str, BTreeSet<i32>>::new();
    for topic in body.topics {
        let (found, mut partitions) = (find_readable(context, request, &topic.topic_name), Vec::new());
        let topic_id = found.map(|(id, _)| id).unwrap_or_default();
        yielding::for_each(topic.partitions, |partition| {
            let index = partition.partition_index;
            let checked = found.and_then(|(_, count)| {
                let error = |code, message| Err(AccessError { code, message });
                if !usize::try_from(index).is_ok_and(|index| index < count) {
                    error(
                        ErrorCode::UnknownTopicOrPartition,
                        "This server does not host this topic-partition.",
                    )
                } else if partition.start_offset < 0 && !is_revival {
                    error(ErrorCode::InvalidRequest, "The start offset must not be negative.")
                } else if !by_topic.entry(topic.topic_name.clone()).or_default().insert(index) {
                    error(ErrorCode::InvalidRequest, "The partition is listed more than once.")
                } else {
                    Ok(())
                }
            });
            if checked.is_ok() {
                accepted.push((topics.len(), partitions.len(), partition.start_offset));
            }
            partitions.push(altered_partition(index, checked));
        })
        .await;
        topics.push(AlterShareGroupOffsetsResponseTopic {
            topic_name: topic.topic_name,
            topic_id,
            partitions,
        });
    }
    let (stamp, queues) = if is_revival {
        (None, group_queues(context, &group).await??)
    } else {
        let (caller, id) = (caller(context, request), group.clone());
        let prepare = with_runtime(context, &group, move |runtime| async move {
            Ok(runtime.prepare_reset(&caller, &id, &by_topic).await)
        });
        prepare.await?.map(|(stamp, queues)| (Some(stamp), queues))?
    };
    let (mut calls, mut positions) = (Vec::new(), Vec::new());
    yielding::for_each(accepted, |(topic_position, position, offset)| {
        let topic = &mut topics[topic_position];
        let partition =
            PartitionId { topic: topic.topic_id, index: topic.partitions[position].partition_index };
        if queues.is_ready(&topic.topic_name, partition) {
            calls.push((partition, stamp.map_or(revival, |stamp| QueueCommand::Reset(stamp, offset))));
            positions.push((topic_position, position));
        } else {
            let error = if is_revival { NO_QUEUE } else { NOT_CREATED };
            topic.partitions[position] = altered_partition(partition.index, Err(error));
        }
    })
    .await;
    let results = commands::execute(context, &group, &calls).await;
    yielding::for_each(positions.into_iter().zip(results), |((topic, position), result)| {
        let partition = &mut topics[topic].partitions[position];
        match result {
            Ok(Some(stats)) if is_revival => partition.revived_records = stats.revivable.cast_signed(),
            Ok(_) => {}
            Err(ErrorCode::PolicyViolation) => {
                audit_protected(request, &group);
                *partition = altered_partition(partition.partition_index, Err(AccessError::PROTECTED_GROUP));
            }
            Err(code) => partition.error_code = code.code(),
        }
    })
    .await;
    Ok(topics)
}

/// Returns the command that revives the record at an offset, or all records if that is negative.
fn revival(context: &Context, offset: i64) -> Result<QueueCommand, GroupError> {
    if offset < 0 {
        Ok(QueueCommand::Revive)
    } else if context.shard.with_image(|image| SINGLE_REDRIVES.is_open(image)) {
        Ok(QueueCommand::ReviveAt(offset))
    } else {
        let Gate { feature, version, .. } = SINGLE_REDRIVES;
        let message = format!("{feature} requires cluster version {version}.");
        Err(GroupError { code: ErrorCode::InvalidRequest, message: Some(message.into()) })
    }
}

fn altered_partition(
    partition_index: i32,
    outcome: Result<(), AccessError>,
) -> AlterShareGroupOffsetsResponsePartition {
    let (error_code, error_message) = error_fields(outcome);
    AlterShareGroupOffsetsResponsePartition { partition_index, error_code, error_message, revived_records: 0 }
}

/// Handles a `DeleteShareGroupOffsets` request.
pub async fn delete(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    body: DeleteShareGroupOffsetsRequest,
) -> Result<Response, RequestError> {
    let response = match Box::pin(delete_queues(context, request, body)).await {
        Ok(responses) => DeleteShareGroupOffsetsResponse { responses, ..Default::default() },
        Err(error) => DeleteShareGroupOffsetsResponse {
            error_code: error.code.code(),
            error_message: error.message,
            ..Default::default()
        },
    };
    respond_yielding(request, response).await
}

async fn delete_queues(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    body: DeleteShareGroupOffsetsRequest,
) -> Result<Vec<DeleteShareGroupOffsetsResponseTopic>, GroupError> {
    let group = body.group_id.detached();
    check_change(context, request, &group, Access::Delete)?;
    park(context, request, body.topics.len())?;
    let (mut requested, mut names) = (Vec::with_capacity(body.topics.len()), BTreeSet::new());
    yielding::for_each(body.topics, |topic| {
        let found = find_readable(context, request, &topic.topic_name);
        names.extend(found.is_ok().then(|| topic.topic_name.clone()));
        requested.push((topic.topic_name, found));
    })
    .await;
    let (caller, id) = (caller(context, request), group.clone());
    let deleted = with_runtime(context, &group, move |runtime| async move {
        Ok(runtime.delete_queues(&caller, &id, Some(names.into_iter().collect())).await)
    });
    let deleted = deleted.await?;
    if deleted.as_ref().is_err_and(|error| error.code == ErrorCode::PolicyViolation) {
        audit_protected(request, &group);
    }
    let had_queues: BTreeSet<Uuid> = deleted?.by_topic().map(|(_, id, _)| id).collect();
    let result = |(topic_name, found): (Str, Result<(Uuid, usize), AccessError>)| {
        let outcome =
            found.and_then(|(id, _)| had_queues.contains(&id).then_some(id).ok_or(NOTHING_TO_DELETE));
        let (error_code, error_message) = error_fields(outcome.map(drop));
        DeleteShareGroupOffsetsResponseTopic {
            topic_name,
            topic_id: outcome.unwrap_or_default(),
            error_code,
            error_message,
        }
    };
    let results: Vec<_> = yielding::collect(requested.into_iter().map(result)).await;
    if results.iter().any(|topic| topic.error_code == 0) {
        context.shard.with_view(&request.session, |view| {
            view.audit_deletion("deleted offsets", Resource::Group, &group);
        });
    }
    Ok(results)
}

/// Returns the queues of a share group. The outer error concerns the coordinator, and the inner one the group.
async fn group_queues(
    context: &Rc<Context>,
    group: &Str,
) -> Result<Result<GroupQueues, GroupError>, ErrorCode> {
    let id = group.clone();
    with_runtime(context, group, move |runtime| async move {
        runtime.with_coordinator(|groups, _| groups.group_queues(&id))
    })
    .await
}

fn check_change(
    context: &Context,
    request: &IncomingRequest,
    group: &str,
    access: Access,
) -> Result<(), GroupError> {
    check_protocol_enabled(context, GroupType::Share)?;
    request.authorize_group(context, group, access)?;
    if group.is_empty() { Err(ErrorCode::InvalidGroupId.into()) } else { Ok(()) }
}

/// Returns the ID and the partition count of a topic that the client may read.
fn find_readable(
    context: &Context,
    request: &IncomingRequest,
    name: &str,
) -> Result<(Uuid, usize), AccessError> {
    context.shard.with_view(&request.session, |view| {
        let topic = view.find(TopicRef::Name(name), Operation::Read)?;
        if topic.is_view() { Err(AccessError::SHARED_VIEW) } else { Ok((topic.id, topic.partitions.len())) }
    })
}

fn park(context: &Context, request: &mut IncomingRequest, items: usize) -> Result<(), ErrorCode> {
    request.park(context, request.frame_bytes + items * ITEM_BYTES).then_some(()).ok_or(BUSY)
}

fn error_fields(outcome: Result<(), AccessError>) -> (i16, Option<Str>) {
    outcome.map_or_else(|error| (error.code.code(), Some(Str::from_static(error.message))), |()| (0, None))
}
