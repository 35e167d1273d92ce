//! `UpdateFeatures` (key 57): changes finalized feature levels (KIP-584, KIP-778).

use super::types::Str;

messages! {
    api UpdateFeatures: UpdateFeaturesRequest -> UpdateFeaturesResponse, versions 0-2;
    flexible 0+;

    /// The `UpdateFeatures` request. Its updates are applied atomically.
    struct UpdateFeaturesRequest {
        timeout_ms: i32 [0+] = 60000,
        feature_updates: Vec<FeatureUpdateKey> [0+],
        validate_only: bool [1+],
    }

    /// The update of one feature.
    struct FeatureUpdateKey {
        feature: Str [0+],
        max_version_level: i16 [0+],
        allow_downgrade: bool [0-0],
        /// The allowed direction: 1 for upgrade only, 2 for safe downgrade, 3 for unsafe downgrade.
        upgrade_type: i8 [1+] = 1,
    }

    /// The `UpdateFeatures` response.
    struct UpdateFeaturesResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        results: Vec<UpdatableFeatureResult> [0-1 ignorable],
    }

    /// The `UpdateFeatures` result for one feature.
    struct UpdatableFeatureResult {
        feature: Str [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
    }
}
