//! `DescribeClientQuotas` (key 48): lists the configured client quotas (KIP-546).

use super::types::{Float64, Str};

messages! {
    api DescribeClientQuotas: DescribeClientQuotasRequest -> DescribeClientQuotasResponse, versions 0-1;
    flexible 1+;

    /// The `DescribeClientQuotas` request, which is a filter on quota entities.
    struct DescribeClientQuotasRequest {
        components: Vec<ComponentData> [0+],
        /// Whether to exclude entities that have components of other types.
        strict: bool [0+],
    }

    /// A filter on one component of a quota entity.
    struct ComponentData {
        entity_type: Str [0+],
        /// How to match: 0 for the exact name, 1 for the default entity, 2 for any name.
        match_type: i8 [0+],
        /// The name, for match type 0.
        r#match: Option<Str> [0+],
    }

    /// The `DescribeClientQuotas` response.
    struct DescribeClientQuotasResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        entries: Option<Vec<EntryData>> [0+],
    }

    /// The quotas of one entity.
    struct EntryData {
        entity: Vec<EntityData> [0+],
        values: Vec<ValueData> [0+],
    }

    /// One component of a quota entity, such as a user or a client ID.
    struct EntityData {
        entity_type: Str [0+],
        /// The entity name, or null for the default entity.
        entity_name: Option<Str> [0+],
    }

    /// A quota key and its value.
    struct ValueData {
        key: Str [0+],
        value: Float64 [0+],
    }
}
