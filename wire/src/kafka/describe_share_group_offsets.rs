//! `DescribeShareGroupOffsets` (key 90): reports the start offset and the lag of share-partitions (KIP-932,
//! KIP-1226).

use super::types::{Str, Uuid};

messages! {
    api DescribeShareGroupOffsets: DescribeShareGroupOffsetsRequest -> DescribeShareGroupOffsetsResponse,
        versions 0-1;
    flexible 0+;

    /// The `DescribeShareGroupOffsets` request.
    struct DescribeShareGroupOffsetsRequest {
        groups: Vec<DescribeShareGroupOffsetsRequestGroup> [0+],
    }

    /// The partitions to describe for one group.
    struct DescribeShareGroupOffsetsRequestGroup {
        group_id: Str [0+],
        /// The topics to describe, or null for all on which the group has state.
        topics: Option<Vec<DescribeShareGroupOffsetsRequestTopic>> [0+],
    }

    /// The partitions to describe in one topic.
    struct DescribeShareGroupOffsetsRequestTopic {
        topic_name: Str [0+],
        partitions: Vec<i32> [0+],
    }

    /// The `DescribeShareGroupOffsets` response.
    struct DescribeShareGroupOffsetsResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        groups: Vec<DescribeShareGroupOffsetsResponseGroup> [0+],
    }

    /// The share-partitions of one group, or an error.
    struct DescribeShareGroupOffsetsResponseGroup {
        group_id: Str [0+],
        topics: Vec<DescribeShareGroupOffsetsResponseTopic> [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
    }

    /// The share-partitions of one topic.
    struct DescribeShareGroupOffsetsResponseTopic {
        topic_name: Str [0+],
        topic_id: Uuid [0+],
        partitions: Vec<DescribeShareGroupOffsetsResponsePartition> [0+],
    }

    /// The state of one share-partition, or an error.
    struct DescribeShareGroupOffsetsResponsePartition {
        partition_index: i32 [0+],
        /// The lowest offset that is not finished, or -1 if the group has no state for the partition.
        start_offset: i64 [0+],
        leader_epoch: i32 [0+],
        /// The number of unfinished records, or -1 if unknown.
        lag: i64 [1+ ignorable] = -1,
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        /// Corelane extension: the details of the queue, if it exists.
        queue: Option<DescribedQueue> [0+ tag 10000],
    }

    /// The records of one share-partition by delivery state, and its consumers.
    struct DescribedQueue {
        /// Records that a consumer could acquire.
        ready: i64 [0+],
        /// Records that consumers hold.
        in_flight: i64 [0+],
        /// Records that wait for their next delivery.
        in_backoff: i64 [0+],
        /// Records that wait for an earlier record with their key.
        blocked: i64 [0+],
        /// Records that wait for their dead letter to be written.
        dead_letters_waiting: i64 [0+],
        /// Records that were dead-lettered or given up since the queue was created or reset.
        dead: i64 [0+],
        /// The dead records that `revive_dead` in `AlterShareGroupOffsets` would deliver again.
        revivable: i64 [0+],
        /// The age of the oldest unfinished record by its timestamp, or 0 if there is none.
        oldest_age_ms: i64 [0+],
        /// The number of consumers that hold records.
        holding_consumers: i32 [0+],
        /// The number of fetches that wait for records.
        waiting_consumers: i32 [0+],
        /// If so many records are blocked that the queue reads no further, the offset of a record that they
        /// wait for. Otherwise -1.
        blocking_offset: i64 [0+] = -1,
        /// The reason why dead letters cannot be written at the moment, if there is one.
        dead_letter_error: Option<Str> [0+],
        /// The highest offsets of the revivable records, in descending order. There are at most 20.
        revivable_offsets: Vec<i64> [0+],
        /// The number of record locks that have expired since the last five minutes in which none did.
        expired_locks: i64 [0+],
    }
}
