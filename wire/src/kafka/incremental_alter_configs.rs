//! `IncrementalAlterConfigs` (key 44): changes individual configs (KIP-339).

use super::types::Str;

messages! {
    api IncrementalAlterConfigs: IncrementalAlterConfigsRequest -> IncrementalAlterConfigsResponse, versions 0-1;
    flexible 1+;

    /// The `IncrementalAlterConfigs` request, which lists the resources to change.
    struct IncrementalAlterConfigsRequest {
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
        /// The operation: 0 set, 1 delete, 2 append to a list, 3 subtract from a list.
        config_operation: i8 [0+],
        value: Option<Str> [0+],
    }

    /// The `IncrementalAlterConfigs` response, with a result for each resource.
    struct IncrementalAlterConfigsResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        responses: Vec<AlterConfigsResourceResponse> [0+],
    }

    /// The `IncrementalAlterConfigs` result for one resource.
    struct AlterConfigsResourceResponse {
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        resource_type: i8 [0+],
        resource_name: Str [0+],
    }
}
