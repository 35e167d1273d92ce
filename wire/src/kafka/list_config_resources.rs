//! `ListConfigResources` (key 74): what has settings; in version 0 only subscriptions of client metrics (KIP-1142).

use super::types::Str;

messages! {
    api ListConfigResources: ListConfigResourcesRequest -> ListConfigResourcesResponse, versions 0-1;
    flexible 0+;

    /// Which kinds.
    struct ListConfigResourcesRequest {
        /// Empty: all of them.
        resource_types: Vec<i8> [1+],
    }

    /// The resources.
    struct ListConfigResourcesResponse {
        /// How long the client was, or is to be, held back for its quota (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [0+],
        config_resources: Vec<ConfigResource> [0+],
    }

    /// One resource.
    struct ConfigResource {
        resource_name: Str [0+],
        resource_type: i8 [1+ ignorable] = 16,
    }
}
