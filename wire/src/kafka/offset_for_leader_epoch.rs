//! `OffsetForLeaderEpoch` (key 23): returns the end offset of a leader epoch, for detecting log truncation
//! (KIP-320).

use super::types::Str;

messages! {
    api OffsetForLeaderEpoch: OffsetForLeaderEpochRequest -> OffsetForLeaderEpochResponse, versions 2-4;
    flexible 4+;

    /// The `OffsetForLeaderEpoch` request, which lists the epochs to look up.
    struct OffsetForLeaderEpochRequest {
        /// The follower's broker ID, -1 for consumers, or -2 before version 3.
        replica_id: i32 [3+ ignorable] = -2,
        topics: Vec<OffsetForLeaderTopic> [0+],
    }

    /// The requested partitions of one topic.
    struct OffsetForLeaderTopic {
        topic: Str [0+],
        partitions: Vec<OffsetForLeaderPartition> [0+],
    }

    /// The leader epoch to look up in one partition.
    struct OffsetForLeaderPartition {
        partition: i32 [0+],
        current_leader_epoch: i32 [2+] = -1,
        leader_epoch: i32 [0+],
    }

    /// The `OffsetForLeaderEpoch` response.
    struct OffsetForLeaderEpochResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [2+],
        topics: Vec<OffsetForLeaderTopicResult> [0+],
    }

    /// The `OffsetForLeaderEpoch` results for one topic.
    struct OffsetForLeaderTopicResult {
        topic: Str [0+],
        partitions: Vec<EpochEndOffset> [0+],
    }

    /// The end offset of the requested epoch, or of the largest earlier epoch that exists.
    struct EpochEndOffset {
        error_code: i16 [0+],
        partition: i32 [0+],
        leader_epoch: i32 [1+] = -1,
        end_offset: i64 [0+] = -1,
    }
}
