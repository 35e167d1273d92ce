//! `DescribeTransactions` (key 65): describes transactions by transactional ID (KIP-664).

use super::types::Str;

messages! {
    api DescribeTransactions: DescribeTransactionsRequest -> DescribeTransactionsResponse, versions 0-0;
    flexible 0+;

    /// The `DescribeTransactions` request.
    struct DescribeTransactionsRequest {
        transactional_ids: Vec<Str> [0+],
    }

    /// The `DescribeTransactions` response.
    struct DescribeTransactionsResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        transaction_states: Vec<TransactionState> [0+],
    }

    /// The state of one transaction.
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

    /// The partitions of one topic that belong to the transaction.
    struct TopicData {
        topic: Str [0+],
        partitions: Vec<i32> [0+],
    }
}
