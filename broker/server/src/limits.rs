//! Named bounds on the queues, buffers, loops and timeouts of this crate.

use std::time::Duration;

pub(crate) use broker_controller::limits::LISTEN_BACKLOG;
pub use broker_replication::limits::SHUTDOWN_POLL_INTERVAL;
pub(crate) use broker_security::limits::SEND_CHUNK_BYTES;
pub(crate) use broker_shard::limits::{
    BULK_BYTES, BULK_RECEIVES_IN_FLIGHT_MAX, BULK_STARTS_PER_ITERATION, FETCH_PARTS_UNCHARGED,
    FRAME_BUFFER_BYTES, FRAME_LARGE_BYTES, FRAME_RECEIVE_BYTES, FRAME_SMALL_BYTES, PARKED_UNCHARGED_BYTES,
    PARTITIONS_PER_YIELD, RECORD_PIN_TIMEOUT, SEND_CHUNK_BYTES_UNCONTENDED, SEND_PART_BYTES,
};

/// The size at which the queued remote batches of a produce request are sent to their owners without waiting
/// for the rest of the request, whose local batches may block.
pub const PRODUCE_CALL_BYTES: usize = 256 << 10;
/// The maximum number of batches in a cross-shard produce call that is staged inline, because it does not
/// delay later calls noticeably.
pub const INLINE_APPENDS_MAX: usize = 4;
/// How long a fetch keeps reading after its client has closed its sending side.
pub const HALF_CLOSED_READ_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a connection is muted after a request failed to park, so that the client does not retry
/// immediately.
pub const PARK_FAILED_THROTTLE: Duration = Duration::from_millis(100);
/// How long a request that failed to park may spend on cold reads or on starting deletions, while it holds
/// contended memory. Work that it completes need not be repeated by the retry.
pub const PARK_FAILED_READ_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a response that failed to park keeps its request's permit while it is sent. After that it counts
/// as unread.
pub const PARK_FAILED_SEND_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a connection reuses its fetch subscriptions. This frees those of a client that has stopped fetching,
/// and bounds the delay of changes that mark no watch, such as a new preferred replica.
pub const SUBSCRIPTION_TTL: Duration = Duration::from_secs(2);
/// The maximum number of partitions in a fetch that uses subscriptions. Their state is copied without yielding.
pub const SUBSCRIPTION_PARTITIONS_MAX: usize = 512;
/// The bytes that a subscription retains for its task and channels.
pub const SUBSCRIPTION_BYTES: usize = 4 << 10;
/// Fetches use subscriptions only while less than 1/N of the `parked` pool is in use.
pub const SUBSCRIPTION_MEMORY_DIVISOR: usize = 8;
/// How long a response may wait after its socket first fills up before its records are released. They are
/// then read again chunk by chunk.
pub const SLOW_READER_TIMEOUT: Duration = Duration::from_millis(200);
/// A response counts toward the `pinned_records` budget only if it pins at least 1/N of that limit. Smaller
/// ones are sent immediately.
pub const PINNED_RECORDS_MIN_DIVISOR: u64 = 256;
/// An eviction of unread responses frees an extra 1/N of their pool, so that not every new response
/// triggers a full scan.
pub const UNREAD_EVICTION_SLACK_DIVISOR: u64 = 16;
/// How often the requests queued behind an unread response are checked for memory to release.
pub const UNREAD_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time in seconds within which a partial frame must deliver at least [`FRAME_RECEIVE_BYTES`] more, even
/// without memory pressure.
pub const FRAME_PROGRESS_SECONDS: u64 = 60;
/// How long startup waits for an address that is in use before it probes whether a live process owns it.
pub const PORT_PROBE_DELAY: Duration = Duration::from_secs(1);
/// The delay between attempts to bind an address that is in use.
pub const BIND_RETRY_INTERVAL: Duration = Duration::from_millis(5);
/// How long such a restart waits for an address that is not assigned to the machine yet, as happens during
/// boot.
pub const ADDRESS_ASSIGNMENT_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of error messages, and separately of invalid records, in one produce response.
pub const PRODUCE_ERROR_DETAILS_MAX: usize = 100;
/// How often a node assesses the health of the cluster.
pub const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a health check waits for the local shards, and for the reports of the other nodes.
pub const NODE_REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// A node that is not fenced counts as unresponsive once its last report is this old.
pub const NODE_REPORT_AGE_MAX: Duration = Duration::from_secs(5);
/// How long a node's backlogs stay in the cluster's totals while it does not respond.
pub const BACKLOG_REPORT_AGE_MAX: Duration = Duration::from_secs(15);
/// The shortest interval over which rates, latencies and core loads are measured.
pub const ACTIVITY_INTERVAL: Duration = Duration::from_secs(5);
/// The number of activity samples that a node keeps, which covers an hour.
pub const HISTORY_SAMPLES_MAX: usize = 720;
/// The minimum pause between two counts of the cluster's unhealthy partitions, per partition.
pub const PARTITION_TALLY_PAUSE: Duration = Duration::from_micros(30);
/// The additional pause between two scans of a shard's partitions, per partition. It bounds the share of the
/// CPU time that the scans take.
pub const PARTITION_SCAN_PAUSE: Duration = Duration::from_micros(100);
/// The maximum interval between sweeps for idle connections.
pub const IDLE_SWEEP_MAX: Duration = Duration::from_secs(5);
/// The minimum interval between sweeps for idle connections, which applies with a short idle timeout.
pub const IDLE_SWEEP_MIN: Duration = Duration::from_millis(100);
/// The drop in a shard's connection count that triggers returning free memory to the kernel.
pub const MEMORY_TRIM_DISCONNECTS: usize = 1000;
/// The delay before a memory trim is first repeated. It triples with each repetition.
pub const MEMORY_TRIM_RETRY_DELAY: Duration = Duration::from_secs(60);
/// The maximum delay between repeated memory trims, which equals the longest session timeout of a group
/// member.
pub const MEMORY_TRIM_RETRY_DELAY_MAX: Duration = Duration::from_secs(1800);
/// The shortest pause between two passes over a shard's consumer groups.
pub(crate) const LAG_INTERVAL: Duration = Duration::from_secs(2);
/// The additional pause, as a multiple of the time that the pass took. It bounds the share of the CPU time.
pub(crate) const LAG_PAUSE_FACTOR: u32 = 20;
/// The longest additional pause.
pub(crate) const LAG_PAUSE_MAX: Duration = Duration::from_secs(20);
/// The number of partitions whose lag is requested in one call.
pub(crate) const LAG_BATCH_PARTITIONS: usize = 256;
/// A shard that takes longer than this for such a call is not asked again.
pub(crate) const LAG_CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a leader reads records for one such call.
pub(crate) const LAG_SCAN_TIME: Duration = Duration::from_millis(500);
/// The number of partitions of groups whose progress a shard remembers, at about 150 bytes each. The lag of further
/// groups is measured, but they are never reported as stuck.
pub(crate) const WATCHED_PARTITIONS_MAX: usize = 200_000;
/// The number of partitions whose fetch offsets a connection remembers.
pub(crate) const FETCH_POSITIONS_MAX: usize = 1_024;
/// How many of them fit in the per-connection allowance.
pub(crate) const FETCH_POSITIONS_UNCHARGED: usize = 10;
/// The memory for each of them.
pub(crate) const FETCH_POSITION_BYTES: usize = 136;
/// The interval at which a connection also records the offsets of fetches that return nothing.
pub(crate) const FETCH_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// A consumer that sends no fetch for this long has stopped fetching.
pub(crate) const FETCH_PAUSE_MAX: Duration = Duration::from_secs(3);
/// The number of characters of a client ID that are kept for the connection listing.
pub(crate) const LISTED_CLIENT_ID_CHARS_MAX: usize = 64;
/// The number of clients in a table of their load, at about 250 bytes each.
pub(crate) const LOAD_CLIENTS_MAX: usize = 1_024;
/// The number of [`ACTIVITY_INTERVAL`]s for which an idle client keeps its metrics.
pub(crate) const LOAD_IDLE_SAMPLES_MAX: u32 = 120;
/// The number of topics that a connection remembers having read, and also having written, at 8 bytes each.
pub(crate) const USED_TOPICS_MAX: usize = 128;
/// The per-connection allowance: the most memory that a long-polling connection uses, excluding its requests
/// and responses.
pub const CONNECTION_BYTES: usize = 20_000;
/// The additional memory that a long-polling connection uses for each shard on which it waits.
pub const CONNECTION_SHARD_BYTES: usize = 5_000;
/// The number of connections that are scanned or closed between yield checks.
pub const CONNECTIONS_PER_YIELD: u32 = 16;
/// When file descriptors are scarce, an address is subject to eviction if it holds 1/N of a shard's part of
/// them.
pub const EVICTION_THRESHOLD_DIVISOR: u64 = 8;
/// If a shard's total connections reach this multiple of the eviction threshold, its largest address is
/// subject to eviction even below the threshold.
pub const EVICTION_SHARD_FACTOR: usize = 4;
/// The maximum number of connections that one eviction closes. Each eviction scans all connections.
pub const EVICTION_BATCH_MAX: usize = 128;
/// The minimum interval at which a node asks all shards to evict connections, for a shard that has none to evict
/// itself.
pub const REMOTE_EVICTION_INTERVAL: Duration = Duration::from_millis(100);
/// Shutdown stops waiting for a client that has read nothing for this long. A lost packet would have been
/// retransmitted by then.
pub const SHUTDOWN_UNREAD_TIMEOUT: Duration = Duration::from_secs(1);
/// How long shutdown waits for authentications in progress. TLS and SCRAM take six round trips.
pub const SHUTDOWN_AUTH_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a shutdown waits for the producers whose batches are forwarded to close their connections.
pub const SHUTDOWN_DISMISSAL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a shard holds its responses to those producers while another node closes their connections.
pub const RESPONSE_HOLD_TIME: Duration = Duration::from_millis(500);
/// How long a shutdown waits for those producers to finish their transactional calls.
pub const SHUTDOWN_CALLS_TIMEOUT: Duration = Duration::from_secs(6);
/// How long such a call is taken to continue after a response. It exceeds the first backoff of KafkaJS, and the time for
/// which a hold can hide the call's next request.
pub const CALL_PAUSE_MAX: Duration = Duration::from_millis(750);
/// How many batches of one Produce request are forwarded at a time.
pub const FORWARDS_IN_FLIGHT_MAX: usize = 64;
/// The longest client timeout for which a request is forwarded.
pub const FORWARD_TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// How much longer than its client's timeout a request is forwarded. KafkaJS checks its timeouts every 100 ms.
pub const FORWARD_TIMEOUT_MARGIN: Duration = Duration::from_secs(1);
/// The default request timeout of KafkaJS, which its requests to a transaction coordinator do not state.
pub const KAFKAJS_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval at which a forwarded batch looks for its partition's leader.
pub const FORWARD_RETRY_DELAY: Duration = Duration::from_millis(10);
/// The number of entries in a fetch's per-partition lists that are created or dropped between yields.
pub const FETCH_ENTRIES_PER_YIELD: usize = 512;
/// The longest that a connection to the inter-node listener waits because of `max.connection.creation.rate`.
pub const INTER_NODE_ACCEPT_DELAY_MAX: Duration = Duration::from_millis(500);
/// The maximum number of leadership checks that one request may trigger for sequence gaps or unknown epochs.
/// Further ones get a retriable error.
pub const LEADERSHIP_CHECKS_PER_REQUEST: usize = 4;
/// The maximum number of rejected batches in one request that may each trigger a sequential call to the
/// owning shard.
pub const REJECTION_LOOKUPS_MAX: usize = 16;
/// How long a produce request that failed to park may hold contended memory before its connection is closed.
pub const PARK_FAILED_PRODUCE_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for the TLS handshake and authentication together, and for a re-authentication.
pub const AUTH_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection that has not authenticated after this long can be evicted when `max.connections` is reached.
pub const UNAUTHENTICATED_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// The maximum number of addresses for which a shard tracks recent authentication failures.
pub const FAILED_ADDRESSES_MAX: usize = 4096;
/// An address with more unauthenticated connections than this on one shard is evicted before others.
pub const UNAUTHENTICATED_PER_ADDRESS_MAX: usize = 16;
/// The maximum size of an authentication frame, unless it carries an OAuth token.
pub const AUTH_FRAME_BYTES_MAX: usize = 4 << 10;
/// How long after its SASL session expires a request may still be arriving or long-polling.
pub const SESSION_EXPIRY_GRACE_PERIOD: Duration = Duration::from_secs(10);
const _: () = assert!(IDLE_SWEEP_MIN.as_nanos() <= IDLE_SWEEP_MAX.as_nanos());

