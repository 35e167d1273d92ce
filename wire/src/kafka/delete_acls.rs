//! `DeleteAcls` (key 31): removes the rules of access that match filters (KIP-140).

use super::types::Str;

messages! {
    api DeleteAcls: DeleteAclsRequest -> DeleteAclsResponse, versions 1-3;
    flexible 2+;

    /// Filters.
    struct DeleteAclsRequest {
        filters: Vec<DeleteAclsFilter> [0+],
    }

    /// One filter; a text that is null matches all.
    struct DeleteAclsFilter {
        resource_type_filter: i8 [0+],
        resource_name_filter: Option<Str> [0+],
        pattern_type_filter: i8 [1+] = 3,
        principal_filter: Option<Str> [0+],
        host_filter: Option<Str> [0+],
        operation: i8 [0+],
        permission_type: i8 [0+],
    }

    /// The outcome for each, in their order.
    struct DeleteAclsResponse {
        /// How long the client was, or is to be, held back for its quota (KIP-219).
        throttle_time_ms: i32 [0+],
        filter_results: Vec<DeleteAclsFilterResult> [0+],
    }

    /// The outcome for one filter.
    struct DeleteAclsFilterResult {
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        matching_acls: Vec<DeleteAclsMatchingAcl> [0+],
    }

    /// One rule that it matched.
    struct DeleteAclsMatchingAcl {
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        resource_type: i8 [0+],
        resource_name: Str [0+],
        pattern_type: i8 [1+] = 3,
        principal: Str [0+],
        host: Str [0+],
        operation: i8 [0+],
        permission_type: i8 [0+],
    }
}
