//! `OffsetDelete` (key 47): deletes some of a group's committed offsets (KIP-496).

use super::types::Str;

messages! {
    api OffsetDelete: OffsetDeleteRequest -> OffsetDeleteResponse, versions 0-0;
    flexible never;

    /// The `OffsetDelete` request.
    struct OffsetDeleteRequest {
        group_id: Str [0+],
        topics: Vec<OffsetDeleteRequestTopic> [0+],
    }

    /// The requested partitions of one topic.
    struct OffsetDeleteRequestTopic {
        name: Str [0+],
        partitions: Vec<OffsetDeleteRequestPartition> [0+],
    }

    /// A requested partition.
    struct OffsetDeleteRequestPartition {
        partition_index: i32 [0+],
    }

    /// The `OffsetDelete` response, with a group-level error or a result for each partition.
    struct OffsetDeleteResponse {
        error_code: i16 [0+],
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+ ignorable],
        topics: Vec<OffsetDeleteResponseTopic> [0+],
    }

    /// The `OffsetDelete` result for one topic.
    struct OffsetDeleteResponseTopic {
        name: Str [0+],
        partitions: Vec<OffsetDeleteResponsePartition> [0+],
    }

    /// The `OffsetDelete` result for one partition.
    struct OffsetDeleteResponsePartition {
        partition_index: i32 [0+],
        error_code: i16 [0+],
    }
}
