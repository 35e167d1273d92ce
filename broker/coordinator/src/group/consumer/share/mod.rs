//! Share groups (KIP-932): groups whose members compete for the records of the same partitions.
//!
//! A share group is a consumer group of [type](super::GroupType) `Share`, with the same records, heartbeats and
//! timers. It differs in three ways:
//!
//! - Its [`assignor`] gives each partition to several members, so that no member has to revoke anything.
//! - A member receives a partition once the partition's leader has a queue for the group. [`queues`] tracks
//!   the creation and deletion of those queues.
//! - It has no committed offsets. [`admin`] resets and deletes queues instead.
//!
//! See `design/coordinators.md`.

mod admin;
pub(super) mod assignor;
mod queues;

pub use admin::GroupQueues;
pub use queues::QueueWork;

use wire::kafka::consumer_group_heartbeat::ConsumerGroupHeartbeatRequest;
use wire::kafka::share_group_heartbeat::ShareGroupHeartbeatRequest;

use super::heartbeat::UNCHANGED_TIMEOUT;

/// Translates the heartbeat of a share group member to that of a consumer that never has anything to revoke.
pub fn to_consumer_heartbeat(request: ShareGroupHeartbeatRequest) -> ConsumerGroupHeartbeatRequest {
    ConsumerGroupHeartbeatRequest {
        group_id: request.group_id,
        member_id: request.member_id,
        member_epoch: request.member_epoch,
        rack_id: request.rack_id,
        // A request with a subscription is a full request, whose response includes the assignment.
        rebalance_timeout_ms: if request.subscribed_topic_names.is_some() { 0 } else { UNCHANGED_TIMEOUT },
        subscribed_topic_names: request.subscribed_topic_names,
        topic_partitions: Some(Vec::new()),
        ..ConsumerGroupHeartbeatRequest::default()
    }
}
