//! The limits of the RocketMQ front end. `wire_rocketmq::limits` has those of the wire format.

use std::time::Duration;

// Connections.

/// The number of frames, or other small steps, between two checks of whether a task must yield.
pub(crate) const STEPS_PER_YIELD: u32 = 16;
/// Reading pauses while a connection has this many sends in progress.
pub(crate) const CONNECTION_SENDS_MAX: usize = 4_096;
/// Reading pauses while a connection has this many requests in progress, apart from sends and pulls.
pub(crate) const CONNECTION_REQUESTS_MAX: usize = 512;
/// The memory of a request's task, in addition to its frame.
pub(crate) const REQUEST_OVERHEAD_BYTES: usize = 4 << 10;
/// Requests pause while a connection has this many unsent bytes. Running reads may reserve as much again.
pub(crate) const OUTPUT_BYTES_MAX: usize = 4 << 20;
/// The most entries in the policies of one user of the proxy. They fit in [`OUTPUT_BYTES_MAX`].
pub(crate) const POLICY_ENTRIES_MAX: usize = 10_000;
/// How long a read waits for its client, or for memory.
pub(crate) const OUTPUT_TIMEOUT: Duration = Duration::from_secs(30);
/// A body of up to this size is copied into the output buffer, and a larger one is sent in place.
pub(crate) const COPIED_BODY_BYTES_MAX: usize = 4 << 10;
/// The length at which a remark is cut off, because it can quote the request.
pub(crate) const REMARK_BYTES_MAX: usize = 1 << 10;
/// The delay of an error that its client would misread. It exceeds the timeout of every known client.
pub(crate) const LATE_ERROR_DELAY: Duration = Duration::from_secs(30);
/// How long a client has to read the last responses and close its side.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a node that is about to close its connections still reads the requests that are on their way.
pub(crate) const FINAL_READ_TIME: Duration = Duration::from_millis(200);
/// How long the last responses of a connection wait for each other.
pub(crate) const OUTPUT_HOLD_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a node stays isolated before it closes its connections. It can also appear isolated during an election.
pub(crate) const ISOLATION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a shutdown waits for the connections of the node.
pub(crate) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(4);

// The drain of a stopping node.

/// How long the handover of leaderships waits for the decision on a drain. Without a drain, connections close first.
pub(crate) const DRAIN_DECISION_TIMEOUT: Duration = Duration::from_millis(200);
/// How often a draining node checks whether clients still rely on it.
pub(crate) const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a client must be silent to count as moved, once its heartbeat is overdue.
pub(crate) const DRAIN_QUIET_TIME: Duration = Duration::from_secs(3);
/// How long a route waits for each node that might take over its client.
pub(crate) const REDIRECT_CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a drain continues while no other node can take over its clients.
pub(crate) const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(2);

// Calls between shards.

/// How long a request retries its calls. Clients wait for 3 seconds by default.
pub(crate) const RETRY_TIMEOUT: Duration = Duration::from_millis(2_500);
/// The delay before a call is first repeated. It doubles with each attempt.
pub(crate) const CALL_BACKOFF_MIN: Duration = Duration::from_millis(10);
/// The longest delay between two attempts.
pub(crate) const CALL_BACKOFF_MAX: Duration = Duration::from_millis(200);
/// How long one attempt may take on a healthy disk.
pub(crate) const CALL_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of concurrent calls from a gateway to one other node, for partitions and for groups each.
pub(crate) const CALLS_PER_NODE_MAX: usize = 128;
/// The number of calls from other nodes that a shard serves at once. Other protocols keep the remaining RPC slots.
pub(crate) const SERVED_CALLS_MAX: u64 = 1_024;

// Sends.

