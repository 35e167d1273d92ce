//! Node settings: identity, cluster membership, listeners, data directory and CPU cores.

use crate::cpu_list::CpuList;
use crate::definition::{Check, choice, settings};
use crate::node_roles::{HIGHEST, NEWEST, OLDEST};

choice! {
    /// How clients reach the shards of a node.
    pub enum ListenMode {
        /// All shards share one port, and clients see the node as one broker.
        Shared = "shared",
        /// Each shard also has a dedicated port, and clients see it as a separate broker.
        Direct = "direct",
    }
}

choice! {
    /// Whether a cluster node hosts partition replicas.
    pub enum ReplicaHosting {
        /// The node hosts its share of the replicas.
        Any = "any",
        /// The node hosts no replicas and only votes in the metadata quorum.
        None = "none",
    }
}

choice! {
    /// The kernel interface for network and disk I/O.
    pub enum IoBackend {
        /// `io_uring` if it is available, and otherwise epoll. Startup replaces this value with its choice.
        Auto = "auto",
        /// `io_uring`. Startup fails if it is unavailable.
        IoUring = "io_uring",
        /// epoll for sockets, and worker threads for disks.
        Epoll = "epoll",
    }
}

settings! {
    /// Node identity, cluster membership, listeners and data directory.
    pub struct ServerSettings in SERVER {
        /// The ID of this node; broker.id is an alias. If not set in a cluster, an initial node uses its
        /// position in the sorted node list, and a node that joins later gets the next ID.
        "node.id" => node_id: i32 = Some("1"), check: Check::AtLeast(0);
        /// All nodes of the cluster, including this one, as a comma-separated list of host or host:port. When
        /// the cluster is bootstrapped, every node must have the same list, in any order. The port defaults
        /// to that of this node's inter-broker listener. If not set, it is derived from
        /// controller.quorum.voters, or else the node runs standalone. See docs/operate/cluster.md.
        "cluster" => cluster: Vec<String> = None;
        /// A file with the shared secret that cluster nodes use to authenticate each other. It must be at
        /// least 16 bytes long and identical on all nodes. A node with logins needs it. If not set, any
        /// connection from an address in the node list is trusted as a peer.
        "cluster.secret.file" => cluster_secret_file: Option<String> = None;
        /// A file with a second secret that this node accepts from other nodes while the secret is being
        /// changed. The cluster is degraded until this is removed. See
        /// docs/operate/changing-cluster-security.md.
        "cluster.secret.alternate.file" => alternate_secret_file: Option<String> = None;
        /// Whether this node also accepts nodes without a secret from the addresses in the node list, while
        /// the secret is being introduced or removed. The cluster is degraded as long as this is true.
        "cluster.secret.optional" => is_secret_optional: bool = Some("false");
        /// The expected cluster ID, as shown by `corelane cluster status`. When set, the node neither
        /// bootstraps a new cluster nor joins a different one. Set it after bootstrap, so that nodes that all
        /// start without their disks wait instead of forming an empty cluster.
        "cluster.id" => cluster_id: Option<String> = None;
        /// Whether a node that starts with an empty data directory declares its previous disk lost, like
        /// `corelane cluster replace`, unless that would lose records. Intended for orchestrators; equivalent
        /// to --replace-lost-disk.
        "cluster.replace.lost.disk" => replaces_lost_disk: bool = Some("false");
        /// The number of voters in the metadata quorum, if the cluster has that many nodes: 3 tolerates one
        /// failure and 5 tolerates two.
        "cluster.voters" => cluster_voters: u32 = Some("3"), check: Check::Between(3, 5);
        /// The highest cluster version that this node advertises; defaults to the highest that the binary
        /// supports. Set it to keep a cluster or a standalone node from upgrading further.
        "cluster.version.max" => cluster_version_max: Option<u32> = None, check: Check::AtLeast(OLDEST as i64);
        /// Whether this cluster node hosts replicas: any or none. With none, it only votes in the metadata
        /// quorum, so a small third node can provide failover for two data nodes.
        "replicas" => replicas: ReplicaHosting = Some("any");
        /// How long a node may be down before its replicas and its voter role are reassigned to other nodes,
        /// if any are available.
        "cluster.repair.after.seconds" => repair_after_seconds: u64 = Some("1800"), check: Check::AtLeast(2);
        /// How long the controller waits for a silent node before it fences the node and moves its
        /// leaderships. The other deadlines after which a peer or a disk counts as failed grow in proportion.
        /// Raise it on all nodes if healthy nodes are fenced. Values below 1000 act as 1000.
        "broker.session.timeout.ms" => session_timeout_ms: u32 = Some("1000"), check: Check::AtLeast(1);
        /// How long a voter trusts a silent controller. The voter starts an election after one to two times
        /// this timeout, and a controller that hears from no majority resigns after twice this timeout.
        /// Values below 200 act as 200.
        "controller.quorum.fetch.timeout.ms" => quorum_fetch_timeout_ms: u32 = Some("400"), check: Check::AtLeast(1);
        /// How long a controller election may take. A voter starts another one after one to two times this
        /// timeout, which doubles with each consecutive election that fails.
        "controller.quorum.election.timeout.ms" => election_timeout_ms: u32 = Some("400"), check: Check::AtLeast(1);
        /// The most that failed elections add to controller.quorum.election.timeout.ms.
        "controller.quorum.election.backoff.max.ms" => election_backoff_ms_max: u32 = Some("10000"), check: Check::AtLeast(0);
        /// How long a node waits for a TCP connection to another node, and then for the handshake. The
        /// handshake timeout doubles each time that it expires.
        "socket.connection.setup.timeout.ms" => connection_setup_timeout_ms: u32 = Some("2000"), check: Check::AtLeast(1);
        /// The limit to which the timeout for a handshake between nodes grows.
        "socket.connection.setup.timeout.max.ms" => connection_setup_timeout_ms_max: u32 = Some("10000"), check: Check::AtLeast(1);
        /// How long a follower may lag before it is removed from the ISR.
        "replica.lag.time.max.ms" => replica_lag_ms_max: u64 = Some("30000"), check: Check::AtLeast(100);
        /// How long a partition's leader election waits for an absent in-sync replica after other replicas
        /// have restarted, once a majority of the replicas is up. Ending the wait loses no records unless a
        /// running replica has lost data, for example by a restore from a snapshot. -1 means no time limit.
        "leader.election.wait.ms" => leader_election_wait_ms: i64 = Some("30000"), check: Check::AtLeast(-1);
        /// How long a node must be back online before it regains leadership of its preferred partitions.
        "leader.imbalance.check.interval.seconds" => preferred_leader_delay_seconds: u64 = Some("300"), check: Check::AtLeast(1);
        /// The rack or availability zone of this node. Replicas are spread across racks, and consumers with a
        /// matching client.rack fetch from this node.
        "broker.rack" => rack: Option<String> = None;
        /// A comma-separated list of listeners, as name://host:port. An empty host binds to all IPv4 and IPv6
        /// interfaces. The name selects the protocol through listener.security.protocol.map: PLAINTEXT, SSL,
        /// SASL_PLAINTEXT or SASL_SSL for Kafka clients, AMQP or AMQPS for AMQP 0-9-1 and 1.0 clients, MQTT or MQTTS
        /// for MQTT clients, STOMP or STOMPS for STOMP clients, ROCKETMQ or ROCKETMQS for RocketMQ clients, and MANAGEMENT
        /// or MANAGEMENTS for RabbitMQ's management API. At least one listener must serve Kafka clients. If
        /// not set, it may be derived from advertised.listeners.
        "listeners" => listeners: Vec<String> = Some("PLAINTEXT://127.0.0.1:9092"), check: Check::NotEmpty;
        /// The protocols to serve in addition to Kafka's. amqp adds an AMQP listener on port 5672 and a
        /// MANAGEMENT listener on port 15672, mqtt adds an MQTT listener on port 1883, stomp adds a STOMP
        /// listener on port 61613, and rocketmq adds a ROCKETMQ listener on port 9876, unless listeners has such an
        /// entry. They use the host of the first Kafka listener. If that listener uses TLS, so do they, on ports
        /// 5671, 15671, 8883, 61614 and 9877.
        "enable" => enable: Vec<String> = None, check: Check::EachOf(&["amqp", "mqtt", "stomp", "rocketmq"]);
        /// The addresses advertised to clients, if they differ from listeners. Each listener advertises the
        /// entry with the same name. An empty host means the machine's host name.
        "advertised.listeners" => advertised_listeners: Vec<String> = None;
        /// Maps listener names to security protocols, as a comma-separated list of name:protocol. The names
        /// AMQP, AMQPS, MQTT, MQTTS, STOMP, STOMPS, ROCKETMQ, ROCKETMQS, MANAGEMENT and MANAGEMENTS need no entry.
        "listener.security.protocol.map" => protocol_map: Vec<String> =
            Some("PLAINTEXT:PLAINTEXT,SSL:SSL,SASL_PLAINTEXT:SASL_PLAINTEXT,SASL_SSL:SASL_SSL");
        /// The name of the listener used for traffic between cluster nodes. Defaults to the first Kafka
        /// listener.
        "inter.broker.listener.name" => inter_broker_listener: Option<String> = None;
        /// The name of a second listener for traffic between cluster nodes, while that traffic moves from one
        /// listener to another, for example to turn TLS on. The cluster is degraded until this is removed. See
        /// docs/operate/changing-cluster-security.md.
        "inter.broker.alternate.listener.name" => alternate_listener: Option<String> = None;
        /// The names of Kafka's controller listeners. Corelane opens one only if it is the inter-broker
        /// listener, as the first is in a cluster that is derived from controller.quorum.voters, or its
        /// alternate. It then accepts nodes but no clients.
        "controller.listener.names" => controller_listener_names: Vec<String> = None;
        /// The data directories, one per disk; log.dir is used if this is not set. The first also holds the
        /// metadata. Their order matters, and changing their number requires corelane disks rebalance. A
        /// relative path is resolved against the working directory.
        "log.dirs" => data_dirs: Vec<String> = Some("./data"), check: Check::NotEmpty;
        /// The number of shards. Defaults to the number of entries in cpus, or else to about one per physical
        /// core; see docs/operate/tuning.md. The value can be changed between restarts.
        "cores" => cores: Option<u32> = None, check: Check::Between(1, 1024);
        /// The CPUs that shards are pinned to, as numbers and ranges such as 2-7,12. If not set, the broker
        /// chooses among all CPUs that the process may use.
        "cpus" => cpus: Option<CpuList> = None;
        /// The memory from which the budgets of all shards are derived. Defaults to, and cannot exceed, the
        /// memory of the machine or the limit of the process's cgroup. See docs/reference/memory.md for what
        /// it does not bound.
        "memory.bytes" => memory_bytes: Option<u64> = None, check: Check::AtLeast(1);
        /// Whether each shard's thread is pinned to a CPU. If not set, shards are pinned if cpus is set, or if
        /// they fill the machine or cpuset and no CPU quota limits them.
        "cores.pin" => pin_cores: Option<bool> = None;
        /// The kernel interface for network and disk I/O. auto: io_uring if it is available, and otherwise epoll
        /// with a warning. io_uring: fail to start without it. epoll: epoll and worker threads, which are equally
        /// durable. The nodes of a cluster may differ.
        "io.backend" => io_backend: IoBackend = Some("auto"), check: Check::OneOf(IoBackend::WORDS);
        /// How long an idle shard busy-polls before it sleeps, in microseconds. Values above 0 avoid wake-up
        /// latency but use more CPU at low load. Use this only on dedicated cores.
        "idle.spin.us" => idle_spin_us: u64 = Some("0"), check: Check::Between(0, 10_000);
        /// How clients reach the shards. shared: all shards share each listener's port, and the node appears
        /// as one broker. direct: each shard also listens on its own port, counting up from the listener's
        /// port, and appears as a separate broker.
        "listen" => listen: ListenMode = Some("shared"), check: Check::OneOf(ListenMode::WORDS);
    }
}

impl ServerSettings {
    /// Returns the highest cluster version that this node supports.
    pub fn supported_version(&self) -> u8 {
        self.cluster_version_max.map_or(NEWEST, |version| version.min(HIGHEST.into()) as u8)
    }

    /// Returns `leader.election.wait.ms`, or `None` if the wait has no time limit.
    pub fn leader_election_wait(&self) -> Option<std::time::Duration> {
        u64::try_from(self.leader_election_wait_ms).ok().map(std::time::Duration::from_millis)
    }
}
