//! `SyncGroup` (key 14): distributes the group leader's assignments to the members of a classic group.

use bytes::Bytes;

use super::types::Str;

messages! {
    api SyncGroup: SyncGroupRequest -> SyncGroupResponse, versions 0-5;
    flexible 4+;

    /// The `SyncGroup` request. Only the group leader includes assignments.
    struct SyncGroupRequest {
        group_id: Str [0+],
        generation_id: i32 [0+],
        member_id: Str [0+],
        group_instance_id: Option<Str> [3+],
        protocol_type: Option<Str> [5+ ignorable],
        protocol_name: Option<Str> [5+ ignorable],
        assignments: Vec<SyncGroupRequestAssignment> [0+],
    }

    /// The assignment of one member, which is opaque to the broker.
    struct SyncGroupRequestAssignment {
        member_id: Str [0+],
        assignment: Bytes [0+],
    }

    /// The `SyncGroup` response, with the member's assignment.
    struct SyncGroupResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [1+ ignorable],
        error_code: i16 [0+],
        protocol_type: Option<Str> [5+ ignorable],
        protocol_name: Option<Str> [5+ ignorable],
        assignment: Bytes [0+],
    }
}
