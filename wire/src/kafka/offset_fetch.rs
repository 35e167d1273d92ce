//! `OffsetFetch` (key 9): fetches a group's committed offsets. Version 8 adds batching of groups (KIP-709).

use super::types::{Str, Uuid};

messages! {
    api OffsetFetch: OffsetFetchRequest -> OffsetFetchResponse, versions 1-10;
    flexible 6+;

    /// The `OffsetFetch` request.
    struct OffsetFetchRequest {
        group_id: Str [0-7],
        /// The partitions to fetch offsets for, or null for all with a committed offset.
        topics: Option<Vec<OffsetFetchRequestTopic>> [0-7 null 2+],
        groups: Vec<OffsetFetchRequestGroup> [8+],
        /// Whether to return an error for offsets that an open transaction may still change (KIP-447).
        require_stable: bool [7+],
    }

    /// The requested partitions of one topic.
    struct OffsetFetchRequestTopic {
        name: Str [0-7],
        partition_indexes: Vec<i32> [0-7],
    }

    /// A group whose offsets to fetch.
    struct OffsetFetchRequestGroup {
        group_id: Str [8+],
        member_id: Option<Str> [9+ ignorable],
        member_epoch: i32 [9+ ignorable] = -1,
        /// The partitions to fetch offsets for, or null for all with a committed offset.
        topics: Option<Vec<OffsetFetchRequestTopics>> [8+],
    }

    /// A topic, identified by name up to version 9 and by ID from version 10.
    struct OffsetFetchRequestTopics {
        name: Str [8-9 ignorable],
        topic_id: Uuid [10+ ignorable],
        partition_indexes: Vec<i32> [8+],
    }

    /// The `OffsetFetch` response. It uses `topics` up to version 7 and `groups` from version 8.
    struct OffsetFetchResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [3+ ignorable],
        topics: Vec<OffsetFetchResponseTopic> [0-7],
        error_code: i16 [2-7],
        groups: Vec<OffsetFetchResponseGroup> [8+],
    }

    /// The committed offsets for one topic.
    struct OffsetFetchResponseTopic {
        name: Str [0-7],
        partitions: Vec<OffsetFetchResponsePartition> [0-7],
    }

    /// The committed offset of one partition, or -1 if there is none.
    struct OffsetFetchResponsePartition {
        partition_index: i32 [0-7],
        committed_offset: i64 [0-7],
        committed_leader_epoch: i32 [5-7 ignorable] = -1,
        metadata: Option<Str> [0-7],
        error_code: i16 [0-7],
    }

    /// The committed offsets of one group.
    struct OffsetFetchResponseGroup {
        group_id: Str [8+],
        topics: Vec<OffsetFetchResponseTopics> [8+],
        error_code: i16 [8+],
    }

    /// A topic, identified by name up to version 9 and by ID from version 10.
    struct OffsetFetchResponseTopics {
        name: Str [8-9 ignorable],
        topic_id: Uuid [10+ ignorable],
        partitions: Vec<OffsetFetchResponsePartitions> [8+],
    }

    /// The committed offset of one partition, or -1 if there is none.
    struct OffsetFetchResponsePartitions {
        partition_index: i32 [8+],
        committed_offset: i64 [8+],
        committed_leader_epoch: i32 [8+ ignorable] = -1,
        metadata: Option<Str> [8+],
        error_code: i16 [8+],
    }
}
