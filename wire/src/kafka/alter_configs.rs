//! `AlterConfigs` (key 33): replaces all configs of a resource. Only older tools use it.

use super::types::Str;

messages! {
    api AlterConfigs: AlterConfigsRequest -> AlterConfigsResponse, versions 0-2;
    flexible 2+;

    /// The `AlterConfigs` request, which lists the resources to change.
    struct AlterConfigsRequest {
        resources: Vec<AlterConfigsResource> [0+],
        validate_only: bool [0+],
    }

    /// The config changes for one resource.
    struct AlterConfigsResource {
        resource_type: i8 [0+],
        resource_name: Str [0+],
        configs: Vec<AlterableConfig> [0+],
    }

    /// A change to one config key.
    struct AlterableConfig {
        name: Str [0+],
        value: Option<Str> [0+],
    }

    /// The `AlterConfigs` response, with a result for each resource.
    struct AlterConfigsResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        responses: Vec<AlterConfigsResourceResponse> [0+],
    }

    /// The `AlterConfigs` result for one resource.
    struct AlterConfigsResourceResponse {
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        resource_type: i8 [0+],
        resource_name: Str [0+],
    }
}
