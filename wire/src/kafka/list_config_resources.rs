//! `ListConfigResources` (key 74): lists the resources that have configs. Version 0 lists only client metrics
//! subscriptions (KIP-1142).

use super::types::Str;

messages! {
    api ListConfigResources: ListConfigResourcesRequest -> ListConfigResourcesResponse, versions 0-1;
    flexible 0+;

    /// The `ListConfigResources` request.
    struct ListConfigResourcesRequest {
        /// The resource types to list. Empty means all types.
        resource_types: Vec<i8> [1+],
    }

    /// The `ListConfigResources` response.
    struct ListConfigResourcesResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [0+],
        config_resources: Vec<ConfigResource> [0+],
    }

    /// A resource that has configs.
    struct ConfigResource {
        resource_name: Str [0+],
        resource_type: i8 [1+ ignorable] = 16,
    }
}
