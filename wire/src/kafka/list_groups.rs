//! `ListGroups` (key 16): lists the groups that a broker coordinates.

use super::types::Str;

messages! {
    api ListGroups: ListGroupsRequest -> ListGroupsResponse, versions 0-5;
    flexible 3+;

    /// The `ListGroups` request. An empty filter matches all states or types (KIP-518, KIP-848).
    struct ListGroupsRequest {
        states_filter: Vec<Str> [4+],
        types_filter: Vec<Str> [5+],
    }

    /// The `ListGroups` response.
    struct ListGroupsResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [1+ ignorable],
        error_code: i16 [0+],
        groups: Vec<ListedGroup> [0+],
    }

    /// The summary of one group.
    struct ListedGroup {
        group_id: Str [0+],
        protocol_type: Str [0+],
        group_state: Str [4+ ignorable],
        group_type: Str [5+ ignorable],
    }
}
