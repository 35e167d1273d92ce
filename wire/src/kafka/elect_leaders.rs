//! `ElectLeaders` (key 43): has leaders of partitions elected (KIP-183, KIP-460).

use super::types::Str;

messages! {
    api ElectLeaders: ElectLeadersRequest -> ElectLeadersResponse, versions 0-2;
    flexible 2+;

    /// Partitions whose leaders are to be elected.
    struct ElectLeadersRequest {
        /// 0: the preferred replica; 1: any, also one that is not in sync.
        election_type: i8 [1+],
        /// Null: all of them.
        topic_partitions: Option<Vec<TopicPartitions>> [0+],
        timeout_ms: i32 [0+] = 60000,
    }

    /// Partitions of one topic.
    struct TopicPartitions {
        topic: Str [0+],
        partitions: Vec<i32> [0+],
    }

    /// The outcome for each partition.
    struct ElectLeadersResponse {
        /// How long the client was, or is to be, held back for its quota (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [1+],
        replica_election_results: Vec<ReplicaElectionResult> [0+],
    }

    /// The outcomes for one topic.
    struct ReplicaElectionResult {
        topic: Str [0+],
        partition_result: Vec<PartitionResult> [0+],
    }

    /// The outcome for one partition.
    struct PartitionResult {
        partition_id: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
    }
}
