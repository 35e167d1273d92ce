//! `TxnOffsetCommit` (key 28): commits offsets as part of a transaction (KIP-98, KIP-447).
//!
//! From version 5, the broker adds the group to the transaction implicitly (KIP-890).

use super::types::Str;

messages! {
    api TxnOffsetCommit: TxnOffsetCommitRequest -> TxnOffsetCommitResponse, versions 0-5;
    flexible 3+;

    /// The `TxnOffsetCommit` request.
    struct TxnOffsetCommitRequest {
        transactional_id: Str [0+],
        group_id: Str [0+],
        producer_id: i64 [0+],
        producer_epoch: i16 [0+],
        generation_id: i32 [3+] = -1,
        member_id: Str [3+],
        group_instance_id: Option<Str> [3+],
        topics: Vec<TxnOffsetCommitRequestTopic> [0+],
    }
    /// The offsets to commit for one topic.
    struct TxnOffsetCommitRequestTopic {
        name: Str [0+],
        partitions: Vec<TxnOffsetCommitRequestPartition> [0+],
    }
    /// The offset to commit for one partition.
    struct TxnOffsetCommitRequestPartition {
        partition_index: i32 [0+],
        committed_offset: i64 [0+],
        committed_leader_epoch: i32 [2+ ignorable] = -1,
        committed_metadata: Option<Str> [0+],
    }
    /// The `TxnOffsetCommit` response, with a result for each partition.
    struct TxnOffsetCommitResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        topics: Vec<TxnOffsetCommitResponseTopic> [0+],
    }
    /// The `TxnOffsetCommit` result for one topic.
    struct TxnOffsetCommitResponseTopic {
        name: Str [0+],
        partitions: Vec<TxnOffsetCommitResponsePartition> [0+],
    }
    /// The `TxnOffsetCommit` result for one partition.
    struct TxnOffsetCommitResponsePartition {
        partition_index: i32 [0+],
        error_code: i16 [0+],
    }
}
