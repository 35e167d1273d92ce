//! `DescribeProducers` (key 61): describes the active producers of partitions (KIP-664).

use super::types::Str;

messages! {
    api DescribeProducers: DescribeProducersRequest -> DescribeProducersResponse, versions 0-0;
    flexible 0+;

    /// The `DescribeProducers` request.
    struct DescribeProducersRequest {
        topics: Vec<TopicRequest> [0+],
    }

    /// The requested partitions of one topic.
    struct TopicRequest {
        name: Str [0+],
        partition_indexes: Vec<i32> [0+],
    }

    /// The `DescribeProducers` response.
    struct DescribeProducersResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        topics: Vec<TopicResponse> [0+],
    }

    /// The `DescribeProducers` results for one topic.
    struct TopicResponse {
        name: Str [0+],
        partitions: Vec<PartitionResponse> [0+],
    }

    /// The producers of one partition.
    struct PartitionResponse {
        partition_index: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        active_producers: Vec<ProducerState> [0+],
    }

    /// The state of one producer in a partition.
    struct ProducerState {
        producer_id: i64 [0+],
        producer_epoch: i32 [0+],
        last_sequence: i32 [0+] = -1,
        last_timestamp: i64 [0+] = -1,
        coordinator_epoch: i32 [0+],
        /// The first offset of the open transaction, or -1 if there is none.
        current_txn_start_offset: i64 [0+] = -1,
    }
}