/// Reading pauses while the unfinished sends of a connection hold this much memory.
pub(crate) const SEND_WINDOW_BYTES: usize = 8 << 20;
/// The memory of an unfinished send and its response, in addition to its records.
pub(crate) const SEND_OVERHEAD_BYTES: usize = 1 << 10;
/// The size for which memory is first reserved when a small body is decompressed.
pub(crate) const USUAL_BODY_BYTES_MAX: usize = 64 << 10;
/// The size up to which an outbox combines requests into one batch.
pub(crate) const BATCH_BYTES_MAX: usize = 256 << 10;
/// The batches of one outbox that can await their commit. A log recognizes repetitions of a producer's last five.
pub(crate) const BATCHES_IN_FLIGHT_MAX: usize = 5;
/// The number of queues up to which a send can create a topic, as in RocketMQ.
pub(crate) const AUTO_CREATED_QUEUES_MAX: i32 = 8;
/// The number of queues of the topic that is named after the cluster, as in RocketMQ.
pub(crate) const CLUSTER_TOPIC_QUEUES: i32 = 16;
/// The `max.message.bytes` of a new topic: RocketMQ's 4 MiB, and room for the headers of a batch of small messages.
pub(crate) const NEW_TOPIC_MESSAGE_BYTES_MAX: usize = 6 << 20;

// Replies.
/// The size up to which a reply is sent to every gateway that may have its requester. A larger one goes only to those
/// that confirm it.
pub(crate) const SMALL_REPLY_BYTES_MAX: usize = 4 << 10;
/// How long a reply waits for a requester that is behind with reading.
pub(crate) const REPLY_OUTPUT_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a reply waits for a gateway.
pub(crate) const REPLY_CALL_TIMEOUT: Duration = Duration::from_secs(2);

// Pulls.

/// The maximum number of messages in one pull.
pub(crate) const PULL_MESSAGES_MAX: i64 = 1_024;
/// The maximum size of one pull, unless its only message is larger. The last message's properties may exceed it.
pub(crate) const PULL_BYTES_MAX: usize = 256 << 10;
/// The record size by which a pull estimates its first read from the log.
pub(crate) const TYPICAL_RECORD_BYTES: usize = 2 << 10;
/// The maximum number of reads from the log for one pull.
pub(crate) const PULL_READS_MAX: usize = 4;
/// A pull starts no further batch once it has examined this many uncompressed bytes.
pub(crate) const PULL_SCAN_BYTES_MAX: usize = 1 << 20;
/// The longest that a pull waits for a message, and the lifetime of a leader's watch.
pub(crate) const PULL_WAIT_MAX: Duration = Duration::from_secs(30);
/// How often a waiting pull reads again without a wake.
pub(crate) const PULL_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The delay between attempts while a queue has no leader or its tiered records are downloaded.
pub(crate) const PULL_RETRY_BACKOFF: Duration = Duration::from_millis(100);
/// The memory of a leader's watch for one queue and gateway.
pub(crate) const WATCH_BYTES: usize = 768;
/// How long the unread part of a batch is kept at least.
pub(crate) const REMAINDER_SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// How long a progress request scans one queue for its next visible record.
pub(crate) const VISIBLE_SCAN_TIMEOUT: Duration = Duration::from_millis(100);

// POP.

/// The maximum number of messages in one pop, as in RocketMQ.
pub(crate) const POP_MESSAGES_MAX: i64 = 32;
/// The longest invisible time, which is 7 days. Apache's proxy allows 12 hours by default.
pub(crate) const INVISIBLE_MS_MAX: i64 = 7 * 24 * 3_600_000;
/// The number of queues that a pop calls at once. It reserves [`PULL_BYTES_MAX`] for each.
pub(crate) const POP_CALLS_MAX: usize = 4;
/// How long a pop repeats a call, which delays the messages of its other queues. It outlasts a move between shards.
pub(crate) const POP_RETRY_TIMEOUT: Duration = Duration::from_millis(250);
/// The number of calls that a batch acknowledgement makes at once.
pub(crate) const POP_ACK_CALLS_MAX: usize = 32;
/// The number of unacknowledged orderly attempts that a gateway remembers for one group and topic.
pub(crate) const POP_ATTEMPTS_MAX: usize = 64;
/// The memory of a gateway's state for one POP group and topic, apart from its queues.
pub(crate) const POP_SCHEDULE_BYTES: usize = 8 << 10;
/// How long that state is kept after the start of the last pop. It outlasts a client's timeout of that pop.
pub(crate) const POP_SCHEDULE_LIFETIME: Duration = Duration::from_secs(45);

// Groups.

