//! `DescribeQuorum` (key 55): who keeps the metadata, and how far each is (KIP-595, KIP-836, KIP-853).

use super::types::{Str, Uuid};

messages! {
    api DescribeQuorum: DescribeQuorumRequest -> DescribeQuorumResponse, versions 0-2;
    flexible 0+;

    /// The log of metadata, named as a partition.
    struct DescribeQuorumRequest {
        topics: Vec<QuorumTopic> [0+],
    }

    /// Partitions of one topic.
    struct QuorumTopic {
        topic_name: Str [0+],
        partitions: Vec<QuorumPartition> [0+],
    }

    /// One partition.
    struct QuorumPartition {
        partition_index: i32 [0+],
    }

    /// The quorum.
    struct DescribeQuorumResponse {
        error_code: i16 [0+],
        error_message: Option<Str> [2+ ignorable],
        topics: Vec<QuorumTopicResult> [0+],
        nodes: Vec<Node> [2+ ignorable],
    }

    /// Partitions of one topic.
    struct QuorumTopicResult {
        topic_name: Str [0+],
        partitions: Vec<QuorumPartitionResult> [0+],
    }

    /// The quorum of one log.
    struct QuorumPartitionResult {
        partition_index: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [2+ ignorable],
        leader_id: i32 [0+],
        leader_epoch: i32 [0+],
        high_watermark: i64 [0+],
        current_voters: Vec<ReplicaState> [0+],
        observers: Vec<ReplicaState> [0+],
        /// Corelane's own; 0 of a node that is alone.
        cluster_version: i16 [0+ tag 10000],
    }

    /// How far one node is.
    struct ReplicaState {
        replica_id: i32 [0+],
        replica_directory_id: Uuid [2+],
        log_end_offset: i64 [0+],
        last_fetch_timestamp: i64 [1+ ignorable] = -1,
        last_caught_up_timestamp: i64 [1+ ignorable] = -1,
        /// Corelane's own, as are the next ones; Kafka's tools skip them. It is being removed.
        is_leaving: bool [0+ tag 10000],
        /// Its disk was given up, and no other has come.
        lacks_disk: bool [0+ tag 10001],
        /// Where the other nodes call it, be it up or not.
        address: Str [0+ tag 10002],
        /// The newest version of a cluster that it knows; 0 if it is not reached.
        knows: i16 [0+ tag 10003],
        /// It gets no replicas.
        only_votes: bool [0+ tag 10004],
        /// Each of its shards is a broker, and its number here is that of the first.
        is_direct: bool [0+ tag 10005],
    }

    /// Where one node is reached.
    struct Node {
        node_id: i32 [2+],
        listeners: Vec<Listener> [2+],
    }

    /// One of its addresses.
    struct Listener {
        name: Str [2+],
        host: Str [2+],
        port: u16 [2+],
    }
}
