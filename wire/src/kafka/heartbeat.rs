//! `Heartbeat` (key 12): keeps a member of a classic group alive.

use super::types::Str;

messages! {
    api Heartbeat: HeartbeatRequest -> HeartbeatResponse, versions 0-4;
    flexible 4+;

    /// The `Heartbeat` request, with the member ID and its generation.
    struct HeartbeatRequest {
        group_id: Str [0+],
        generation_id: i32 [0+],
        member_id: Str [0+],
        group_instance_id: Option<Str> [3+],
    }

    /// The `Heartbeat` response.
    struct HeartbeatResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [1+ ignorable],
        error_code: i16 [0+],
    }
}
