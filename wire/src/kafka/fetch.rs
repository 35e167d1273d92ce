//! `Fetch` (key 1): reads record batches from partitions.

use super::types::{Str, Uuid};
use super::writer::Records;

messages! {
    api Fetch: FetchRequest -> FetchResponse, versions 4-18;
    flexible 12+;

    /// The `Fetch` request.
    struct FetchRequest {
        cluster_id: Option<Str> [12+ tag 0 ignorable],
        /// The follower's broker ID, or -1 for consumers.
        replica_id: i32 [0-14] = -1,
        replica_state: ReplicaState [15+ tag 1],
        max_wait_ms: i32 [0+],
        min_bytes: i32 [0+],
        max_bytes: i32 [3+] = i32::MAX,
        /// The isolation level: 0 for `READ_UNCOMMITTED`, 1 for `READ_COMMITTED`.
        isolation_level: i8 [4+],
        /// The fetch session ID (KIP-227). With ID 0, epoch -1 means no session and epoch 0 creates one.
        session_id: i32 [7+ ignorable],
        session_epoch: i32 [7+ ignorable] = -1,
        topics: Vec<FetchTopic> [0+],
        forgotten_topics_data: Vec<ForgottenTopic> [7+],
        rack_id: Str [11+ ignorable],
        /// Corelane extension: asks for the batches as they are stored, with their [hidden records](super::hidden).
        include_hidden: bool [12+ tag 10000 ignorable],
        /// Corelane extension: asks for the half messages in a parking topic. `include_hidden` implies it.
        include_parked: bool [12+ tag 10001 ignorable],
    }

    /// The identity of a fetching follower (KIP-903).
    struct ReplicaState {
        replica_id: i32 [15+] = -1,
        replica_epoch: i64 [15+] = -1,
    }

    /// A topic, identified by name up to version 12 and by ID from version 13 (KIP-516).
    struct FetchTopic {
        topic: Str [0-12 ignorable],
        topic_id: Uuid [13+ ignorable],
        partitions: Vec<FetchPartition> [0+],
    }

    /// The fetch position for one partition.
    struct FetchPartition {
        partition: i32 [0+],
        current_leader_epoch: i32 [9+ ignorable] = -1,
        fetch_offset: i64 [0+],
        /// The epoch of the last fetched record, for divergence detection, or -1 (KIP-595).
        last_fetched_epoch: i32 [12+] = -1,
        log_start_offset: i64 [5+ ignorable] = -1,
        /// The maximum bytes to return. The first batch is returned even if it is larger (KIP-74).
        partition_max_bytes: i32 [0+],
        replica_directory_id: Uuid [17+ tag 0 ignorable],
        high_watermark: i64 [18+ tag 1 ignorable] = i64::MAX,
    }

    /// Partitions to remove from the fetch session.
    struct ForgottenTopic {
        topic: Str [7-12 ignorable],
        topic_id: Uuid [13+ ignorable],
        partitions: Vec<i32> [7+],
    }

    /// The `Fetch` response, with record batches by topic and partition.
    struct FetchResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [1+],
        error_code: i16 [7+],
        session_id: i32 [7+],
        responses: Vec<FetchableTopicResponse> [0+],
        node_endpoints: Vec<NodeEndpoint> [16+ tag 0],
        /// Corelane extension: whether the broker has granted `include_hidden`.
        includes_hidden: bool [12+ tag 10000 ignorable],
    }

    /// A topic, identified by name up to version 12 and by ID from version 13.
    struct FetchableTopicResponse {
        topic: Str [0-12 ignorable],
        topic_id: Uuid [13+ ignorable],
        partitions: Vec<PartitionData> [0+],
    }

    /// The fetch result for one partition.
    struct PartitionData {
        partition_index: i32 [0+],
        error_code: i16 [0+],
        high_watermark: i64 [0+],
        last_stable_offset: i64 [4+] = -1,
        log_start_offset: i64 [5+ ignorable] = -1,
        diverging_epoch: EpochEndOffset [12+ tag 0],
        current_leader: LeaderIdAndEpoch [12+ tag 1],
        snapshot_id: SnapshotId [12+ tag 2],
        /// The aborted transactions in the fetched range, or null for `READ_UNCOMMITTED`.
        aborted_transactions: Option<Vec<AbortedTransaction>> [4+],
        /// The replica that the consumer should fetch from next, or -1 for this broker (KIP-392).
        preferred_read_replica: i32 [11+] = -1,
        records: Records [0+],
    }

    /// The end offset of a leader epoch.
    struct EpochEndOffset {
        epoch: i32 [12+] = -1,
        end_offset: i64 [12+] = -1,
    }

    /// The current leader, returned when the request was sent to another broker (KIP-951).
    struct LeaderIdAndEpoch {
        leader_id: i32 [12+] = -1,
        leader_epoch: i32 [12+] = -1,
    }

    /// A snapshot to fetch instead of the log. Only Kafka's metadata log uses this.
    struct SnapshotId {
        end_offset: i64 [0+] = -1,
        epoch: i32 [0+] = -1,
    }

    /// An aborted transaction whose records the consumer must skip.
    struct AbortedTransaction {
        producer_id: i64 [4+],
        first_offset: i64 [4+],
    }

    /// The endpoint of a leader that the response refers to (KIP-951).
    struct NodeEndpoint {
        node_id: i32 [16+],
        host: Str [16+],
        port: i32 [16+],
        rack: Option<Str> [16+],
    }
}
