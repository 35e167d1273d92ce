//! `ListPartitionReassignments` (key 46): partitions that are on their way to other replicas (KIP-455).

use super::types::Str;

messages! {
    api ListPartitionReassignments: ListPartitionReassignmentsRequest -> ListPartitionReassignmentsResponse, versions 0-0;
    flexible 0+;

    /// Partitions to look at.
    struct ListPartitionReassignmentsRequest {
        timeout_ms: i32 [0+] = 60000,
        /// Null: all of them.
        topics: Option<Vec<ListPartitionReassignmentsTopics>> [0+],
    }

    /// Partitions of one topic.
    struct ListPartitionReassignmentsTopics {
        name: Str [0+],
        partition_indexes: Vec<i32> [0+],
    }

    /// Those that are on their way.
    struct ListPartitionReassignmentsResponse {
        /// How long the client was, or is to be, held back for its quota (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        topics: Vec<OngoingTopicReassignment> [0+],
    }

    /// Partitions of one topic.
    struct OngoingTopicReassignment {
        name: Str [0+],
        partitions: Vec<OngoingPartitionReassignment> [0+],
    }

    /// One partition.
    struct OngoingPartitionReassignment {
        partition_index: i32 [0+],
        replicas: Vec<i32> [0+],
        adding_replicas: Vec<i32> [0+],
        removing_replicas: Vec<i32> [0+],
    }
}
