//! `AlterReplicaLogDirs` (key 34): moves replicas to another log directory on the same broker (KIP-113).

use super::types::Str;

messages! {
    api AlterReplicaLogDirs: AlterReplicaLogDirsRequest -> AlterReplicaLogDirsResponse, versions 1-2;
    flexible 2+;

    /// The `AlterReplicaLogDirs` request.
    struct AlterReplicaLogDirsRequest {
        dirs: Vec<AlterReplicaLogDir> [0+],
    }

    /// A log directory and the replicas to move to it.
    struct AlterReplicaLogDir {
        path: Str [0+],
        topics: Vec<AlterReplicaLogDirTopic> [0+],
    }

    /// The requested partitions of one topic.
    struct AlterReplicaLogDirTopic {
        name: Str [0+],
        partitions: Vec<i32> [0+],
    }

    /// The `AlterReplicaLogDirs` response, with a result for each partition.
    struct AlterReplicaLogDirsResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        results: Vec<AlterReplicaLogDirTopicResult> [0+],
    }

    /// The `AlterReplicaLogDirs` result for one topic.
    struct AlterReplicaLogDirTopicResult {
        topic_name: Str [0+],
        partitions: Vec<AlterReplicaLogDirPartitionResult> [0+],
    }

    /// The `AlterReplicaLogDirs` result for one partition.
    struct AlterReplicaLogDirPartitionResult {
        partition_index: i32 [0+],
        error_code: i16 [0+],
    }
}
