//! `ElectLeaders` (key 43): triggers partition leader elections (KIP-183, KIP-460).

use super::types::Str;

messages! {
    api ElectLeaders: ElectLeadersRequest -> ElectLeadersResponse, versions 0-2;
    flexible 2+;

    /// The `ElectLeaders` request.
    struct ElectLeadersRequest {
        /// The election type: 0 for preferred, 1 for unclean.
        election_type: i8 [1+],
        /// The partitions to elect leaders for, or null for all.
        topic_partitions: Option<Vec<TopicPartitions>> [0+],
        timeout_ms: i32 [0+] = 60000,
    }

    /// The requested partitions of one topic.
    struct TopicPartitions {
        topic: Str [0+],
        partitions: Vec<i32> [0+],
    }

    /// The `ElectLeaders` response, with a result for each partition.
    struct ElectLeadersResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [1+],
        replica_election_results: Vec<ReplicaElectionResult> [0+],
    }

    /// The `ElectLeaders` result for one topic.
    struct ReplicaElectionResult {
        topic: Str [0+],
        partition_result: Vec<PartitionResult> [0+],
    }

    /// The `ElectLeaders` result for one partition.
    struct PartitionResult {
        partition_id: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
    }
}
