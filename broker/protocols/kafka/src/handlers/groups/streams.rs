//! Handlers for `StreamsGroupHeartbeat` and `StreamsGroupDescribe` (KIP-1071).

use std::rc::Rc;

use broker_controller::command::Mode;
use broker_controller::commands::create_topic::CreateTopic;
use broker_coordinator::group::consumer::streams::{
    StreamsHeartbeatReply, check_heartbeat, response_bytes, topic_names,
};
use broker_coordinator::group::consumer::{GroupError, GroupType};
use broker_coordinator::limits::FAST_HEARTBEAT_INTERVAL_MS;
use broker_coordinator::runtime::Token;
use broker_coordinator::{GroupCoordinator, Reply};
use broker_metadata::session::Session;
use broker_metadata::view::{Access, Resource};
use broker_shard::codec_yield::CodecYield;
use tracing::info;
use wire::kafka::streams_group_describe::{
    DescribedStreamsGroup, StreamsGroupDescribeRequest, StreamsGroupDescribeResponse,
};
use wire::kafka::streams_group_heartbeat::{
    StatusCode, StreamsGroupHeartbeatRequest, StreamsGroupHeartbeatResponse, TopicInfo,
};
use wire::kafka::{ErrorCode, Message as _, Str};

use super::consumers::{check_protocol_enabled, check_topics};
use super::{call_and_park, caller, dedup_ids, query_coordinators, respond_to_member, with_runtime};
use crate::handlers::response::{Response, respond_yielding};
use crate::handlers::{Context, IncomingRequest, RequestError};
use crate::limits;

/// Handles a `StreamsGroupHeartbeat` request, and creates the internal topics that the group lacks.
pub async fn heartbeat(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    body: StreamsGroupHeartbeatRequest,
) -> Result<Response, RequestError> {
    // Boxed to keep every connection's future small.
    let response = Box::pin(forward_heartbeat(context, request, body)).await.unwrap_or_else(GroupError::into);
    if let Some(reason) = response.error_message.as_ref().filter(|_| context.shard.log_limiter.allows()) {
        info!(peer = %request.session.address, ?reason, "rejected streams group heartbeat");
    }
    let response_bytes = response_bytes(&response);
    respond_to_member(context, request, response, response_bytes, |code| GroupError::from(code).into()).await
}

async fn forward_heartbeat(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    body: StreamsGroupHeartbeatRequest,
) -> Result<StreamsGroupHeartbeatResponse, GroupError> {
    if let Err(error) = validate_heartbeat(context, request, &body).await {
        body.drop_paced(&mut |_| {}, &mut CodecYield::default()).await;
        return Err(error);
    }
    let (caller, group) = (caller(context, request), body.group_id.detached());
    let step = move |groups: &mut GroupCoordinator<Token>, token, now| {
        groups.streams_heartbeat(&caller, &body, token, now)
    };
    // Bound the wait, because replicas may never return. The client retries and stays a member.
    let call = reactor::timeout(
        context.shard.disk_timeout(limits::OFFSET_COMMIT_TIMEOUT),
        call_and_park(context, request, &group, step),
    );
    let Reply::StreamsHeartbeat(reply) = call.await.map_err(|_| ErrorCode::CoordinatorNotAvailable)?? else {
        return Err(ErrorCode::UnknownServerError.into());
    };
    let StreamsHeartbeatReply { mut response, missing_topics } = *reply;
    if let Some(topics) = missing_topics {
        match create_internal_topics(context, request, &topics).await {
            Ok(()) => {
                response.heartbeat_interval_ms =
                    response.heartbeat_interval_ms.min(FAST_HEARTBEAT_INTERVAL_MS);
            }
            Err(reason) => {
                let mut statuses = response.status.iter_mut().flatten();
                if let Some(status) =
                    statuses.find(|status| status.status_code == StatusCode::MissingInternalTopics as i8)
                {
                    status.status_detail = format!("{} {reason}", status.status_detail).into();
                }
            }
        }
    }
    Ok(response)
}

