//! `InitProducerId` (key 22): allocates an ID for an idempotent or transactional producer (KIP-98, KIP-360).
//!
//! Version 6 is unstable and not supported.

use super::types::Str;

messages! {
    api InitProducerId: InitProducerIdRequest -> InitProducerIdResponse, versions 0-5;
    flexible 2+;

    /// The `InitProducerId` request. `transactional_id` is null for a non-transactional producer.
    struct InitProducerIdRequest {
        transactional_id: Option<Str> [0+],
        transaction_timeout_ms: i32 [0+],
        producer_id: i64 [3+] = -1,
        producer_epoch: i16 [3+] = -1,
    }

    /// The `InitProducerId` response, with the producer ID and epoch.
    struct InitProducerIdResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [0+],
        producer_id: i64 [0+] = -1,
        producer_epoch: i16 [0+],
    }
}
