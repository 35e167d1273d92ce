//! `OffsetCommit` (key 8): commits a group's offsets.

use super::types::{Str, Uuid};

messages! {
    api OffsetCommit: OffsetCommitRequest -> OffsetCommitResponse, versions 2-10;
    flexible 8+;

    /// The `OffsetCommit` request.
    struct OffsetCommitRequest {
        group_id: Str [0+],
        /// The generation or member epoch. It is -1, with an empty member ID, for a consumer that is not a
        /// group member.
        generation_id_or_member_epoch: i32 [1+] = -1,
        member_id: Str [1+],
        group_instance_id: Option<Str> [7+],
        /// How long to retain the offsets, or -1 for the broker default.
        retention_time_ms: i64 [2-4 ignorable] = -1,
        topics: Vec<OffsetCommitRequestTopic> [0+],
    }

    /// A topic, identified by name up to version 9 and by ID from version 10 (KIP-848).
    struct OffsetCommitRequestTopic {
        name: Str [0-9 ignorable],
        topic_id: Uuid [10+ ignorable],
        partitions: Vec<OffsetCommitRequestPartition> [0+],
    }

    /// The offset to commit for one partition.
    struct OffsetCommitRequestPartition {
        partition_index: i32 [0+],
        committed_offset: i64 [0+],
        committed_leader_epoch: i32 [6+ ignorable] = -1,
        committed_metadata: Option<Str> [0+],
    }

    /// The `OffsetCommit` response, with a result for each partition.
    struct OffsetCommitResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [3+ ignorable],
        topics: Vec<OffsetCommitResponseTopic> [0+],
    }

    /// A topic, identified by name up to version 9 and by ID from version 10.
    struct OffsetCommitResponseTopic {
        name: Str [0-9 ignorable],
        topic_id: Uuid [10+ ignorable],
        partitions: Vec<OffsetCommitResponsePartition> [0+],
    }

    /// The `OffsetCommit` result for one partition.
    struct OffsetCommitResponsePartition {
        partition_index: i32 [0+],
        error_code: i16 [0+],
    }
}
