//! `DeleteAcls` (key 31): deletes the ACLs that match filters (KIP-140).

use super::types::Str;

messages! {
    api DeleteAcls: DeleteAclsRequest -> DeleteAclsResponse, versions 1-3;
    flexible 2+;

    /// The `DeleteAcls` request.
    struct DeleteAclsRequest {
        filters: Vec<DeleteAclsFilter> [0+],
    }

    /// An ACL filter. A null string matches any value.
    struct DeleteAclsFilter {
        resource_type_filter: i8 [0+],
        resource_name_filter: Option<Str> [0+],
        pattern_type_filter: i8 [1+] = 3,
        principal_filter: Option<Str> [0+],
        host_filter: Option<Str> [0+],
        operation: i8 [0+],
        permission_type: i8 [0+],
    }

    /// The `DeleteAcls` response, with the results in filter order.
    struct DeleteAclsResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        filter_results: Vec<DeleteAclsFilterResult> [0+],
    }

    /// The `DeleteAcls` result for one filter.
    struct DeleteAclsFilterResult {
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        matching_acls: Vec<DeleteAclsMatchingAcl> [0+],
    }

    /// An ACL that a filter matched.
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
