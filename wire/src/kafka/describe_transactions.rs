//! `DescribeTransactions` (key 65): the state of transactions, by id (KIP-664).

use super::types::Str;

messages! {
    api DescribeTransactions: DescribeTransactionsRequest -> DescribeTransactionsResponse, versions 0-0;
    flexible 0+;

    /// Ids to look at.
    struct DescribeTransactionsRequest {
        transactional_ids: Vec<Str> [0+],
    }

    /// The state of each.
    struct DescribeTransactionsResponse {
        /// How long the client was, or is to be, held back for its quota (KIP-219).
        throttle_time_ms: i32 [0+],
        transaction_states: Vec<TransactionState> [0+],
    }

    /// The state of one.
    struct TransactionState {
        error_code: i16 [0+],
        transactional_id: Str [0+],
        transaction_state: Str [0+],
        transaction_timeout_ms: i32 [0+],
        transaction_start_time_ms: i64 [0+],
        producer_id: i64 [0+],
        producer_epoch: i16 [0+],
        topics: Vec<TopicData> [0+],
    }

    /// Partitions of one topic that it has written to.
    struct TopicData {
        topic: Str [0+],
        partitions: Vec<i32> [0+],
    }
}
