//! `CreateAcls` (key 30): creates ACLs (KIP-140).

use super::types::Str;

messages! {
    api CreateAcls: CreateAclsRequest -> CreateAclsResponse, versions 1-3;
    flexible 2+;

    /// The `CreateAcls` request.
    struct CreateAclsRequest {
        creations: Vec<AclCreation> [0+],
    }

    /// An ACL to create.
    struct AclCreation {
        resource_type: i8 [0+],
        resource_name: Str [0+],
        resource_pattern_type: i8 [1+] = 3,
        principal: Str [0+],
        host: Str [0+],
        operation: i8 [0+],
        permission_type: i8 [0+],
    }

    /// The `CreateAcls` response, with the results in request order.
    struct CreateAclsResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        results: Vec<AclCreationResult> [0+],
    }

    /// The `CreateAcls` result for one ACL.
    struct AclCreationResult {
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
    }
}
