//! `DescribeConfigs` (key 32): describes the configs of resources.
//!
//! The resource types are 2 (topic), 4 (broker), 8 (broker logger), 16 (client metrics) and 32 (group).

use super::types::Str;

messages! {
    api DescribeConfigs: DescribeConfigsRequest -> DescribeConfigsResponse, versions 1-4;
    flexible 4+;

    /// The `DescribeConfigs` request.
    struct DescribeConfigsRequest {
        resources: Vec<DescribeConfigsResource> [0+],
        include_synonyms: bool [1+],
        include_documentation: bool [3+],
    }

    /// A resource whose configs to describe.
    struct DescribeConfigsResource {
        resource_type: i8 [0+],
        resource_name: Str [0+],
        /// The config keys to describe, or null for all.
        configuration_keys: Option<Vec<Str>> [0+],
    }

    /// The `DescribeConfigs` response, with a result for each resource.
    struct DescribeConfigsResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        results: Vec<DescribeConfigsResult> [0+],
    }

    /// The configs of one resource, or an error.
    struct DescribeConfigsResult {
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        resource_type: i8 [0+],
        resource_name: Str [0+],
        configs: Vec<DescribeConfigsResourceResult> [0+],
    }

    /// The description of one config.
    struct DescribeConfigsResourceResult {
        name: Str [0+],
        value: Option<Str> [0+],
        read_only: bool [0+],
        /// The source of the value: 1 topic, 2 dynamic broker, 3 dynamic default broker, 4 static broker, 5
        /// default, 6 broker logger, 8 group.
        config_source: i8 [1+] = -1,
        is_sensitive: bool [0+],
        synonyms: Vec<DescribeConfigsSynonym> [1+],
        /// The type of the value: 1 boolean, 2 string, 3 int, 4 short, 5 long, 6 double, 7 list, 8 class, 9
        /// password.
        config_type: i8 [3+ ignorable],
        documentation: Option<Str> [3+ ignorable],
    }

    /// The value of a config in one of the sources that can set it.
    struct DescribeConfigsSynonym {
        name: Str [1+],
        value: Option<Str> [1+],
        source: i8 [1+],
    }
}
