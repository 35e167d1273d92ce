//! `Produce` (key 0): appends record batches.
//!
//! Versions 0 to 2 are advertised but not supported; see the broker's API table.

use bytes::Bytes;

use super::types::{Str, Uuid};

messages! {
    api Produce: ProduceRequest -> ProduceResponse, versions 3-13;
    flexible 9+;

    /// The `Produce` request, with record batches by topic and partition.
    struct ProduceRequest {
        transactional_id: Option<Str> [3+],
        /// The required acknowledgments: 0 for no response, 1 for the leader, -1 for the full ISR.
        acks: i16 [0+],
        timeout_ms: i32 [0+],
        topic_data: Vec<TopicProduceData> [0+],
    }

    /// A topic, identified by name up to version 12 and by ID from version 13 (KIP-516).
    struct TopicProduceData {
        name: Str [0-12 ignorable],
        topic_id: Uuid [13+ ignorable],
        partition_data: Vec<PartitionProduceData> [0+],
    }

    /// The record batches for one partition.
    struct PartitionProduceData {
        index: i32 [0+],
        /// The record batches, as a slice of the frame.
        records: Option<Bytes> [0+],
    }

    /// The `Produce` response, with a result for each partition. It is not sent for `acks=0`.
    struct ProduceResponse {
        responses: Vec<TopicProduceResponse> [0+],
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [1+],
        node_endpoints: Vec<NodeEndpoint> [10+ tag 0],
    }

    /// The `Produce` results for one topic.
    struct TopicProduceResponse {
        name: Str [0-12 ignorable],
        topic_id: Uuid [13+ ignorable],
        partition_responses: Vec<PartitionProduceResponse> [0+],
    }

    /// The offset of the appended batch, or an error.
    struct PartitionProduceResponse {
        index: i32 [0+],
        error_code: i16 [0+],
        base_offset: i64 [0+],
        /// The append time, or -1 if the topic uses `CreateTime`.
        log_append_time_ms: i64 [2+] = -1,
        log_start_offset: i64 [5+ ignorable] = -1,
        record_errors: Vec<BatchIndexAndErrorMessage> [8+ ignorable],
        error_message: Option<Str> [8+ ignorable],
        current_leader: LeaderIdAndEpoch [10+ tag 0],
    }

    /// A rejected record and the reason (KIP-467).
    struct BatchIndexAndErrorMessage {
        batch_index: i32 [8+],
        batch_index_error_message: Option<Str> [8+],
    }

    /// The current leader, returned when the request was sent to another broker (KIP-951).
    struct LeaderIdAndEpoch {
        leader_id: i32 [10+] = -1,
        leader_epoch: i32 [10+] = -1,
    }

    /// The endpoint of a leader that the response refers to (KIP-951).
    struct NodeEndpoint {
        node_id: i32 [10+],
        host: Str [10+],
        port: i32 [10+],
        rack: Option<Str> [10+],
    }
}
