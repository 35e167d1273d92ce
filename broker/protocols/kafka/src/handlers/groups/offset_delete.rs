//! Handler for `OffsetDelete` (KIP-496). It responds once the deletion is durable.

use std::rc::Rc;

use broker_coordinator::runtime::Token;
use broker_coordinator::{GroupCoordinator, Reply};
use broker_metadata::view::{Access, Operation, Resource, TopicRef, View};
use reactor::YieldBudget;
use wire::kafka::offset_delete::{
    OffsetDeleteRequest, OffsetDeleteRequestTopic, OffsetDeleteResponse, OffsetDeleteResponsePartition,
    OffsetDeleteResponseTopic,
};
use wire::kafka::{ErrorCode, Str};

use super::{audit_protected, caller, no_offsets_topic, with_runtime};
use crate::handlers::response::{Response, respond, respond_yielding};
use crate::handlers::{Context, IncomingRequest, ParkResult, RequestError, yielding};
use crate::limits;

/// Handles an `OffsetDelete` request. Unknown partitions are rejected here, and the rest go to the
/// coordinator.
pub async fn handle(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    body: OffsetDeleteRequest,
) -> Result<Response, RequestError> {
    let group = body.group_id.detached();
    let mut topics = Vec::with_capacity(body.topics.len());
    let mut item_count = body.topics.len();
    {
        let (OffsetDeleteRequest { topics: requested, .. }, image) = ({ body }, context.shard.image());
        for topic in requested {
            item_count += topic.partitions.len();
            topics.push(resolve_topic(image.view_for(&request.session), topic).await);
            reactor::yield_if_needed().await;
        }
    }
    let parked = request.park_for_disk(context, item_count);
    match delete_all(context, request, &parked, &group, &mut topics).await {
        Ok(()) => respond_yielding(request, OffsetDeleteResponse { topics, ..Default::default() }).await,
        Err(code) => {
            yielding::for_each(topics, drop).await;
            respond(request, &OffsetDeleteResponse { error_code: code.code(), ..Default::default() })
        }
    }
}

/// Builds the initial response for a topic, with no error for existing partitions. It does not reference the
/// request frame.
async fn resolve_topic(view: View<'_>, requested: OffsetDeleteRequestTopic) -> OffsetDeleteResponseTopic {
    let topic = view.find(TopicRef::Name(&requested.name), Operation::Read);
    let partitions = requested.partitions.iter().map(|partition| {
        let code = match topic {
            Ok(topic) if (partition.partition_index as usize) < view.partitions_of(topic).len() => {
                ErrorCode::None
            }
            Ok(_) => ErrorCode::UnknownTopicOrPartition,
            Err(denied) => denied.code,
        };
        OffsetDeleteResponsePartition { partition_index: partition.partition_index, error_code: code.code() }
    });
    OffsetDeleteResponseTopic {
        name: requested.name.detached(),
        partitions: yielding::collect(partitions).await,
    }
}

/// Deletes the offsets in chunks that the coordinator can process in one step.
///
/// The coordinator is called even if no partition remains, so that group-level errors are reported.
async fn delete_all(
    context: &Rc<Context>,
    request: &IncomingRequest,
    parked: &ParkResult,
    group: &Str,
    topics: &mut [OffsetDeleteResponseTopic],
) -> Result<(), ErrorCode> {
    request.authorize_group(context, group, Access::Delete)?;
    if group.is_empty() {
        return Err(ErrorCode::InvalidGroupId);
    }
    if no_offsets_topic(context) {
        return Err(ErrorCode::GroupIdNotFound);
    }
    let (mut chunk, mut weight) = (Vec::new(), 0);
    let mut budget = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
    for OffsetDeleteResponseTopic { name, partitions } in topics {
        let is_allowed = partitions.iter().any(|partition| partition.error_code == 0);
        let is_protected = is_allowed
            && context.shard.with_image(|image| {
                let topic = image.view_for(&request.session).find(TopicRef::Name(name), Operation::Read);
                topic.is_ok_and(|it| image.is_backlog_protected(group, &it.id))
            });
        if is_protected {
            audit_protected(request, group);
        }
        for partition in partitions {
            if is_protected && partition.error_code == 0 {
                partition.error_code = ErrorCode::PolicyViolation.code();
            }
            if weight >= limits::OFFSETS_PER_YIELD {
                delete_chunk(context, request, parked, group, std::mem::take(&mut chunk)).await?;
                weight = 0;
            }
            if partition.error_code == 0 {
                weight += 1 + (group.len() + name.len()) / limits::OFFSET_METADATA_UNIT_BYTES;
                chunk.push((&*name, partition));
            }
            budget.step().await;
        }
        budget.step().await;
    }
    delete_chunk(context, request, parked, group, chunk).await
}

async fn delete_chunk(
    context: &Rc<Context>,
    request: &IncomingRequest,
    parked: &ParkResult,
    group: &Str,
    chunk: Vec<(&Str, &mut OffsetDeleteResponsePartition)>,
) -> Result<(), ErrorCode> {
    if parked.is_expired() {
        // Clients retry on this error.
        return Err(ErrorCode::CoordinatorLoadInProgress);
    }
    let partitions: Vec<_> =
        chunk.iter().map(|(topic, result)| ((*topic).clone(), result.partition_index)).collect();
    let (caller, id) = (caller(context, request), group.clone());
    let step = move |groups: &mut GroupCoordinator<Token>, token, now| {
        groups.delete_offsets(&caller, &id, &partitions, token, now)
    };
    let call = with_runtime(context, group, move |runtime| async move { runtime.call_as_leader(step).await });
    let Reply::OffsetDelete(codes) = call.await? else {
        return Err(ErrorCode::UnknownServerError);
    };
    let codes = codes?;
    if codes.contains(&ErrorCode::None) {
        context.shard.with_view(&request.session, |view| {
            view.audit_deletion("deleted offsets", Resource::Group, group);
        });
    }
    for ((_, result), code) in chunk.into_iter().zip(codes) {
        result.error_code = code.code();
    }
    Ok(())
}
