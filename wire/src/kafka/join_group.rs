//! `JoinGroup` (key 11): joins a classic group.

use bytes::Bytes;

use super::types::Str;

messages! {
    api JoinGroup: JoinGroupRequest -> JoinGroupResponse, versions 0-9;
    flexible 6+;

    /// The `JoinGroup` request, with the protocols that the member supports.
    struct JoinGroupRequest {
        group_id: Str [0+],
        session_timeout_ms: i32 [0+],
        /// The rebalance timeout. It is -1 in version 0, which uses the session timeout instead.
        rebalance_timeout_ms: i32 [1+ ignorable] = -1,
        member_id: Str [0+],
        group_instance_id: Option<Str> [5+],
        protocol_type: Str [0+],
        protocols: Vec<JoinGroupRequestProtocol> [0+],
        reason: Option<Str> [8+ ignorable],
    }

    /// A supported protocol (assignor) and the member's metadata for it, which is opaque to the broker.
    struct JoinGroupRequestProtocol {
        name: Str [0+],
        metadata: Bytes [0+],
    }

    /// The `JoinGroup` response, with the new generation. Only the group leader receives the member list.
    struct JoinGroupResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [2+ ignorable],
        error_code: i16 [0+],
        generation_id: i32 [0+] = -1,
        protocol_type: Option<Str> [7+ ignorable],
        protocol_name: Option<Str> [0+ null 7+],
        leader: Str [0+],
        skip_assignment: bool [9+],
        member_id: Str [0+],
        members: Vec<JoinGroupResponseMember> [0+],
    }

    /// A member's metadata, as sent to the group leader.
    struct JoinGroupResponseMember {
        member_id: Str [0+],
        group_instance_id: Option<Str> [5+ ignorable],
        metadata: Bytes [0+],
    }
}
