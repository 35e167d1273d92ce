//! `AddOffsetsToTxn` (key 25): adds a consumer group's offsets to a transaction (KIP-98).

use super::types::Str;

messages! {
    api AddOffsetsToTxn: AddOffsetsToTxnRequest -> AddOffsetsToTxnResponse, versions 0-4;
    flexible 3+;

    /// The `AddOffsetsToTxn` request, which names the transaction and the group.
    struct AddOffsetsToTxnRequest {
        transactional_id: Str [0+],
        producer_id: i64 [0+],
        producer_epoch: i16 [0+],
        group_id: Str [0+],
    }
    /// The `AddOffsetsToTxn` response.
    struct AddOffsetsToTxnResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [0+],
    }
}
