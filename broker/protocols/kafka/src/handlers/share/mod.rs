//! `ShareFetch` and `ShareAcknowledge`: the requests with which the members of a share group consume (KIP-932).
//!
//! [`broker_features::queue`] keeps the sessions, and acquires and acknowledges the records. As in Kafka, a
//! request is not checked against the group's membership or assignment.

pub mod acknowledge;
mod acknowledgements;
pub mod fetch;

use std::collections::BTreeMap;

use broker_features::queue::consumer::{self, Consumer};
use broker_metadata::view::Access;
use broker_shard::PartitionId;
use wire::kafka::share_fetch::{LeaderIdAndEpoch, NodeEndpoint, ShareTopic};
use wire::kafka::{ErrorCode, Str, Uuid};

use super::brokers::{AsBroker as _, Broker};
use super::{Context, IncomingRequest, RequestError};
use crate::limits;

/// The session epoch of a request that opens a session.
const OPENING_EPOCH: i32 = 0;
/// The session epoch of a request that closes its session.
const CLOSING_EPOCH: i32 = -1;
/// The maximum length of a member ID, which is that of a UUID with hyphens.
const MEMBER_ID_CHARS_MAX: usize = 36;
/// The leader in a response that does not redirect the client.
const NO_LEADER: LeaderIdAndEpoch = LeaderIdAndEpoch { leader_id: -1, leader_epoch: -1 };

/// The reason why a whole request fails.
struct Rejection {
    code: ErrorCode,
    message: &'static str,
}

impl Rejection {
    fn invalid(message: &'static str) -> Self {
        Self { code: ErrorCode::InvalidRequest, message }
    }
}

impl From<ErrorCode> for Rejection {
    fn from(code: ErrorCode) -> Self {
        Self { code, message: code.text() }
    }
}

/// Makes the checks that both requests start with, and returns the consumer.
fn admit(
    context: &Context,
    request: &IncomingRequest,
    group_id: Option<Str>,
    member_id: Option<Str>,
    topics: &[ShareTopic],
) -> Result<Consumer, Rejection> {
    let group = group_id.ok_or(Rejection::invalid("the group ID must not be null"))?;
    request.authorize_group(context, &group, Access::Read)?;
    let name = member_id.filter(|id| !id.is_empty() && id.chars().nth(MEMBER_ID_CHARS_MAX).is_none());
    let name = name.ok_or(Rejection::invalid("the member ID must have 1 to 36 characters"))?;
    if topics.iter().map(|topic| topic.partitions.len()).sum::<usize>() > limits::SHARE_SESSION_PARTITIONS_MAX
    {
        return Err(Rejection::invalid("the request names more partitions than a share session can have"));
    }
    Ok(Consumer { group, name })
}

/// Parks a request that retains `bytes`, and returns `true`. If that is not possible, it reserves working
/// memory instead, and the request must finish soon.
async fn park_or_grow(
    context: &Context,
    request: &mut IncomingRequest,
    bytes: usize,
) -> Result<bool, RequestError> {
    let bytes = bytes + request.header.client_id.as_ref().map_or(0, |id| id.len());
    if request.park(context, bytes) {
        return Ok(true);
    }
    request.grow(context, bytes).await.map(|()| false)
}

/// Returns the current leader of a partition that failed with `code`, if the client should go there, and adds
/// its broker to `endpoints`.
fn redirect(
    context: &Context,
    request: &IncomingRequest,
    id: PartitionId,
    code: ErrorCode,
    endpoints: &mut Vec<NodeEndpoint>,
) -> Option<LeaderIdAndEpoch> {
    if code != ErrorCode::NotLeaderOrFollower {
        return None;
    }
    let leader = consumer::locate(context, &request.caller(context), context.reach(), id).err()?.leader?;
    let Broker { id, host, port, rack } = request.brokers().redirect_to(&context.shard.image(), &leader)?;
    if endpoints.iter().all(|endpoint| endpoint.node_id != id) {
        endpoints.push(NodeEndpoint { node_id: id, host, port, rack });
    }
    Some(LeaderIdAndEpoch { leader_id: id, leader_epoch: leader.epoch.0 })
}

/// Groups the entries of a response by topic, keeping their order otherwise.
fn group_by_topic<T>(partitions: impl IntoIterator<Item = (PartitionId, T)>) -> Vec<(Uuid, Vec<T>)> {
    let (mut topics, mut positions) = (Vec::<(Uuid, Vec<T>)>::new(), BTreeMap::new());
    for (id, entry) in partitions {
        let position = *positions.entry(id.topic).or_insert(topics.len());
        if position == topics.len() {
            topics.push((id.topic, Vec::new()));
        }
        topics[position].1.push(entry);
    }
    topics
}
