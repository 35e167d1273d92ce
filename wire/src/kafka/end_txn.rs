//! `EndTxn` (key 26): commits or aborts a transaction (KIP-98).
//!
//! From version 5, the broker returns a new producer epoch for the next transaction (KIP-890).

use super::types::Str;

messages! {
    api EndTxn: EndTxnRequest -> EndTxnResponse, versions 0-5;
    flexible 3+;

    /// The `EndTxn` request.
    struct EndTxnRequest {
        transactional_id: Str [0+],
        producer_id: i64 [0+],
        producer_epoch: i16 [0+],
        /// `true` to commit the transaction, `false` to abort it.
        committed: bool [0+],
    }

    /// The `EndTxn` response.
    struct EndTxnResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [0+],
        producer_id: i64 [5+ ignorable] = -1,
        producer_epoch: i16 [5+ ignorable] = -1,
    }
}
