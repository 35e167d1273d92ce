//! `DescribeAcls` (key 29): lists the ACLs that match a filter (KIP-140).

use super::types::Str;

messages! {
    api DescribeAcls: DescribeAclsRequest -> DescribeAclsResponse, versions 1-3;
    flexible 2+;

    /// The `DescribeAcls` request, which is a filter. A null string matches any value.
    struct DescribeAclsRequest {
        resource_type_filter: i8 [0+],
        resource_name_filter: Option<Str> [0+],
        pattern_type_filter: i8 [1+] = 3,
        principal_filter: Option<Str> [0+],
        host_filter: Option<Str> [0+],
        operation: i8 [0+],
        permission_type: i8 [0+],
    }

    /// The `DescribeAcls` response, with the matching ACLs grouped by resource.
    struct DescribeAclsResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        resources: Vec<DescribeAclsResource> [0+],
    }

    /// A resource pattern and its ACLs.
    struct DescribeAclsResource {
        resource_type: i8 [0+],
        resource_name: Str [0+],
        pattern_type: i8 [1+] = 3,
        acls: Vec<AclDescription> [0+],
    }

    /// One ACL of a resource.
    struct AclDescription {
        principal: Str [0+],
        host: Str [0+],
        operation: i8 [0+],
        permission_type: i8 [0+],
    }
}
