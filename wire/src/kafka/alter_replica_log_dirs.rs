//! `AlterReplicaLogDirs` (key 34): moves replicas to another directory of their broker (KIP-113).

use super::types::Str;

messages! {
    api AlterReplicaLogDirs: AlterReplicaLogDirsRequest -> AlterReplicaLogDirsResponse, versions 1-2;
    flexible 2+;

    /// Where replicas are to lie.
    struct AlterReplicaLogDirsRequest {
        dirs: Vec<AlterReplicaLogDir> [0+],
    }

    /// One directory and what it is to get.
    struct AlterReplicaLogDir {
        path: Str [0+],
        topics: Vec<AlterReplicaLogDirTopic> [0+],
    }

    /// Partitions of one topic.
    struct AlterReplicaLogDirTopic {
        name: Str [0+],
        partitions: Vec<i32> [0+],
    }

    /// The outcome for each partition.
    struct AlterReplicaLogDirsResponse {
        /// How long the client was, or is to be, held back for its quota (KIP-219).
        throttle_time_ms: i32 [0+],
        results: Vec<AlterReplicaLogDirTopicResult> [0+],
    }

    /// The outcomes for one topic.
    struct AlterReplicaLogDirTopicResult {
        topic_name: Str [0+],
        partitions: Vec<AlterReplicaLogDirPartitionResult> [0+],
    }

    /// The outcome for one partition.
    struct AlterReplicaLogDirPartitionResult {
        partition_index: i32 [0+],
        error_code: i16 [0+],
    }
}
