//! `DescribeAcls` (key 29): rules of access that match a filter (KIP-140).

use super::types::Str;

messages! {
    api DescribeAcls: DescribeAclsRequest -> DescribeAclsResponse, versions 1-3;
    flexible 2+;

    /// The filter; a text that is null matches all.
    struct DescribeAclsRequest {
        resource_type_filter: i8 [0+],
        resource_name_filter: Option<Str> [0+],
        pattern_type_filter: i8 [1+] = 3,
        principal_filter: Option<Str> [0+],
        host_filter: Option<Str> [0+],
        operation: i8 [0+],
        permission_type: i8 [0+],
    }

    /// What matches.
    struct DescribeAclsResponse {
        /// How long the client was, or is to be, held back for its quota (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        resources: Vec<DescribeAclsResource> [0+],
    }

    /// One resource and its rules.
    struct DescribeAclsResource {
        resource_type: i8 [0+],
        resource_name: Str [0+],
        pattern_type: i8 [1+] = 3,
        acls: Vec<AclDescription> [0+],
    }

    /// One rule.
    struct AclDescription {
        principal: Str [0+],
        host: Str [0+],
        operation: i8 [0+],
        permission_type: i8 [0+],
    }
}