/// How often a group flushes the commits of pulls and checks its timeouts.
pub(crate) const GROUP_TICK: Duration = Duration::from_secs(1);
/// How often a gateway reports unchanged members to their coordinator.
pub(crate) const MEMBER_REPORT_INTERVAL: Duration = Duration::from_secs(3);
/// How long a new coordinator waits for the gateways' reports before it lists the members of a group.
pub(crate) const MEMBER_RECOVERY_TIME: Duration = Duration::from_secs(3);
/// How long a coordinator keeps the members of a gateway that has stopped reporting.
pub(crate) const GATEWAY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection stays a member without a heartbeat, as in RocketMQ.
pub(crate) const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a queue stays locked after a renewal, as in RocketMQ. Clients rely on a lock for 30 seconds.
pub(crate) const LOCK_LEASE: Duration = Duration::from_secs(60);
/// How long a new coordinator keeps a lock that is not renewed: the client's 30 seconds, which start when the previous
/// coordinator's response arrives, and twice the timeout of that response.
pub(crate) const INHERITED_LOCK_LEASE: Duration = Duration::from_secs(32);
/// How long a lock request may take. After a second, the Java client closes its connection, which rebalances all of
/// its groups. After an error, it keeps its locks.
pub(crate) const LOCK_TIMEOUT: Duration = Duration::from_millis(850);
/// How long commits, unlocks and transaction decisions are retried. They are one-way, so this must outlast a failover.
pub(crate) const COMMIT_RETRY_TIMEOUT: Duration = Duration::from_secs(15);
/// A new group reads a smaller queue from offset 0. RocketMQ does so while the first message is in memory.
pub(crate) const YOUNG_QUEUE_BYTES_MAX: u64 = 1 << 30;
/// The length of a client ID.
pub(crate) const CLIENT_ID_BYTES_MAX: usize = 1 << 10;
/// The number of producer and consumer groups in one heartbeat.
pub(crate) const HEARTBEAT_GROUPS_MAX: usize = 1_024;
/// The number of queues in one lock request.
pub(crate) const LOCK_QUEUES_MAX: usize = 10_000;
/// The memory of a group's state and task, on a gateway or on its coordinator.
pub(crate) const GROUP_BYTES: usize = 4 << 10;
/// The memory of a subscription, a lease or a buffered commit, apart from its strings.
pub(crate) const GROUP_ENTRY_BYTES: usize = 128;

// Transactions, queries and administration.

/// The number of check-backs in one call to a gateway.
pub(crate) const CHECKS_PER_CALL: usize = 128;
/// How long the reader of check-backs waits for a gateway.
pub(crate) const CHECK_CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The age of the oldest check-back that a new leader passes on. It equals the default `half.check.interval.ms`.
pub(crate) const CHECK_REPLAY_MS: i64 = 30_000;
/// The pause after a failure to read check-backs.
pub(crate) const CHECK_RETRY_DELAY: Duration = Duration::from_millis(200);
/// The number of check-backs that may wait for one connection. Further ones are left to their next repetition.
pub(crate) const CONNECTION_CHECKS_MAX: usize = 32 << 10;
/// Like [`CONNECTION_CHECKS_MAX`], for all connections of a gateway. Each takes about 64 bytes.
pub(crate) const SHARD_CHECKS_MAX: usize = 128 << 10;
/// How long a one-way commit is repeated in the background. By default, its half message is kept about as long.
pub(crate) const BACKGROUND_COMMIT_TIMEOUT: Duration = Duration::from_secs(480);
/// The decoded size from which a batch is kept for further lookups.
pub(crate) const KEPT_BATCH_BYTES_MIN: usize = 16 << 10;
/// The batches that are kept for lookups take at most this fraction of `messaging_read_cache`, unless there is only one.
pub(crate) const KEPT_BATCHES_DIVISOR: usize = 2;
/// The number of offsets of one queue, 2^29 apart, among which a locator is resolved.
pub(crate) const LOCATOR_CANDIDATES_MAX: i64 = 8;
/// The output memory that a lookup reserves before it knows the size of its result.
pub(crate) const LOOKUP_OUTPUT_BYTES: usize = 256 << 10;
/// The number of messages that a query returns, as in RocketMQ.
pub(crate) const QUERY_MESSAGES_MAX: u32 = 64;
/// How long a query may search.
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of queues that an administrative request calls at once.
pub(crate) const ADMIN_CALLS_MAX: usize = 8;
/// The size of the body of an administrative request.
pub(crate) const ADMIN_BODY_BYTES_MAX: usize = 128 << 10;

// Authentication.
