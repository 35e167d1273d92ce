//! `AddOffsetsToTxn` (key 25): names a group whose positions a transaction will move (KIP-98).

use super::types::Str;

messages! {
    api AddOffsetsToTxn: AddOffsetsToTxnRequest -> AddOffsetsToTxnResponse, versions 0-4;
    flexible 3+;

    /// Which transaction, and which group.
    struct AddOffsetsToTxnRequest {
        transactional_id: Str [0+],
        producer_id: i64 [0+],
        producer_epoch: i16 [0+],
        group_id: Str [0+],
    }
    /// Whether it belongs to it now.
    struct AddOffsetsToTxnResponse {
        /// How long the client was, or is to be, held back for its quota (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [0+],
    }
}
