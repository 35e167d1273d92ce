//! `ShareGroupHeartbeat` (key 76): joins, stays in or leaves a share group (KIP-932).

use super::types::{Str, Uuid};

messages! {
    api ShareGroupHeartbeat: ShareGroupHeartbeatRequest -> ShareGroupHeartbeatResponse, versions 1-1;
    flexible 0+;

    /// The `ShareGroupHeartbeat` request. Nullable fields are null if unchanged since the last heartbeat.
    struct ShareGroupHeartbeatRequest {
        group_id: Str [0+],
        member_id: Str [0+],
        /// The member epoch: 0 to join, -1 to leave.
        member_epoch: i32 [0+],
        rack_id: Option<Str> [0+],
        subscribed_topic_names: Option<Vec<Str>> [0+],
    }

    /// The `ShareGroupHeartbeat` response, with the member epoch and the assignment if it has changed.
    struct ShareGroupHeartbeatResponse {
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
        topic_partitions: Vec<SharedPartitions> [0+],
    }

    /// The assigned partitions of one topic.
    struct SharedPartitions {
        topic_id: Uuid [0+],
        partitions: Vec<i32> [0+],
    }
}
