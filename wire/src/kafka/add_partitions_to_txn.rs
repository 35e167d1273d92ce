//! `AddPartitionsToTxn` (key 24): adds partitions to a transaction before the producer writes to them
//! (KIP-98).
//!
//! Clients use versions up to 3. Versions 4 and 5 batch several transactions and are used between brokers
//! (KIP-890).

use super::types::Str;

messages! {
    api AddPartitionsToTxn: AddPartitionsToTxnRequest -> AddPartitionsToTxnResponse, versions 0-5;
    flexible 3+;

    /// The `AddPartitionsToTxn` request, for one transaction up to version 3 and for several from version 4.
    struct AddPartitionsToTxnRequest {
        transactions: Vec<AddPartitionsToTxnTransaction> [4+],
        v3_and_below_transactional_id: Str [0-3],
        v3_and_below_producer_id: i64 [0-3],
        v3_and_below_producer_epoch: i16 [0-3],
        v3_and_below_topics: Vec<AddPartitionsToTxnTopic> [0-3],
    }

    /// A transaction and the partitions to add to it.
    struct AddPartitionsToTxnTransaction {
        transactional_id: Str [4+],
        producer_id: i64 [4+],
        producer_epoch: i16 [4+],
        /// Whether to only verify that the partitions are in the transaction, without adding them.
        verify_only: bool [4+],
        topics: Vec<AddPartitionsToTxnTopic> [4+],
    }

    /// The requested partitions of one topic.
    struct AddPartitionsToTxnTopic {
        name: Str [0+],
        partitions: Vec<i32> [0+],
    }

    /// The `AddPartitionsToTxn` response, with a result for each partition.
    struct AddPartitionsToTxnResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [4+ ignorable],
        results_by_transaction: Vec<AddPartitionsToTxnResult> [4+],
        results_by_topic_v3_and_below: Vec<AddPartitionsToTxnTopicResult> [0-3],
    }

    /// The `AddPartitionsToTxn` result for one transaction.
    struct AddPartitionsToTxnResult {
        transactional_id: Str [4+],
        topic_results: Vec<AddPartitionsToTxnTopicResult> [4+],
    }

    /// The `AddPartitionsToTxn` result for one topic.
    struct AddPartitionsToTxnTopicResult {
        name: Str [0+],
        results_by_partition: Vec<AddPartitionsToTxnPartitionResult> [0+],
    }

    /// The `AddPartitionsToTxn` result for one partition.
    struct AddPartitionsToTxnPartitionResult {
        partition_index: i32 [0+],
        partition_error_code: i16 [0+],
    }
}
