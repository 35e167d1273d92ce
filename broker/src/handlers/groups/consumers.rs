//! `ConsumerGroupHeartbeat` and `ConsumerGroupDescribe` (KIP-848).

use std::rc::Rc;

use reactor::Pace;
use tracing::info;
use wire::kafka::consumer_group_describe::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, DescribedConsumerGroup,
};
use wire::kafka::consumer_group_heartbeat::{ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse};
use wire::kafka::{ErrorCode, Message as _, Str};

use super::{answer_member, ask_and_wait, at_homes, caller, each_once, with_host};
use crate::coordinator::group::consumer::{Refused, check_heartbeat};
use crate::coordinator::host::Token;
use crate::coordinator::{GroupCoordinator, Reply};
use crate::handlers::response::{Response, answer_long};
use crate::handlers::{Context, Incoming, Refusal};
use crate::limits;
use crate::metadata::version::WITH_CONSUMER_GROUPS;
use crate::metadata::view::{Access, Operation, Resource, View};
use crate::session::Session;
use crate::shard::turn::Turn;

/// Whether the protocol is served. The code is that of a Kafka on which it is switched off.
pub fn check_served(context: &Context) -> Result<(), Refused> {
    let why = if !context.config.group.serves_consumers() {
        "group.coordinator.rebalance.protocols leaves out the consumer protocol: use group.protocol=classic."
    } else if context.streams.is_some() && context.shard.image().cluster_version() < WITH_CONSUMER_GROUPS {
        "The consumer protocol needs a newer version of the cluster: run `corelane cluster upgrade` first."
    } else {
        return Ok(());
    };
    Err(Refused::new(ErrorCode::UnsupportedVersion, Str::from_static(why)))
}

/// Answers a `ConsumerGroupHeartbeat` request.
pub async fn heartbeat(
    context: &Rc<Context>,
    request: &mut Incoming,
    body: ConsumerGroupHeartbeatRequest,
) -> Result<Response, Refusal> {
    // In a box: it would else be part of every connection.
    let response = Box::pin(beat(context, request, body)).await.unwrap_or_else(Refused::into);
    // librdkafka shows no sentence, and upon some codes asks again without a word.
    if let Some(why) = response.error_message.as_ref().filter(|_| context.shard.log_pace.allows()) {
        info!(peer = %request.session.address, ?why, "member of a consumer group refused");
    }
    let topics = response.assignment.iter().flat_map(|all| &all.topic_partitions);
    let told = topics.map(|topic| size_of_val(topic) + size_of_val(&*topic.partitions)).sum();
    answer_member(context, request, (response, told), |code| Refused::from(code).into()).await
}

async fn beat(
    context: &Rc<Context>,
    request: &mut Incoming,
    body: ConsumerGroupHeartbeatRequest,
) -> Result<ConsumerGroupHeartbeatResponse, Refused> {
    if let Err(refused) = check(context, request, &body).await {
        body.dissolve(&mut |_| {}, &mut Turn::default()).await;
        return Err(refused);
    }
    let (caller, session, group) =
        (caller(context, request), request.session.clone(), body.group_id.detached());
    let step = move |groups: &mut GroupCoordinator<Token>, token, now| {
        groups.consumer_heartbeat((&caller, &session), &body, token, now)
    };
    // Replicas may be away for good. Who is told so comes back, and stays a member.
    let asked = reactor::timeout(limits::COMMIT_WAITS_MAX, ask_and_wait(context, request, &group, step));
    match asked.await.map_err(|_| ErrorCode::CoordinatorNotAvailable)?? {
        Reply::ConsumerHeartbeat(response) => Ok(response),
        _ => Err(ErrorCode::UnknownServerError.into()),
    }
}

async fn check(
    context: &Context,
    request: &mut Incoming,
    body: &ConsumerGroupHeartbeatRequest,
) -> Result<(), Refused> {
    check_served(context)?;
    let image = context.shard.image();
    let view = image.seen_by(&request.session);
    view.may_group(&body.group_id, Access::Read).map_err(|denied| denied.code)?;
    check_heartbeat(request.header.api_version, body)?;
    check_topics(view, body.subscribed_topic_names.iter().flatten()).await?;
    let Some(text) = body.subscribed_topic_regex.clone().filter(|text| !text.is_empty()) else {
        return Ok(());
    };
    // It waits for a turn, and so must hold nothing that others wait for.
    let (origin, busy) = (request.origin(context), ErrorCode::CoordinatorLoadInProgress);
    let _held = request.park(context, request.frame_bytes + request.body.heap_bytes()).ok_or(busy)?;
    request.in_turn(context.groups.jobs().check(origin, text)).await.map_err(|_| busy)?
}

async fn check_topics(view: View<'_>, names: impl Iterator<Item = &Str>) -> Result<(), ErrorCode> {
    let mut pace = Pace::every(limits::PARTITIONS_STEP);
    for name in names {
        view.may(name, Operation::Describe).map_err(|denied| denied.code)?;
        pace.step().await;
    }
    Ok(())
}

/// Answers a `ConsumerGroupDescribe` request.
pub async fn describe(
    context: &Rc<Context>,
    request: &Incoming,
    body: ConsumerGroupDescribeRequest,
) -> Result<Response, Refusal> {
    let _long = request.long_turn(context, body.group_ids.len()).await?;
    let (session, with_operations) = (request.session.clone(), body.include_authorized_operations);
    let describe = move |context: Rc<Context>, group_id: Str| {
        let session = session.clone();
        async move {
            match described(&context, &session, &group_id).await {
                Ok(group) if with_operations => {
                    let authorized_operations =
                        context.shard.with_view(&session, |view| view.operations(Resource::Group, &group_id));
                    DescribedConsumerGroup { authorized_operations, ..group }
                }
                Ok(group) => group,
                Err(Refused { code, message }) => DescribedConsumerGroup {
                    group_id,
                    error_code: code.code(),
                    error_message: message,
                    ..Default::default()
                },
            }
        }
    };
    let groups =
        Box::pin(at_homes(context, each_once(body.group_ids).await, super::shard_of, describe)).await?;
    answer_long(context, request, ConsumerGroupDescribeResponse { groups, ..Default::default() }).await
}

/// Nothing of a group that has partitions of a topic which the client may not know of.
async fn described(
    context: &Rc<Context>,
    session: &Session,
    id: &Str,
) -> Result<DescribedConsumerGroup, Refused> {
    check_served(context)?;
    let (image, own_id) = (context.shard.image(), id.clone());
    let view = image.seen_by(session);
    view.may_group(id, Access::Describe).map_err(|denied| denied.code)?;
    let asked = with_host(context, id, move |host| async move {
        Ok(match host.look(|groups, _| groups.describe_consumers(&own_id))? {
            Ok(description) => Ok(description.tell(&mut Turn::default()).await),
            Err(refused) => Err(refused),
        })
    });
    let group = asked.await??;
    let assignments = group.members.iter().flat_map(|member| [&member.assignment, &member.target_assignment]);
    check_topics(view, assignments.flat_map(|all| &all.topic_partitions).map(|topic| &topic.topic_name))
        .await?;
    Ok(group)
}
