//! `AlterPartitionReassignments` (key 45): starts or cancels partition reassignments (KIP-455).

use super::types::Str;

messages! {
    api AlterPartitionReassignments: AlterPartitionReassignmentsRequest -> AlterPartitionReassignmentsResponse, versions 0-1;
    flexible 0+;

    /// The `AlterPartitionReassignments` request.
    struct AlterPartitionReassignmentsRequest {
        timeout_ms: i32 [0+] = 60000,
        allow_replication_factor_change: bool [1+] = true,
        topics: Vec<ReassignableTopic> [0+],
    }

    /// The requested partitions of one topic.
    struct ReassignableTopic {
        name: Str [0+],
        partitions: Vec<ReassignablePartition> [0+],
    }

    /// The reassignment of one partition.
    struct ReassignablePartition {
        partition_index: i32 [0+],
        /// The target replicas, or null to cancel a reassignment in progress.
        replicas: Option<Vec<i32>> [0+],
    }

    /// The `AlterPartitionReassignments` response, with a result for each partition.
    struct AlterPartitionReassignmentsResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        allow_replication_factor_change: bool [1+ ignorable] = true,
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        responses: Vec<ReassignableTopicResponse> [0+],
    }

    /// The `AlterPartitionReassignments` result for one topic.
    struct ReassignableTopicResponse {
        name: Str [0+],
        partitions: Vec<ReassignablePartitionResponse> [0+],
    }

    /// The `AlterPartitionReassignments` result for one partition.
    struct ReassignablePartitionResponse {
        partition_index: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
    }
}
