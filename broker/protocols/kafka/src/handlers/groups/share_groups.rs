//! Handlers for `ShareGroupHeartbeat` and `ShareGroupDescribe` (KIP-932).
//!
//! The coordinator runs share groups as a type of consumer group, so these handlers translate to and from the
//! messages of the consumer protocol.

use std::rc::Rc;

use broker_coordinator::group::consumer::{GroupType, to_consumer_heartbeat};
use wire::kafka::consumer_group_describe::{DescribedConsumer, DescribedConsumerGroup};
use wire::kafka::consumer_group_heartbeat::{ConsumerGroupHeartbeatResponse, OwnedPartitions};
use wire::kafka::share_group_describe::{
    DescribedShareGroup, DescribedShareMember, ShareGroupDescribeRequest, ShareGroupDescribeResponse,
};
use wire::kafka::share_group_heartbeat::{
    Assignment, ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse, SharedPartitions,
};

use super::consumers;
use crate::handlers::response::{Response, respond_yielding};
use crate::handlers::{Context, IncomingRequest, RequestError, yielding};

/// Handles a `ShareGroupHeartbeat` request.
pub async fn heartbeat(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    body: ShareGroupHeartbeatRequest,
) -> Result<Response, RequestError> {
    let body = to_consumer_heartbeat(body);
    consumers::heartbeat_as(GroupType::Share, context, request, body, to_share_response).await
}

/// Handles a `ShareGroupDescribe` request.
pub async fn describe(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: ShareGroupDescribeRequest,
) -> Result<Response, RequestError> {
    let with_operations = body.include_authorized_operations;
    let described =
        consumers::describe_as(GroupType::Share, context, request, body.group_ids, with_operations).await?;
    let mut groups = Vec::with_capacity(described.len());
    for group in described {
        groups.push(to_share_group(group).await);
        reactor::yield_if_needed().await;
    }
    respond_yielding(request, ShareGroupDescribeResponse { groups, ..Default::default() }).await
}

fn to_share_response(response: ConsumerGroupHeartbeatResponse) -> ShareGroupHeartbeatResponse {
    let topic = |OwnedPartitions { topic_id, partitions }| SharedPartitions { topic_id, partitions };
    ShareGroupHeartbeatResponse {
        throttle_time_ms: response.throttle_time_ms,
        error_code: response.error_code,
        error_message: response.error_message,
        member_id: response.member_id,
        member_epoch: response.member_epoch,
        heartbeat_interval_ms: response.heartbeat_interval_ms,
        assignment: response.assignment.map(|assignment| Assignment {
            topic_partitions: assignment.topic_partitions.into_iter().map(topic).collect(),
        }),
    }
}

async fn to_share_group(group: DescribedConsumerGroup) -> DescribedShareGroup {
    let member = |member: DescribedConsumer| DescribedShareMember {
        member_id: member.member_id,
        rack_id: member.rack_id,
        member_epoch: member.member_epoch,
        client_id: member.client_id,
        client_host: member.client_host,
        subscribed_topic_names: member.subscribed_topic_names,
        assignment: member.assignment,
    };
    DescribedShareGroup {
        error_code: group.error_code,
        error_message: group.error_message,
        group_id: group.group_id,
        group_state: group.group_state,
        group_epoch: group.group_epoch,
        assignment_epoch: group.assignment_epoch,
        assignor_name: group.assignor_name,
        members: yielding::collect(group.members.into_iter().map(member)).await,
        authorized_operations: group.authorized_operations,
    }
}
