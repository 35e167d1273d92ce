//! `DescribeCluster` (key 60): describes the brokers and the controller (KIP-700).

use super::types::{Float64, Str};

messages! {
    api DescribeCluster: DescribeClusterRequest -> DescribeClusterResponse, versions 0-2;
    flexible 0+;

    /// The `DescribeCluster` request.
    struct DescribeClusterRequest {
        include_cluster_authorized_operations: bool [0+],
        /// The endpoints to describe: 1 for brokers, 2 for controllers.
        endpoint_type: i8 [1+] = 1,
        include_fenced_brokers: bool [2+],
        /// Corelane extension: also reports the status of the node.
        include_status: bool [0+ tag 10001],
    }

    /// The `DescribeCluster` response.
    struct DescribeClusterResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        endpoint_type: i8 [1+] = 1,
        cluster_id: Str [0+],
        controller_id: i32 [0+] = -1,
        brokers: Vec<DescribeClusterBroker> [0+],
        /// A bit field of the authorized operations, or `i32::MIN` if not requested.
        cluster_authorized_operations: i32 [0+] = i32::MIN,
        /// Corelane extension: the status of the node, if requested.
        status: NodeStatus [0+ tag 10002],
    }

    /// The health and recent activity of the node that responds.
    struct NodeStatus {
        /// The node ID, or -1 if there is no status.
        node_id: i32 [0+] = -1,
        /// Whether the node is in contact with a controller. If not, its metadata may be stale.
        has_controller: bool [0+],
        /// The health of the cluster as the node sees it: 0 healthy, 1 degraded, 2 unavailable.
        verdict: i8 [0+],
        /// The reasons for the verdict, without topic names.
        reasons: Vec<Str> [0+],
        /// The bytes produced per second. The rates and loads require Describe on the cluster.
        bytes_in_rate: Float64 [0+],
        records_in_rate: Float64 [0+],
        bytes_out_rate: Float64 [0+],
        /// The load of each shard's core, from 0 to 1.
        core_loads: Vec<Float64> [0+],
        /// The settings that must be the same on all nodes. They require `DescribeConfigs` on the cluster.
        settings: Vec<SharedSetting> [0+],
        /// The I/O backend: `io_uring` or `epoll`. It requires Describe on the cluster.
        io_backend: Str [0+ tag 10010],
        /// The slower ways of doing I/O that the node's host has forced on it. They require Describe on the cluster.
        slow_paths: Vec<NodeSlowPath> [0+ tag 10011],
    }

    /// A slower way of doing I/O that a node has taken.
    struct NodeSlowPath {
        name: Str [0+],
        /// The cause and its remedy.
        reason: Str [0+],
    }

    /// A setting that must be the same on all nodes.
    struct SharedSetting {
        name: Str [0+],
        value: Str [0+],
    }

    /// The description of one broker.
    struct DescribeClusterBroker {
        broker_id: i32 [0+],
        host: Str [0+],
        port: i32 [0+],
        rack: Option<Str> [0+],
        is_fenced: bool [2+],
    }
}
