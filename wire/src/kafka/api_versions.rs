//! `ApiVersions` (key 18): lists the APIs and versions that the broker supports. It is the first request on a
//! connection (KIP-35, KIP-511).

use super::types::Str;

/// The `client_software_name` of Corelane's command-line client. Only a client with this name is told about the
/// [extension APIs](super::ApiKey::is_extension), so that no other client meets an API key that it does not know.
pub const CORELANE_CLIENT_NAME: &str = "corelane";

messages! {
    api ApiVersions: ApiVersionsRequest -> ApiVersionsResponse, versions 0-4;
    flexible 3+;

    /// The `ApiVersions` request.
    struct ApiVersionsRequest {
        client_software_name: Str [3+ ignorable],
        client_software_version: Str [3+ ignorable],
    }

    /// The `ApiVersions` response. It always uses header version 0.
    struct ApiVersionsResponse {
        error_code: i16 [0+],
        api_keys: Vec<ApiVersion> [0+],
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [1+ ignorable],
        supported_features: Vec<SupportedFeatureKey> [3+ tag 0 ignorable],
        /// The epoch of the finalized features, or -1 if unknown.
        finalized_features_epoch: i64 [3+ tag 1 ignorable] = -1,
        finalized_features: Vec<FinalizedFeatureKey> [3+ tag 2 ignorable],
        zk_migration_ready: bool [3+ tag 3 ignorable],
    }

    /// The supported version range of one API.
    struct ApiVersion {
        api_key: i16 [0+],
        min_version: i16 [0+],
        max_version: i16 [0+],
    }

    /// A feature that the broker supports (KIP-584).
    struct SupportedFeatureKey {
        name: Str [3+],
        min_version: i16 [3+],
        max_version: i16 [3+],
    }

    /// A feature that is finalized in the cluster (KIP-584).
    struct FinalizedFeatureKey {
        name: Str [3+],
        max_version_level: i16 [3+],
        min_version_level: i16 [3+],
    }
}
