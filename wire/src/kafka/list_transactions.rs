//! `ListTransactions` (key 66): the transactions that a broker coordinates (KIP-664, KIP-994, KIP-1152).

use super::types::Str;

messages! {
    api ListTransactions: ListTransactionsRequest -> ListTransactionsResponse, versions 0-2;
    flexible 0+;

    /// Filters; one that is empty lets all through.
    struct ListTransactionsRequest {
        state_filters: Vec<Str> [0+],
        producer_id_filters: Vec<i64> [0+],
        /// Only those that have run for longer, in ms; -1 for all.
        duration_filter: i64 [1+] = -1,
        /// A regular expression.
        transactional_id_pattern: Option<Str> [2+],
    }

    /// Those that pass.
    struct ListTransactionsResponse {
        /// How long the client was, or is to be, held back for its quota (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [0+],
        unknown_state_filters: Vec<Str> [0+],
        transaction_states: Vec<TransactionState> [0+],
    }

    /// One transaction.
    struct TransactionState {
        transactional_id: Str [0+],
        producer_id: i64 [0+],
        transaction_state: Str [0+],
    }
}
