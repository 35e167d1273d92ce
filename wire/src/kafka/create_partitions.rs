//! `CreatePartitions` (key 37): adds partitions to topics (KIP-195).

use super::types::Str;

messages! {
    api CreatePartitions: CreatePartitionsRequest -> CreatePartitionsResponse, versions 0-3;
    flexible 2+;

    /// The `CreatePartitions` request, which lists the topics to extend.
    struct CreatePartitionsRequest {
        topics: Vec<CreatePartitionsTopic> [0+],
        timeout_ms: i32 [0+],
        validate_only: bool [0+],
    }

    /// One topic to extend.
    struct CreatePartitionsTopic {
        name: Str [0+],
        /// The new total number of partitions.
        count: i32 [0+],
        /// The replicas of the new partitions, or null to let the broker assign them.
        assignments: Option<Vec<CreatePartitionsAssignment>> [0+],
    }

    /// The replicas of one new partition.
    struct CreatePartitionsAssignment {
        broker_ids: Vec<i32> [0+],
    }

    /// The `CreatePartitions` response, with a result for each topic.
    struct CreatePartitionsResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        results: Vec<CreatePartitionsTopicResult> [0+],
    }

    /// The `CreatePartitions` result for one topic.
    struct CreatePartitionsTopicResult {
        name: Str [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
    }
}
