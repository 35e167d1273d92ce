//! `LeaveGroup` (key 13): removes a member from a classic group, or several members from version 3 (KIP-345).

use super::types::Str;

messages! {
    api LeaveGroup: LeaveGroupRequest -> LeaveGroupResponse, versions 0-5;
    flexible 4+;

    /// The `LeaveGroup` request.
    struct LeaveGroupRequest {
        group_id: Str [0+],
        member_id: Str [0-2],
        members: Vec<MemberIdentity> [3+],
    }

    /// A member, identified by member ID or group instance ID.
    struct MemberIdentity {
        member_id: Str [3+],
        group_instance_id: Option<Str> [3+],
        reason: Option<Str> [5+ ignorable],
    }

    /// The `LeaveGroup` response, with a result for each member.
    struct LeaveGroupResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [1+ ignorable],
        error_code: i16 [0+],
        members: Vec<MemberResponse> [3+],
    }

    /// The `LeaveGroup` result for one member.
    struct MemberResponse {
        member_id: Str [3+],
        group_instance_id: Option<Str> [3+],
        error_code: i16 [3+],
    }
}
