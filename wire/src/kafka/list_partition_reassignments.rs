//! `ListPartitionReassignments` (key 46): lists the reassignments in progress (KIP-455).

use super::types::Str;

messages! {
    api ListPartitionReassignments: ListPartitionReassignmentsRequest -> ListPartitionReassignmentsResponse, versions 0-0;
    flexible 0+;

    /// The `ListPartitionReassignments` request.
    struct ListPartitionReassignmentsRequest {
        timeout_ms: i32 [0+] = 60000,
        /// The partitions to list, or null for all.
        topics: Option<Vec<ListPartitionReassignmentsTopics>> [0+],
    }

    /// The requested partitions of one topic.
    struct ListPartitionReassignmentsTopics {
        name: Str [0+],
        partition_indexes: Vec<i32> [0+],
    }

    /// The `ListPartitionReassignments` response.
    struct ListPartitionReassignmentsResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        topics: Vec<OngoingTopicReassignment> [0+],
    }

    /// The reassignments in progress for one topic.
    struct OngoingTopicReassignment {
        name: Str [0+],
        partitions: Vec<OngoingPartitionReassignment> [0+],
    }

    /// The reassignment in progress for one partition.
    struct OngoingPartitionReassignment {
        partition_index: i32 [0+],
        replicas: Vec<i32> [0+],
        adding_replicas: Vec<i32> [0+],
        removing_replicas: Vec<i32> [0+],
    }
}