async fn validate_heartbeat(
    context: &Context,
    request: &IncomingRequest,
    body: &StreamsGroupHeartbeatRequest,
) -> Result<(), GroupError> {
    check_protocol_enabled(context, GroupType::Streams)?;
    let image = context.shard.image();
    let view = image.view_for(&request.session);
    view.authorize_group(&body.group_id, Access::Read).map_err(|denied| denied.code)?;
    check_heartbeat(body)?;
    Ok(check_topics(view, body.topology.iter().flat_map(topic_names)).await?)
}

/// Creates topics with the client's permissions and quota, as `CreateTopics` would. Returns the first failure.
async fn create_internal_topics(
    context: &Context,
    request: &mut IncomingRequest,
    topics: &[TopicInfo],
) -> Result<(), String> {
    // Release the resources that other requests need before waiting for the controller.
    let configs = topics.iter().map(|topic| size_of_val(&*topic.topic_configs)).sum::<usize>();
    if !request.park(context, size_of_val(topics) + configs) {
        return Err("The broker is too busy to create them.".to_owned());
    }
    let command = |topic: &TopicInfo| CreateTopic {
        name: topic.name.clone(),
        partitions: topic.partitions,
        replication_factor: if topic.replication_factor == 0 { -1 } else { topic.replication_factor },
        assignments: Vec::new(),
        allows_similar_name: false,
        configs: topic
            .topic_configs
            .iter()
            .map(|config| (config.key.clone(), Some(config.value.clone())))
            .collect(),
    };
    let (control, commands) = (request.control(context), topics.iter().map(command).collect());
    // The member must get its response even if the controller is unavailable. Its next heartbeat retries.
    let outcomes = reactor::timeout(
        context.shard.disk_timeout(limits::OFFSET_COMMIT_TIMEOUT),
        control.propose(commands, Mode::Apply),
    )
    .await
    .map_err(|_| "Creating them timed out.".to_owned())?
    .map_err(|error| format!("Creating them failed: {}", error.message))?;
    for (topic, outcome) in topics.iter().zip(outcomes) {
        if let Some(error) = outcome.err().filter(|error| error.code != ErrorCode::TopicAlreadyExists) {
            if context.shard.log_limiter.allows() {
                info!(topic = %topic.name, %error, "failed to create an internal topic of a streams group");
            }
            return Err(format!("Creating {} failed: {}", topic.name, error.message));
        }
    }
    Ok(())
}

/// Handles a `StreamsGroupDescribe` request.
pub async fn describe(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: StreamsGroupDescribeRequest,
) -> Result<Response, RequestError> {
    let (session, with_operations) = (request.session.clone(), body.include_authorized_operations);
    let describe = move |context: Rc<Context>, group_id: Str| {
        let session = session.clone();
        async move {
            match describe_group(&context, &session, &group_id).await {
                Ok(group) if with_operations => {
                    let authorized_operations = context
                        .shard
                        .with_view(&session, |view| view.authorized_operations(Resource::Group, &group_id));
                    DescribedStreamsGroup { authorized_operations, ..group }
                }
                Ok(group) => group,
                Err(GroupError { code, message }) => DescribedStreamsGroup {
                    group_id,
                    error_code: code.code(),
                    error_message: message,
                    ..Default::default()
                },
            }
        }
    };
    let ids = dedup_ids(body.group_ids).await;
    let groups = Box::pin(query_coordinators(context, ids, super::coordinator_shard, describe)).await?;
    respond_yielding(request, StreamsGroupDescribeResponse { groups, ..Default::default() }).await
}

/// Describes one group. Fails if its topology includes a topic that the client may not describe.
async fn describe_group(
    context: &Rc<Context>,
    session: &Session,
    id: &Str,
) -> Result<DescribedStreamsGroup, GroupError> {
    check_protocol_enabled(context, GroupType::Streams)?;
    let (image, group_id) = (context.shard.image(), id.clone());
    let view = image.view_for(session);
    view.authorize_group(id, Access::Describe).map_err(|denied| denied.code)?;
    let call = with_runtime(context, id, move |runtime| async move {
        Ok(match runtime.with_coordinator(|groups, _| groups.describe_streams_group(&group_id))? {
            Ok(description) => Ok((
                description.topology.clone(),
                description.into_response(&mut CodecYield::default()).await,
            )),
            Err(error) => Err(error),
        })
    });
    let (topology, group) = call.await??;
    check_topics(view, topic_names(&topology)).await?;
    Ok(group)
}
