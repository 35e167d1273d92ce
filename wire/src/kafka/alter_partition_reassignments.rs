//! `AlterPartitionReassignments` (key 45): gives partitions other replicas, or takes that back (KIP-455).

use super::types::Str;

messages! {
    api AlterPartitionReassignments: AlterPartitionReassignmentsRequest -> AlterPartitionReassignmentsResponse, versions 0-1;
    flexible 0+;

    /// Which replicas partitions are to have.
    struct AlterPartitionReassignmentsRequest {
        timeout_ms: i32 [0+] = 60000,
        allow_replication_factor_change: bool [1+] = true,
        topics: Vec<ReassignableTopic> [0+],
    }

    /// Partitions of one topic.
    struct ReassignableTopic {
        name: Str [0+],
        partitions: Vec<ReassignablePartition> [0+],
    }

    /// One partition.
    struct ReassignablePartition {
        partition_index: i32 [0+],
        /// Null takes back what is under way.
        replicas: Option<Vec<i32>> [0+],
    }

    /// The outcome for each partition.
    struct AlterPartitionReassignmentsResponse {
        /// How long the client was, or is to be, held back for its quota (KIP-219).
        throttle_time_ms: i32 [0+],
        allow_replication_factor_change: bool [1+ ignorable] = true,
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        responses: Vec<ReassignableTopicResponse> [0+],
    }

    /// The outcomes for one topic.
    struct ReassignableTopicResponse {
        name: Str [0+],
        partitions: Vec<ReassignablePartitionResponse> [0+],
    }

    /// The outcome for one partition.
    struct ReassignablePartitionResponse {
        partition_index: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
    }
}
