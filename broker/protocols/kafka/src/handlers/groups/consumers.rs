//! Handlers for `ConsumerGroupHeartbeat` and `ConsumerGroupDescribe` (KIP-848).

use std::rc::Rc;

use broker_coordinator::group::consumer::{GroupError, GroupType, check_heartbeat};
use broker_coordinator::runtime::Token;
use broker_coordinator::{GroupCoordinator, Reply};
use broker_metadata::session::Session;
use broker_metadata::view::{Access, AccessError, Operation, Resource, TopicRef, View};
use broker_shard::codec_yield::CodecYield;
use reactor::YieldBudget;
use tracing::info;
use wire::kafka::consumer_group_describe::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, DescribedConsumerGroup,
};
use wire::kafka::consumer_group_heartbeat::{ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse};
use wire::kafka::{ErrorCode, Message, Str};

use super::{call_and_park, caller, dedup_ids, query_coordinators, respond_to_member, with_runtime};
use crate::handlers::response::{Response, respond_yielding};
use crate::handlers::{Context, IncomingRequest, RequestError};
use crate::limits;

/// Checks that the protocol of a group type is enabled. Fails with `UNSUPPORTED_VERSION`, as Kafka does.
pub fn check_protocol_enabled(context: &Context, group_type: GroupType) -> Result<(), GroupError> {
    let name = group_type.name();
    // Kafka ignores this setting for share groups, so configurations from Kafka rarely list them.
    if group_type == GroupType::Share || context.config.group.has_protocol(name) {
        return Ok(());
    }
    let reason = format!(
        "The {name} protocol is not enabled in group.coordinator.rebalance.protocols. Set \
         group.protocol=classic on the client."
    );
    Err(GroupError::new(ErrorCode::UnsupportedVersion, reason))
}

/// Handles a `ConsumerGroupHeartbeat` request.
pub async fn heartbeat(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    body: ConsumerGroupHeartbeatRequest,
) -> Result<Response, RequestError> {
    heartbeat_as(GroupType::Consumer, context, request, body, |response| response).await
}

/// Handles the heartbeat of a group of any type. `convert` translates the response to the request's API.
pub(super) async fn heartbeat_as<M: Message>(
    group_type: GroupType,
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    body: ConsumerGroupHeartbeatRequest,
    convert: fn(ConsumerGroupHeartbeatResponse) -> M,
) -> Result<Response, RequestError> {
    // Boxed to keep every connection's future small.
    let response = Box::pin(forward_heartbeat(group_type, context, request, body))
        .await
        .unwrap_or_else(GroupError::into);
    // Log the message: librdkafka does not show it, and silently retries on some errors.
    if let Some(reason) = response.error_message.as_ref().filter(|_| context.shard.log_limiter.allows()) {
        info!(peer = %request.session.address, ?reason, "rejected {} group heartbeat", group_type.name());
    }
    let topics = response.assignment.iter().flat_map(|assignment| &assignment.topic_partitions);
    let response_bytes = topics.map(|topic| size_of_val(topic) + size_of_val(&*topic.partitions)).sum();
    let busy = |code| convert(GroupError::from(code).into());
    respond_to_member(context, request, convert(response), response_bytes, busy).await
}

async fn forward_heartbeat(
    group_type: GroupType,
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    body: ConsumerGroupHeartbeatRequest,
) -> Result<ConsumerGroupHeartbeatResponse, GroupError> {
    if let Err(error) = validate_heartbeat(group_type, context, request, &body).await {
        body.drop_paced(&mut |_| {}, &mut CodecYield::default()).await;
        return Err(error);
    }
    let (caller, session, group) =
        (caller(context, request), request.session.clone(), body.group_id.detached());
    let step = move |groups: &mut GroupCoordinator<Token>, token, now| {
        groups.heartbeat_as(group_type, &caller, &session, &body, token, now)
    };
    // Bound the wait, because replicas may never return. The client retries and stays a member.
    let call = reactor::timeout(
        context.shard.disk_timeout(limits::OFFSET_COMMIT_TIMEOUT),
        call_and_park(context, request, &group, step),
    );
    match call.await.map_err(|_| ErrorCode::CoordinatorNotAvailable)?? {
        Reply::ConsumerHeartbeat(response) => Ok(response),
        _ => Err(ErrorCode::UnknownServerError.into()),
    }
}

