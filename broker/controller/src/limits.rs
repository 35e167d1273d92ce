//! Limits of the control plane.

use std::time::Duration;

pub(crate) use broker_config::limits::{SESSION_TIMEOUT_MIN, USER_BYTES_MAX};
pub(crate) use broker_consensus::limits::{QUORUM_HEARTBEAT_INTERVAL, QUORUM_TIMER_LAG_MAX};
use reactor::Knob;

/// The capacity of the control thread's request channel. Further requests wait on their shard.
pub const REQUESTS_MAX: usize = 1024;
/// The number of requests that the control thread schedules among. Each connection has at most one, and this
/// exceeds the number of connections, so no request waits in FIFO order. Their memory is charged to their
/// shards.
pub const JOBS_MAX: usize = 1_000_000;
/// The work units that one round decides, writes and syncs before yielding. One unit is creating or visiting
/// one partition, about a microsecond.
pub const ROUND_WORK_MAX: Knob = Knob::new("TURN_WORK_MAX", 10_000, 1..100);
/// The encoded size at which a round ends on a cluster node. The controller's heartbeats queue behind these
/// bytes.
pub const ROUND_BYTES_MAX: usize = 128 << 10;
/// The work units charged for each element of a request, regardless of its outcome.
pub const ELEMENT_WORK: u64 = 10;
/// The number of elements that the initial duplicate scan covers per work unit.
pub const ELEMENTS_SCANNED_PER_UNIT: usize = 5;
/// The number of elements whose work is estimated when a request is queued. That many elements fill a whole
/// round.
pub const ELEMENTS_ESTIMATED_MAX: usize = 1_000;
/// The work units for re-resolving one topic's configuration after a broker configuration change.
pub const TOPIC_REFRESH_WORK: u64 = 10;
/// The number of topics whose configuration is refreshed in one step.
pub const TOPICS_PER_REFRESH_STEP: Knob = Knob::new("TOPICS_RENEWED_A_STEP", 100, 1..4);
/// The string bytes that count as one work unit.
pub const TEXT_BYTES_PER_UNIT: usize = 256;
/// The number of image updates that can be queued for one shard.
pub const UPDATES_MAX: Knob = Knob::new("UPDATES_MAX", 64, 1..4);
/// The maximum number of partitions in one topic. librdkafka rejects any metadata response with a larger
/// topic, which would also stall its consumers of other topics.
pub const TOPIC_PARTITIONS_MAX: usize = 100_000;
/// The maximum number of partitions that one request may create, as in Kafka's controller.
pub const PARTITIONS_PER_REQUEST_MAX: usize = 10_000;
/// The maximum number of partitions in a cluster, whose metadata snapshot must fit in [`PEER_FRAME_BYTES_MAX`].
/// Internal topics are exempt.
pub const CLUSTER_PARTITIONS_MAX: u64 = 1_000_000;
/// The maximum number of partitions on a standalone node. Changing its shard count can take a record for each,
/// and those must fit in [`FRAME_BYTES_MAX`].
pub const STANDALONE_PARTITIONS_MAX: u64 = 4_000_000;
/// The default of `shard.partitions.max` on a node without a memory limit.
pub const SHARD_PARTITIONS_FALLBACK: u64 = 131_072;
/// The part of the node's memory limit that each partition requires by default. An unused one takes less than 1 KB,
/// but clients may write to all of them, and each then takes about 5 KB.
pub const MEMORY_BYTES_PER_PARTITION: u64 = 8 << 10;
/// Like [`MEMORY_BYTES_PER_PARTITION`], for each replica of a replicated partition.
pub const MEMORY_BYTES_PER_REPLICA: u64 = 16 << 10;
/// The part of the node's memory limit that each stored queue requires by default, in addition to its partition. A
/// queue with messages takes about 21 KB, partition included, and the rest is left to the budgets.
pub const MEMORY_BYTES_PER_QUEUE: u64 = 64 << 10;
/// What each shard adds to [`MEMORY_BYTES_PER_QUEUE`]. It may have a batch in flight to every queue, which takes 14 KB.
pub const MEMORY_BYTES_PER_QUEUE_AND_SHARD: u64 = 16 << 10;
/// The part of `queues.bytes` that each stored queue requires. An idle one is charged less than 4 KB.
pub const STATE_BYTES_PER_QUEUE: u64 = 5 << 10;
/// The replication factor that the default partition limit of a cluster assumes.
pub const ASSUMED_REPLICATION_FACTOR: u64 = 3;
/// The maximum number of partitions that all views together report. They take no resources, except in the response
/// to a `Metadata` request for all topics.
pub const VIEW_PARTITIONS_MAX: usize = 1_000_000;
/// When the shard count changes, partitions keep their slots unless a shard would exceed its even share by
/// more than that share divided by this number.
pub const IMBALANCE_TOLERANCE_DIVISOR: usize = 8;
/// The number of partitions by which a shard may exceed that tolerance to host the queues of its own connections.
pub const PREFERRED_SHARD_EXCESS_MAX: usize = 4;
/// The maximum length of a configuration value in bytes, as in Kafka's metadata.
pub const CONFIG_VALUE_BYTES_MAX: usize = 32_767;
/// The maximum number of elements in a list setting, which is about as many partition replicas as fit in a
/// value.
pub const LIST_ELEMENTS_MAX: usize = 4_096;
/// How much each topic raises the `metadata` budget on a standalone node. This covers a name and a few settings.
pub const METADATA_BYTES_PER_TOPIC: u64 = 512;
/// The maximum number of groups with configuration overrides.
pub const CONFIGURED_GROUPS_MAX: usize = 10_000;
/// The maximum id length of a group with configuration overrides, in bytes. No group can have a longer id.
pub const CONFIGURED_GROUP_ID_BYTES_MAX: usize = 1 << 10;
/// The maximum length of a client id or user name in a quota entity, in bytes. One response lists all
/// entities, and longer names have no practical use.
pub const CLIENT_ID_BYTES_MAX: usize = 1 << 10;
/// The maximum number of entities with quotas.
pub const QUOTA_ENTITIES_MAX: usize = 10_000;
/// The maximum number of SCRAM users, which together take at most 32 MiB.
pub const USERS_MAX: usize = 10_000;
/// The maximum number of tiered partitions. Every claim in the bucket lists all of them.
pub const TIERED_PARTITIONS_MAX: usize = 100_000;
/// The maximum number of virtual hosts. Exchanges, queues and bindings are limited by the `metadata` budget.
pub const VHOSTS_MAX: usize = 10_000;
/// The maximum number of users with a role in one namespace.
pub const NAMESPACE_USERS_MAX: usize = 500;
/// The maximum number of MQTT rules in a virtual host. Each publish to a new topic is matched against all of them.
pub const RULES_PER_VHOST_MAX: usize = 256;
/// The maximum number of policies in a virtual host. Each new queue is matched against all of them.
pub const POLICIES_PER_VHOST_MAX: usize = 1_000;
/// The maximum size of the attributes of a virtual host or a user, in bytes.
pub const ATTRIBUTES_BYTES_MAX: usize = 8 << 10;
/// The number of queues that one step of deleting a virtual host removes.
pub const QUEUES_DELETED_PER_STEP: usize = 200;
/// The `max.message.bytes` of a queue's topic. It fits the largest configurable body with its headers, so
/// that raising `amqp.max.message.bytes` also applies to existing queues.
pub const QUEUE_BATCH_BYTES_MAX: i64 = broker_config::limits::MESSAGE_BYTES_MAX + (4 << 20);
/// The `segment.bytes` of a queue's topic. Consumed messages leave the disk in whole segments.
pub const QUEUE_SEGMENT_BYTES: i64 = 16 << 20;
/// The `dedup.window.ms` that the topic of a queue gets with its first duplicate ID.
pub const QUEUE_DEDUP_WINDOW_MS: i64 = 3_600_000;
/// The `segment.bytes` of a stream that does not specify it, as in RabbitMQ.
pub const STREAM_SEGMENT_BYTES: i64 = 500_000_000;
/// The `delay.ms.max` of the topic of a delayed exchange. Gateways enforce lower limits, whatever their clocks say.
pub const EXCHANGE_DELAY_MS_MAX: i64 = 2 * broker_metadata::limits::DELIVERY_DELAY_MS_MAX;
/// The replication factor of a queue's topic if the default is lower and there are enough nodes.
pub const QUEUE_REPLICAS_MIN: usize = 3;
/// The total size limit for ACLs, as counted by `Acl::bytes`. It allows 100,000 ACLs with 39 bytes of strings
/// each. One response can list them all.
pub const ACLS_BYTES_MAX: usize = 16 << 20;
/// The maximum total size of the ACLs that one filter deletes, which form one batch of records.
pub const ACLS_DELETED_BYTES_MAX: usize = 2 << 20;
/// The maximum combined length of an ACL's resource name, principal and host, in bytes.
pub const ACL_TEXT_BYTES_MAX: usize = 4 << 10;
/// The maximum number of ACLs for one principal and resource pattern. They differ by host and operation, and
/// a lookup scans them all.
pub const ACLS_PER_PATTERN_MAX: usize = 1_000;
/// The maximum number of grants of one user. Deleting the user removes them in one batch of records.
pub const GRANTS_PER_USER_MAX: usize = 1_000;
/// The number of grants in a namespace up to which its own administrators can add more, so that one tenant cannot use
/// up [`ACLS_BYTES_MAX`].
pub const DELEGATED_GRANTS_MAX: usize = 2_000;
/// The maximum number of forwards that change their owner in one batch of records.
pub const FORWARDS_PER_TRANSFER_MAX: usize = 1_000;
/// The number of ACLs that are matched against a filter per work unit.
pub const ACLS_FILTERED_PER_UNIT: u64 = 10;
/// The maximum payload size of a metadata log frame.
pub const FRAME_BYTES_MAX: usize = 256 << 20;
/// The maximum number of records in a snapshot frame.
pub const SNAPSHOT_FRAME_RECORDS: usize = 10_000;
/// The maximum string bytes in a snapshot frame that holds more than one record.
pub const SNAPSHOT_FRAME_TEXT_BYTES: usize = 4 << 20;
/// The disk space preallocated past the end of the metadata log, for changes on a full disk.
pub const RESERVE_BYTES: u64 = 1 << 20;
/// The additional reserve per partition on a cluster node. A node restart writes a few records for each
/// partition.
pub const RESERVE_BYTES_PER_PARTITION: u64 = 4 << 10;
/// The largest reserve of the metadata log on a file system without `fallocate`, where it is written after every
/// snapshot and read at every start.
pub const ZERO_FILLED_RESERVE_BYTES_MAX: u64 = 16 << 20;
/// The number of global parameters.
pub(crate) const GLOBAL_PARAMETERS_MAX: usize = 1_000;
/// The size that the metadata log must exceed before it is snapshotted.
pub const LOG_BYTES_BEFORE_SNAPSHOT: Knob = Knob::new("LOG_BYTES_BEFORE_SNAPSHOT", 4 << 20, 1..8_000);
/// The maximum number of replaced images that the control thread holds until no request references them.
pub const REPLACED_IMAGES_MAX: usize = 8;

