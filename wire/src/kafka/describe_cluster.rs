//! `DescribeCluster` (key 60): brokers and controller (KIP-700).

use super::types::Str;

messages! {
    api DescribeCluster: DescribeClusterRequest -> DescribeClusterResponse, versions 0-2;
    flexible 0+;

    /// What to tell beyond the brokers.
    struct DescribeClusterRequest {
        include_cluster_authorized_operations: bool [0+],
        /// 1: brokers; 2: controllers.
        endpoint_type: i8 [1+] = 1,
        include_fenced_brokers: bool [2+],
        /// Corelane's own: also tell connections of clients, from 0 or from the `connections_next` of the answer before.
        connections_from: i64 [0+ tag 10000] = -1,
    }

    /// The cluster.
    struct DescribeClusterResponse {
        /// How long the client was, or is to be, held back for its quota (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        endpoint_type: i8 [1+] = 1,
        cluster_id: Str [0+],
        controller_id: i32 [0+] = -1,
        brokers: Vec<DescribeClusterBroker> [0+],
        /// Bit field; `i32::MIN` when not asked for.
        cluster_authorized_operations: i32 [0+] = i32::MIN,
        /// Corelane's own, if they were asked for: some of this broker,
        connections: Vec<DescribedConnection> [0+ tag 10000],
        /// and where more are; -1 if nowhere.
        connections_next: i64 [0+ tag 10001] = -1,
    }

    /// One connection of a client.
    struct DescribedConnection {
        address: Str [0+],
        listener: Str [0+],
        /// Empty until it has logged in.
        user: Str [0+],
        /// The beginning of the first that it has named.
        client_id: Str [0+],
        age_ms: i64 [0+],
        idle_ms: i64 [0+],
        /// Both ways.
        moved_bytes: i64 [0+],
    }

    /// One broker.
    struct DescribeClusterBroker {
        broker_id: i32 [0+],
        host: Str [0+],
        port: i32 [0+],
        rack: Option<Str> [0+],
        is_fenced: bool [2+],
    }
}
