//! `OffsetDelete` (key 47): some positions of a group (KIP-496).

use super::types::Str;

messages! {
    api OffsetDelete: OffsetDeleteRequest -> OffsetDeleteResponse, versions 0-0;
    flexible never;

    /// Positions to forget.
    struct OffsetDeleteRequest {
        group_id: Str [0+],
        topics: Vec<OffsetDeleteRequestTopic> [0+],
    }

    /// Partitions of one topic.
    struct OffsetDeleteRequestTopic {
        name: Str [0+],
        partitions: Vec<OffsetDeleteRequestPartition> [0+],
    }

    /// One partition.
    struct OffsetDeleteRequestPartition {
        partition_index: i32 [0+],
    }

    /// The outcome for the group, or for each partition.
    struct OffsetDeleteResponse {
        error_code: i16 [0+],
        /// How long the client was, or is to be, held back for its quota (KIP-219).
        throttle_time_ms: i32 [0+ ignorable],
        topics: Vec<OffsetDeleteResponseTopic> [0+],
    }

    /// The outcomes for one topic.
    struct OffsetDeleteResponseTopic {
        name: Str [0+],
        partitions: Vec<OffsetDeleteResponsePartition> [0+],
    }

    /// The outcome for one partition.
    struct OffsetDeleteResponsePartition {
        partition_index: i32 [0+],
        error_code: i16 [0+],
    }
}
