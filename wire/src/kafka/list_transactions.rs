//! `ListTransactions` (key 66): lists the transactions that a broker coordinates (KIP-664, KIP-994,
//! KIP-1152).

use super::types::Str;

messages! {
    api ListTransactions: ListTransactionsRequest -> ListTransactionsResponse, versions 0-2;
    flexible 0+;

    /// The `ListTransactions` request. An empty filter matches everything.
    struct ListTransactionsRequest {
        state_filters: Vec<Str> [0+],
        producer_id_filters: Vec<i64> [0+],
        /// Matches only transactions that have run longer than this many milliseconds, or all if -1.
        duration_filter: i64 [1+] = -1,
        /// A regular expression that transactional IDs must match.
        transactional_id_pattern: Option<Str> [2+],
    }

    /// The `ListTransactions` response, with the matching transactions.
    struct ListTransactionsResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [0+],
        unknown_state_filters: Vec<Str> [0+],
        transaction_states: Vec<TransactionState> [0+],
    }

    /// The summary of one transaction.
    struct TransactionState {
        transactional_id: Str [0+],
        producer_id: i64 [0+],
        transaction_state: Str [0+],
    }
}