/// How long a shard waits for the metadata of a caller before it lets the call fail.
pub(crate) const RPC_METADATA_TIMEOUT: Duration = Duration::from_secs(1);
/// The largest request for an administrative operation that requires the permission to alter the cluster.
pub(crate) const OPERATION_BYTES_MAX: usize = 4 << 20;
/// The largest request for any other administrative operation.
pub(crate) const UNPRIVILEGED_OPERATION_BYTES_MAX: usize = 64 << 10;
/// How long an administrative operation waits for the replies of all shards.
pub(crate) const GATHER_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before a cluster-wide question is repeated to the shards that did not respond.
pub(crate) const GATHER_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long an operator's request waits for a node to move replicas. It is below the request timeout of the CLI.
pub(crate) const ORDERED_MOVE_TIMEOUT: Duration = Duration::from_secs(25);
/// The number of replicas that one request to pack or spread a topic moves on each node.
pub(crate) const ARRANGE_MOVES_MAX: usize = 128;
/// The largest request or reply that the shards exchange for an administrative operation.
pub(crate) const OPERATION_CALL_BYTES_MAX: usize = 60 << 20;

/// The usual pause between two measurements of the storage of namespaces.
pub(crate) const NAMESPACE_USAGE_INTERVAL: Duration = Duration::from_secs(1);
/// The pause is at least this many times as long as the scan of the node's partitions took.
pub(crate) const NAMESPACE_SCAN_IDLE_FACTOR: u32 = 200;
/// The longest pause between two measurements.
pub(crate) const NAMESPACE_USAGE_INTERVAL_MAX: Duration = Duration::from_secs(10);
/// The number of turns into which one second of a namespace's rate is divided.
pub(crate) const NAMESPACE_TURNS_PER_SECOND: u64 = 4;
/// The largest batch with a commit, rollback or cancel command that a full namespace accepts.
pub(crate) const NAMESPACE_COMMAND_BYTES_MAX: usize = 1 << 10;
/// The least space beyond its storage quota that a namespace has for the failed messages of its consumers.
pub(crate) const NAMESPACE_RESERVE_BYTES_MIN: u64 = 16 << 20;

/// The number of requests for moves between shards that the driver's queue holds. Further callers wait.
pub(crate) const MOVE_REQUESTS_MAX: usize = 16;
/// The number of moves between shards that a node remembers for `corelane topic moves`.
pub(crate) const RECENT_MOVES_MAX: usize = 64;

/// How long a check waits for the kernel to report that a client has closed its connection.
pub const HANGUP_PROBE_TIME: Duration = Duration::from_millis(10);
/// The most that the shards of a node may respond to one call from another node, which is half of the largest frame.
/// Further shards count as not responding.
pub const FAN_OUT_BYTES_MAX: usize = 512 << 20;

/// The number of hashes in a node's directory of clients. With as many names, a lookup finds one needless shard.
pub(crate) const DIRECTORY_ROWS: usize = 16 << 10;
