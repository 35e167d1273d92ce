//! Settings of the node itself: who it is, where it listens, where its data is, how many cores it takes.

use super::traits::{NEWEST, OLDEST};
use crate::config::definition::{Check, choice, settings};

choice! {
    /// How clients find the shards of a node.
    pub enum ListenMode {
        /// One port for all shards; a node is one broker to its clients.
        Shared = "shared",
        /// Each shard also has a port of its own and is a broker of its own to clients.
        Direct = "direct",
    }
}

choice! {
    /// Which replicas a node of a cluster gets.
    pub enum Replicas {
        /// Its part.
        Any = "any",
        /// It only votes.
        None = "none",
    }
}

settings! {
    /// Who the node is, where it listens, where its data is.
    pub struct ServerSettings in SERVER {
        /// The number of this node; broker.id is the same. In a cluster, if it is not set, its place in the sorted list of founders, or the next number.
        "node.id" => node_id: i32 = Some("1"), check: Check::AtLeast(0);
        /// All nodes of a cluster, this one too, as host or host:port with commas between them; the same on each when it is founded, in any
        /// order. Without a port, that of this node's listener. Not set, the node is alone. See cluster.md.
        "cluster" => cluster: Vec<String> = None;
        /// A file with the secret by which the nodes of a cluster know each other: the same 16 bytes or more on each. Not set, a
        /// node takes for a peer whoever comes from an address of the list.
        "cluster.secret.file" => cluster_secret_file: Option<String> = None;
        /// The id that `corelane cluster status` shows. With it a node of a cluster founds none, and joins no other: set it once the
        /// cluster is there, so that nodes which all come up without their disks wait.
        "cluster.id" => cluster_id: Option<String> = None;
        /// Whether a node that starts with an empty folder says itself that the disk which it had is lost, as `corelane cluster replace`
        /// does, unless records would go with that. For orchestrators; --replace-lost-disk is the same.
        "cluster.replace.lost.disk" => replaces_lost_disk: bool = Some("false");
        /// How many nodes vote on metadata where there are so many: 3, or 5 to go on without any two.
        "cluster.voters" => cluster_voters: u32 = Some("3"), check: Check::Between(3, 5);
        /// The newest version of a cluster that this node says it knows, if not that of its program. It keeps the cluster from going beyond.
        "cluster.version.max" => cluster_version_max: Option<u32> = None, check: Check::Between(OLDEST as i64, NEWEST as i64);
        /// With none this node of a cluster only votes: a small third one that gives two others failover.
        "replicas" => replicas: Replicas = Some("any");
        /// For how long a node is down before its replicas and its vote go to other nodes, if there are any.
        "cluster.repair.after.seconds" => repair_after_seconds: u64 = Some("1800"), check: Check::AtLeast(2);
        /// Milliseconds for which a follower may be behind before it leaves the in-sync set.
        "replica.lag.time.max.ms" => replica_lag_ms_max: u64 = Some("30000"), check: Check::AtLeast(100);
        /// For how long a node that was gone must be back until it leads its partitions again.
        "leader.imbalance.check.interval.seconds" => leaders_return_seconds: u64 = Some("300"), check: Check::AtLeast(1);
        /// The rack or zone of this node. Replicas are spread over racks, and consumers with the same client.rack read here.
        "broker.rack" => rack: Option<String> = None;
        /// Addresses to listen on, as name://host:port with commas between them; an empty host is every
        /// address of the machine, of IPv6 and IPv4. Only PLAINTEXT is built.
        "listeners" => listeners: Vec<String> = Some("PLAINTEXT://127.0.0.1:9092"), check: Check::NotEmpty;
        /// Addresses that clients are told to connect to, when they differ from listeners. Each listener tells its own:
        /// those of the same name. An empty host is the machine's name.
        "advertised.listeners" => advertised_listeners: Vec<String> = None;
        /// The protocol of each listener name, as name:protocol with commas between them.
        "listener.security.protocol.map" => protocol_map: Vec<String> =
            Some("PLAINTEXT:PLAINTEXT,SSL:SSL,SASL_PLAINTEXT:SASL_PLAINTEXT,SASL_SSL:SASL_SSL");
        /// The listener that the other nodes of a cluster use; one of listeners, the first if it is not set.
        "inter.broker.listener.name" => inter_broker_listener: Option<String> = None;
        /// Listener names of Kafka's controller. Corelane has no such port: these listeners are left out.
        "controller.listener.names" => controller_listener_names: Vec<String> = None;
        /// The data folder; log.dir is the same. One folder for now; a relative one is relative to the working directory.
        "log.dirs" => data_dirs: Vec<String> = Some("./data"), check: Check::NotEmpty;
        /// How many cores to use, one shard each. Not set means all that the process may run on. It may be another number
        /// at each start.
        "cores" => cores: Option<u32> = None, check: Check::Between(1, 1024);
        /// Whether each shard is pinned to its core.
        "cores.pin" => pin_cores: bool = Some("true");
        /// Microseconds for which an idle shard looks for work before it sleeps. Above 0 it saves the time to wake up
        /// and costs CPU whenever little is to be done; for cores that nothing else runs on.
        "idle.spin.us" => idle_spin_us: u64 = Some("0"), check: Check::Between(0, 10_000);
        /// shared: one port, a node is one broker. direct: each shard has a port of its own as well, those that
        /// follow each listener's, and is a broker of its own to clients.
        "listen" => listen: ListenMode = Some("shared"), check: Check::OneOf(ListenMode::WORDS);
    }
}