/// The accept backlog of each shard's listener.
pub const LISTEN_BACKLOG: u32 = 1024;
/// A node stops sending heartbeats if a write to its metadata log has been pending for this long.
pub const METADATA_WRITE_TIMEOUT: Duration = Duration::from_secs(3);
/// Deadlines are extended while the durable writes of most nodes take at least this long.
pub const SLOW_DISK_LATENCY: Duration = Duration::from_secs(1);
/// The number of slow syncs by which deadlines are extended. The longest step, a metadata snapshot, takes five.
pub const DISK_ALLOWANCE_SYNCS: u32 = 6;
/// The highest disk latency for which deadlines are extended.
pub const DISK_LATENCY_MAX: Duration = Duration::from_secs(60);
/// Disk latencies are rounded up to a multiple of this many milliseconds.
pub const DISK_LATENCY_RESOLUTION_MS: u32 = 100;
/// How long a reported disk latency stays valid. A measured one stays valid for twice its own duration longer.
pub const DISK_LATENCY_TTL: Duration = Duration::from_secs(5);
/// How long a join request stays valid. A joining node repeats its request until it is registered.
pub const JOIN_REQUEST_TTL: Duration = Duration::from_secs(2);
/// How long a node tries to bootstrap or join a cluster before it logs what it is waiting for.
pub const JOIN_WARNING_DELAY: Duration = Duration::from_secs(2);
/// The minimum interval between lookups of a node's host name while there is no link to that name.
pub const LOOKUP_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum interval between lookups of a host name to which there is a link. The name may have moved to
/// another node since.
pub const LOOKUP_INTERVAL_LINKED: Duration = Duration::from_secs(30);
/// The maximum number of addresses of one host name that are used.
pub const ADDRESSES_PER_NAME_MAX: usize = 16;
/// How often a node that has links to all members checks whether host names are due for a lookup.
pub const DISCOVERY_IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// How long after an unreachable member has connected to this node the addresses that it revealed are dialed.
pub const ANNOUNCED_ADDRESS_DELAY: Duration = Duration::from_millis(500);
/// The number of concurrent inter-node handshakes above which addresses outside the configured node list are
/// rejected.
pub const HANDSHAKES_MAX: usize = 256;
/// The maximum number of concurrent inter-node handshakes from one address.
pub const HANDSHAKES_PER_ADDRESS_MAX: usize = 32;
/// The maximum number of concurrent handshakes in which a node connects its shards to another node. Three nodes behind
/// one address stay below [`HANDSHAKES_PER_ADDRESS_MAX`].
pub const DIALS_PER_NODE_MAX: u64 = 8;
/// How often such a handshake is attempted if the peer closes the connection during it.
pub const HANDSHAKE_ATTEMPTS_MAX: u32 = 4;
/// The number of replication streams per lane that a node gives sockets of their own. The others share trunks.
pub const STREAM_SOCKETS_PER_LANE: Knob = Knob::new("STREAM_SOCKETS_PER_LANE", 2, 0..2);
/// The most that a tunnel sends before the others on its trunk get a turn.
pub const TUNNEL_CHUNK_BYTES: Knob = Knob::new("TUNNEL_CHUNK_BYTES", 64 << 10, 1_000..20_000);
/// The bytes that a tunnel may have sent but its receiver has not read. This takes the place of socket buffers.
pub const TUNNEL_WINDOW_BYTES: Knob = Knob::new("TUNNEL_WINDOW_BYTES", 1 << 20, 20_000..200_000);
/// The number of chunks that are queued for a trunk's socket. Further tunnels wait for their turn.
pub const TRUNK_CHUNKS_MAX: Knob = Knob::new("TRUNK_CHUNKS_MAX", 16, 1..4);
/// How long the accepting end of a trunk waits for something to send before it answers a frame with an empty one.
pub const TRUNK_ACKNOWLEDGEMENT_DELAY: Duration = Duration::from_millis(250);
/// The maximum size of an inter-node handshake message.
pub const HANDSHAKE_BYTES_MAX: usize = 64 << 10;
/// The maximum size of a frame between nodes. A metadata snapshot is sent as a single frame.
pub const PEER_FRAME_BYTES_MAX: usize = 1 << 30;
/// The delay between attempts to connect to an unreachable node.
pub const DIAL_BACKOFF: Duration = Duration::from_millis(100);
/// The number of consecutive connection resets that are retried with a shorter delay and without logging.
pub const DIAL_FAST_RETRIES_MAX: u64 = 50;
/// The interval at which the accepting side of a quorum connection sends keepalives.
pub const LINK_KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);
/// How long the dialing side of a quorum connection waits for a keepalive before it reconnects.
pub const LINK_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The padding that makes a frame on a quorum connection fill a packet, even a jumbo frame.
pub const LINK_PADDING_BYTES: usize = 9_216;
/// The interval between padded frames on a quorum connection.
pub const LINK_PADDING_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of messages queued for one node. Further messages are dropped.
pub const LINK_MESSAGES_MAX: usize = 256;
/// A replaced controller, and the nodes that follow it, have learned of the replacement after three times
/// `controller.quorum.fetch.timeout.ms` plus this margin.
pub const CONTROLLER_STEADY_MARGIN: Duration = Duration::from_millis(300);
/// The minimum interval between log messages about the same problem with a peer.
pub const PEER_ERROR_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum rate at which a possibly lost metadata change is retransmitted, in bytes per millisecond.
pub const RETRANSMIT_BYTES_PER_MS: usize = 250;
/// How long a node may keep the exclusive right to change metadata while other nodes are waiting for it.
pub const METADATA_LOCK_HOLD_MAX: Duration = Duration::from_millis(500);
/// How long a node waits for the next step of a proposal before it repeats the previous one.
pub const PROPOSAL_RETRY_DELAY: Duration = Duration::from_millis(400);
/// How long a metadata change waits for the right to propose, and then again for its commit.
pub const METADATA_CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the response to a metadata change waits for every node to apply it.
pub const METADATA_PROPAGATION_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a partition leader election that has enough responses waits for the remaining live ISR members.
pub const ELECTION_GRACE_PERIOD: Duration = Duration::from_millis(50);
/// The grace period of an election while at most half of the ISR members have responded.
pub const ELECTION_GRACE_PERIOD_WITHOUT_MAJORITY: Duration = Duration::from_secs(3);
/// How long after a node failure or a leader epoch bump a request for the leader waits for the new one.
pub const FAILOVER_WAIT_TIMEOUT: Duration = Duration::from_millis(400);
/// The smallest number of voters that tolerates a failure.
pub const VOTERS_FOR_FAILOVER: usize = 3;
/// How often nodes exchange their wall clock time and cluster version.
pub const CLOCK_REPORT_INTERVAL: Duration = Duration::from_millis(400);
/// A node counts as isolated if it receives no metadata for this long while another node is ahead of it.
pub const METADATA_LAG_TIMEOUT: Duration = Duration::from_secs(1);
/// Clock skew between nodes above this many milliseconds is logged.
pub const CLOCK_SKEW_WARNING_MS: i64 = 1_000;
/// A node whose clock is ahead of the others by more than this many milliseconds deletes nothing.
pub const CLOCK_SKEW_MAX_MS: i64 = 600_000;
/// How long an election may lack responses before an unclean election is held, for topics that allow one.
pub const UNCLEAN_ELECTION_DELAY: Duration = Duration::from_secs(30);
/// How often the controller reconciles all partitions while anything is changing.
pub const RECONCILE_INTERVAL: Duration = Duration::from_millis(500);
/// The number of other in-sync replicas required before a corrupt replica is rebuilt. A single one might be
/// corrupt at another offset.
pub const REBUILD_SOURCE_REPLICAS_MIN: usize = 2;
/// How often a replica repeats its report to a pending election.
pub const ELECTION_REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// The time allowed for handling one election report. The intervals and timeouts of elections grow by this much
/// for each pending report, so that a backlog causes neither repeats nor expiry.
pub const ELECTION_REPORT_ALLOWANCE: Duration = Duration::from_micros(200);
/// The most that a backlog of reports adds to the grace period of an election.
pub const ELECTION_GRACE_EXTENSION_MAX: Duration = Duration::from_secs(1);
/// The number of steps in which `leader.election.wait.ms` is measured. A wait can last one step longer.
pub const ELECTION_WAIT_STEPS: u32 = 64;
/// The number of unchanged election reports that the controller examines again at each tick.
pub const ELECTION_REPORTS_PER_TICK: usize = 500;
/// Election reports are dropped while this many events wait for the control thread. Replicas repeat them.
pub const ELECTION_EVENTS_MAX: usize = 1_024;
/// The time per partition that the control thread is allowed for a step that visits all partitions, such as a
/// fence or a snapshot. It extends the timeouts that detect a stalled control thread.
pub const METADATA_PASS_ALLOWANCE: Duration = Duration::from_micros(50);
/// How long the controller keeps Raft entries that a snapshot will replace for followers that still need them.
pub const METADATA_COMPACTION_DELAY_MAX: Duration = Duration::from_secs(10);
/// The maximum number of partitions whose leader or ISR changes in one batch of metadata records. Heartbeats
/// queue behind a batch, and it must be decided well within [`METADATA_LOCK_HOLD_MAX`].
pub const PARTITIONS_PER_CHANGE: Knob = Knob::new("PARTITIONS_A_CHANGE", 2_000, 1..4);
