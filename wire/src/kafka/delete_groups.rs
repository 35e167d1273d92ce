//! `DeleteGroups` (key 42): deletes groups and their committed offsets (KIP-229).

use super::types::Str;

messages! {
    api DeleteGroups: DeleteGroupsRequest -> DeleteGroupsResponse, versions 0-2;
    flexible 2+;

    /// The `DeleteGroups` request, which lists the groups to delete.
    struct DeleteGroupsRequest {
        groups_names: Vec<Str> [0+],
    }

    /// The `DeleteGroups` response, with a result for each group.
    struct DeleteGroupsResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        results: Vec<DeletableGroupResult> [0+],
    }

    /// The `DeleteGroups` result for one group.
    struct DeletableGroupResult {
        group_id: Str [0+],
        error_code: i16 [0+],
    }
}
