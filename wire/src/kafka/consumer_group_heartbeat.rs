//! `ConsumerGroupHeartbeat` (key 68): joins, stays in or leaves a group that uses the consumer protocol
//! (KIP-848).

use super::types::{Str, Uuid};

messages! {
    api ConsumerGroupHeartbeat: ConsumerGroupHeartbeatRequest -> ConsumerGroupHeartbeatResponse, versions 0-1;
    flexible 0+;

    /// The `ConsumerGroupHeartbeat` request. Nullable fields are null if unchanged since the last heartbeat.
    struct ConsumerGroupHeartbeatRequest {
        group_id: Str [0+],
        member_id: Str [0+],
        /// The member epoch: 0 to join, -1 to leave, -2 for a static member to leave temporarily.
        member_epoch: i32 [0+],
        instance_id: Option<Str> [0+],
        rack_id: Option<Str> [0+],
        rebalance_timeout_ms: i32 [0+] = -1,
        subscribed_topic_names: Option<Vec<Str>> [0+],
        subscribed_topic_regex: Option<Str> [1+],
        server_assignor: Option<Str> [0+],
        topic_partitions: Option<Vec<OwnedPartitions>> [0+],
    }

    /// The partitions of one topic that the member owns or is assigned.
    struct OwnedPartitions {
        topic_id: Uuid [0+],
        partitions: Vec<i32> [0+],
    }

    /// The `ConsumerGroupHeartbeat` response, with the member epoch and the assignment if it has changed.
    struct ConsumerGroupHeartbeatResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        member_id: Option<Str> [0+],
        member_epoch: i32 [0+],
        heartbeat_interval_ms: i32 [0+],
        assignment: Option<Assignment> [0+],
    }

    /// The member's complete assignment.
    struct Assignment {
        topic_partitions: Vec<OwnedPartitions> [0+],
    }
}