async fn validate_heartbeat(
    group_type: GroupType,
    context: &Context,
    request: &mut IncomingRequest,
    body: &ConsumerGroupHeartbeatRequest,
) -> Result<(), GroupError> {
    check_protocol_enabled(context, group_type)?;
    let image = context.shard.image();
    let view = image.view_for(&request.session);
    view.authorize_group(&body.group_id, Access::Read).map_err(|denied| denied.code)?;
    let has_no_topics = body.subscribed_topic_names.as_ref().is_none_or(Vec::is_empty);
    if group_type == GroupType::Share && body.member_epoch == 0 && has_no_topics {
        return Err(GroupError::new(
            ErrorCode::InvalidRequest,
            "A joining member must provide its subscribed topics.",
        ));
    }
    check_heartbeat(request.header.api_version, body)?;
    check_topics(view, body.subscribed_topic_names.iter().flatten()).await?;
    if group_type == GroupType::Share {
        check_no_views(view, body.subscribed_topic_names.iter().flatten()).await?;
    }
    let Some(regex) = body.subscribed_topic_regex.clone().filter(|regex| !regex.is_empty()) else {
        return Ok(());
    };
    // Validating the regex waits in a queue, so first release the resources that other requests need.
    let (client_key, busy) = (request.client_key(context), ErrorCode::CoordinatorLoadInProgress);
    if !request.park(context, request.frame_bytes + request.body.heap_bytes()) {
        return Err(busy.into());
    }
    request
        .wait_while_connected(context.groups.jobs().validate_regex(client_key, regex))
        .await
        .map_err(|_| busy)?
}

/// Checks that the client may describe all of these topics.
pub(super) async fn check_topics(view: View<'_>, names: impl Iterator<Item = &Str>) -> Result<(), ErrorCode> {
    let mut budget = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
    for name in names {
        view.authorize_topic(name, Operation::Describe).map_err(|denied| denied.code)?;
        budget.step().await;
    }
    Ok(())
}

/// Checks that none of the topics that a share group subscribes to is a view.
async fn check_no_views(view: View<'_>, names: impl Iterator<Item = &Str>) -> Result<(), GroupError> {
    let mut budget = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
    for name in names {
        if view.find(TopicRef::Name(name), Operation::Describe).is_ok_and(|topic| topic.is_view()) {
            let AccessError { code, message } = AccessError::SHARED_VIEW;
            return Err(GroupError::new(code, format!("Invalid topic '{name}': {message}")));
        }
        budget.step().await;
    }
    Ok(())
}

/// Handles a `ConsumerGroupDescribe` request.
pub async fn describe(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: ConsumerGroupDescribeRequest,
) -> Result<Response, RequestError> {
    let with_operations = body.include_authorized_operations;
    let groups = describe_as(GroupType::Consumer, context, request, body.group_ids, with_operations).await?;
    respond_yielding(request, ConsumerGroupDescribeResponse { groups, ..Default::default() }).await
}

/// Describes groups of one type, optionally with the operations that the client may perform on them.
pub(super) async fn describe_as(
    group_type: GroupType,
    context: &Rc<Context>,
    request: &IncomingRequest,
    ids: Vec<Str>,
    with_operations: bool,
) -> Result<Vec<DescribedConsumerGroup>, RequestError> {
    let session = request.session.clone();
    let describe = move |context: Rc<Context>, group_id: Str| {
        let session = session.clone();
        async move {
            match describe_group(group_type, &context, &session, &group_id).await {
                Ok(group) if with_operations => {
                    let authorized_operations = context
                        .shard
                        .with_view(&session, |view| view.authorized_operations(Resource::Group, &group_id));
                    DescribedConsumerGroup { authorized_operations, ..group }
                }
                Ok(group) => group,
                Err(GroupError { code, message }) => DescribedConsumerGroup {
                    group_id,
                    error_code: code.code(),
                    error_message: message,
                    ..Default::default()
                },
            }
        }
    };
    Box::pin(query_coordinators(context, dedup_ids(ids).await, super::coordinator_shard, describe)).await
}

/// Describes one group. Fails if its assignments include a topic that the client may not describe.
async fn describe_group(
    group_type: GroupType,
    context: &Rc<Context>,
    session: &Session,
    id: &Str,
) -> Result<DescribedConsumerGroup, GroupError> {
    check_protocol_enabled(context, group_type)?;
    let (image, group_id) = (context.shard.image(), id.clone());
    let view = image.view_for(session);
    view.authorize_group(id, Access::Describe).map_err(|denied| denied.code)?;
    let call = with_runtime(context, id, move |runtime| async move {
        Ok(match runtime.with_coordinator(|groups, _| groups.describe_as(group_type, &group_id))? {
            Ok(description) => Ok(description.into_response(&mut CodecYield::default()).await),
            Err(error) => Err(error),
        })
    });
    let group = call.await??;
    let assignments = group.members.iter().flat_map(|member| [&member.assignment, &member.target_assignment]);
    check_topics(
        view,
        assignments.flat_map(|assignment| &assignment.topic_partitions).map(|topic| &topic.topic_name),
    )
    .await?;
    Ok(group)
}
