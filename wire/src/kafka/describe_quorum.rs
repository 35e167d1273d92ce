//! `DescribeQuorum` (key 55): describes the metadata quorum and the progress of its members (KIP-595,
//! KIP-836, KIP-853).

use super::types::{Str, Uuid};

messages! {
    api DescribeQuorum: DescribeQuorumRequest -> DescribeQuorumResponse, versions 0-2;
    flexible 0+;

    /// The `DescribeQuorum` request, which names the metadata log as a topic partition.
    struct DescribeQuorumRequest {
        topics: Vec<QuorumTopic> [0+],
    }

    /// The requested partitions of one topic.
    struct QuorumTopic {
        topic_name: Str [0+],
        partitions: Vec<QuorumPartition> [0+],
    }

    /// A requested partition.
    struct QuorumPartition {
        partition_index: i32 [0+],
    }

    /// The `DescribeQuorum` response.
    struct DescribeQuorumResponse {
        error_code: i16 [0+],
        error_message: Option<Str> [2+ ignorable],
        topics: Vec<QuorumTopicResult> [0+],
        nodes: Vec<Node> [2+ ignorable],
    }

    /// The `DescribeQuorum` results for one topic.
    struct QuorumTopicResult {
        topic_name: Str [0+],
        partitions: Vec<QuorumPartitionResult> [0+],
    }

    /// The state of the quorum for one log.
    struct QuorumPartitionResult {
        partition_index: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [2+ ignorable],
        leader_id: i32 [0+],
        leader_epoch: i32 [0+],
        high_watermark: i64 [0+],
        current_voters: Vec<ReplicaState> [0+],
        observers: Vec<ReplicaState> [0+],
        /// Corelane extension: the cluster version, or 0 on a standalone node.
        cluster_version: i16 [0+ tag 10000],
    }

    /// The replication progress of one voter or observer. Kafka's tools skip the Corelane extensions.
    struct ReplicaState {
        replica_id: i32 [0+],
        replica_directory_id: Uuid [2+],
        log_end_offset: i64 [0+],
        last_fetch_timestamp: i64 [1+ ignorable] = -1,
        last_caught_up_timestamp: i64 [1+ ignorable] = -1,
        /// Corelane extension: whether the node is being decommissioned.
        is_leaving: bool [0+ tag 10000],
        /// Corelane extension: whether the node's disk was declared lost and has not been replaced.
        is_disk_lost: bool [0+ tag 10001],
        /// Corelane extension: the node's inter-node address, even if it is down.
        address: Str [0+ tag 10002],
        /// Corelane extension: the highest cluster version that the node supports, or 0 if it is unreachable.
        max_cluster_version: i16 [0+ tag 10003],
        /// Corelane extension: whether the node only votes and hosts no replicas.
        is_voter_only: bool [0+ tag 10004],
        /// Corelane extension: whether each shard is its own broker. `replica_id` is then the broker ID of
        /// the first shard.
        is_direct: bool [0+ tag 10005],
    }

    /// The endpoints of one node.
    struct Node {
        node_id: i32 [2+],
        listeners: Vec<Listener> [2+],
    }

    /// One endpoint of a node.
    struct Listener {
        name: Str [2+],
        host: Str [2+],
        port: u16 [2+],
    }
}
