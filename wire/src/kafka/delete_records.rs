//! `DeleteRecords` (key 21): advances the log start offset of partitions (KIP-107).

use super::types::Str;

messages! {
    api DeleteRecords: DeleteRecordsRequest -> DeleteRecordsResponse, versions 0-2;
    flexible 2+;

    /// The `DeleteRecords` request.
    struct DeleteRecordsRequest {
        topics: Vec<DeleteRecordsTopic> [0+],
        timeout_ms: i32 [0+],
    }

    /// The requested partitions of one topic.
    struct DeleteRecordsTopic {
        name: Str [0+],
        partitions: Vec<DeleteRecordsPartition> [0+],
    }

    /// Deletes a partition's records below `offset`. An offset of -1 means the high watermark.
    struct DeleteRecordsPartition {
        partition_index: i32 [0+],
        offset: i64 [0+],
    }

    /// The `DeleteRecords` response, with a result for each partition.
    struct DeleteRecordsResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        topics: Vec<DeleteRecordsTopicResult> [0+],
    }

    /// The `DeleteRecords` results for one topic.
    struct DeleteRecordsTopicResult {
        name: Str [0+],
        partitions: Vec<DeleteRecordsPartitionResult> [0+],
    }

    /// The new log start offset of one partition.
    struct DeleteRecordsPartitionResult {
        partition_index: i32 [0+],
        low_watermark: i64 [0+],
        error_code: i16 [0+],
    }
}
