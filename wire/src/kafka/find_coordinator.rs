//! `FindCoordinator` (key 10): finds the coordinator of a group or transactional ID. Version 4 adds batching
//! (KIP-699).

use super::types::Str;

messages! {
    api FindCoordinator: FindCoordinatorRequest -> FindCoordinatorResponse, versions 0-6;
    flexible 3+;

    /// The `FindCoordinator` request, which lists the keys to look up.
    struct FindCoordinatorRequest {
        key: Str [0-3],
        /// The key type: 0 for a group, 1 for a transactional ID, 2 for a share group.
        key_type: i8 [1+],
        coordinator_keys: Vec<Str> [4+],
    }

    /// The `FindCoordinator` response, with one coordinator up to version 3 and a list from version 4.
    struct FindCoordinatorResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [1+ ignorable],
        error_code: i16 [0-3],
        error_message: Option<Str> [1-3 ignorable],
        node_id: i32 [0-3],
        host: Str [0-3],
        port: i32 [0-3],
        coordinators: Vec<Coordinator> [4+],
    }

    /// The coordinator of one key.
    struct Coordinator {
        key: Str [4+],
        node_id: i32 [4+],
        host: Str [4+],
        port: i32 [4+],
        error_code: i16 [4+],
        error_message: Option<Str> [4+ ignorable],
    }
}
