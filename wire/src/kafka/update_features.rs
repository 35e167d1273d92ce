//! `UpdateFeatures` (key 57): changes the levels of features (KIP-584, KIP-778).

use super::types::Str;

messages! {
    api UpdateFeatures: UpdateFeaturesRequest -> UpdateFeaturesResponse, versions 0-2;
    flexible 0+;

    /// Levels to set, all or none.
    struct UpdateFeaturesRequest {
        timeout_ms: i32 [0+] = 60000,
        feature_updates: Vec<FeatureUpdateKey> [0+],
        validate_only: bool [1+],
    }

    /// One feature.
    struct FeatureUpdateKey {
        feature: Str [0+],
        max_version_level: i16 [0+],
        allow_downgrade: bool [0-0],
        /// 1: up only; 2: down too, where nothing is lost; 3: down in any case.
        upgrade_type: i8 [1+] = 1,
    }

    /// The outcome.
    struct UpdateFeaturesResponse {
        /// How long the client was, or is to be, held back for its quota (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        results: Vec<UpdatableFeatureResult> [0-1 ignorable],
    }

    /// The outcome for one feature.
    struct UpdatableFeatureResult {
        feature: Str [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
    }
}
