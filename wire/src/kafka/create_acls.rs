//! `CreateAcls` (key 30): new rules of access (KIP-140).

use super::types::Str;

messages! {
    api CreateAcls: CreateAclsRequest -> CreateAclsResponse, versions 1-3;
    flexible 2+;

    /// Rules to make.
    struct CreateAclsRequest {
        creations: Vec<AclCreation> [0+],
    }

    /// One rule.
    struct AclCreation {
        resource_type: i8 [0+],
        resource_name: Str [0+],
        resource_pattern_type: i8 [1+] = 3,
        principal: Str [0+],
        host: Str [0+],
        operation: i8 [0+],
        permission_type: i8 [0+],
    }

    /// The outcome for each, in their order.
    struct CreateAclsResponse {
        /// How long the client was, or is to be, held back for its quota (KIP-219).
        throttle_time_ms: i32 [0+],
        results: Vec<AclCreationResult> [0+],
    }

    /// The outcome for one rule.
    struct AclCreationResult {
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
    }
}
