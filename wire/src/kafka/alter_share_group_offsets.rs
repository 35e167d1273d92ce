//! `AlterShareGroupOffsets` (key 91): resets the start offsets of an empty share group (KIP-932).

use super::types::{Str, Uuid};

messages! {
    api AlterShareGroupOffsets: AlterShareGroupOffsetsRequest -> AlterShareGroupOffsetsResponse, versions 0-0;
    flexible 0+;

    /// The `AlterShareGroupOffsets` request.
    struct AlterShareGroupOffsetsRequest {
        group_id: Str [0+],
        topics: Vec<AlterShareGroupOffsetsRequestTopic> [0+],
        /// Corelane extension: instead of a reset, delivers the records again that were given up without a
        /// dead-letter topic. The start offsets are ignored, and the group may have members.
        revive_dead: bool [0+ tag 10000],
        /// Corelane extension: like `revive_dead`, for the record at this offset in each partition, unless it is -1.
        /// The start offsets should be -1, so that a broker which ignores this field resets nothing.
        revive_offset: i64 [0+ tag 10001] = -1,
    }

    /// The partitions to reset in one topic.
    struct AlterShareGroupOffsetsRequestTopic {
        topic_name: Str [0+],
        partitions: Vec<AlterShareGroupOffsetsRequestPartition> [0+],
    }

    /// The new start offset of one partition.
    struct AlterShareGroupOffsetsRequestPartition {
        partition_index: i32 [0+],
        start_offset: i64 [0+],
    }

    /// The `AlterShareGroupOffsets` response.
    struct AlterShareGroupOffsetsResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        responses: Vec<AlterShareGroupOffsetsResponseTopic> [0+],
    }

    /// The results for one topic.
    struct AlterShareGroupOffsetsResponseTopic {
        topic_name: Str [0+],
        topic_id: Uuid [0+],
        partitions: Vec<AlterShareGroupOffsetsResponsePartition> [0+],
    }

    /// The result for one partition.
    struct AlterShareGroupOffsetsResponsePartition {
        partition_index: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        /// Corelane extension: the number of records that `revive_dead` has revived.
        revived_records: i64 [0+ tag 10000],
    }
}
