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
use reactor::Knob;

/// The bytes that one step of a query reads and decompresses in a partition.
pub const QUERY_WORK_BYTES_MAX: usize = 4 << 20;
/// The size of a read for a query.
pub const QUERY_READ_BYTES: usize = 256 << 10;
/// The size of the records after which one step of a query ends in a partition.
pub const QUERY_RESULT_BYTES_MAX: usize = 64 << 10;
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
pub(crate) const FETCH_POSITION_BYTES: usize = 104;
/// The interval at which a connection also records the offsets of fetches that return nothing.
pub(crate) const FETCH_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// A consumer that sends no fetch for this long has stopped fetching.
pub(crate) const FETCH_PAUSE_MAX: Duration = Duration::from_secs(3);
/// The number of characters of a client ID that are kept for the connection listing.
pub(crate) const LISTED_CLIENT_ID_CHARS_MAX: usize = 64;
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
/// The minimum interval at which a shard asks other shards to evict connections, when it has none to evict
/// itself.
pub const REMOTE_EVICTION_INTERVAL: Duration = Duration::from_millis(100);
/// Shutdown stops waiting for a client that has read nothing for this long. A lost packet would have been
/// retransmitted by then.
pub const SHUTDOWN_UNREAD_TIMEOUT: Duration = Duration::from_secs(1);
/// How long shutdown waits for authentications in progress. TLS and SCRAM take six round trips.
pub const SHUTDOWN_AUTH_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of entries in a fetch's per-partition lists that are created or dropped between yields.
pub const FETCH_ENTRIES_PER_YIELD: usize = 512;
/// The maximum number of partitions in a share session.
pub const SHARE_SESSION_PARTITIONS_MAX: usize = 10_000;
/// The bytes that a share session retains, excluding its names and partitions.
pub const SHARE_SESSION_BYTES: usize = 512;
/// The bytes that a share session retains per partition.
pub const SHARE_SESSION_PARTITION_BYTES: usize = 48;
/// The maximum size of the records in one fetch from queues, unless a single batch is larger.
pub const QUEUE_DELIVERY_BYTES_MAX: usize = 4 << 20;
/// How long a fetch from queues is delayed if it has errors and no records.
pub const QUEUE_ERROR_DELAY: Duration = Duration::from_millis(100);
/// How long a planned leader change waits for share consumers to acknowledge the records that they hold.
pub const QUEUE_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a partition that leaves a shard waits for the commit of its queues' last acknowledgements.
pub const QUEUE_RELEASE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a fetch asks about a queue that its owner does not have, before it turns to other partitions.
pub const QUEUE_LOOKUP_TIMEOUT: Duration = Duration::from_millis(100);
/// The size of the updates to a partition's queues since their last snapshot below which no snapshot is taken.
/// The share coordinator keeps these updates in memory.
pub const QUEUE_SNAPSHOT_AFTER_BYTES_MIN: Knob = Knob::new("QUEUE_SNAPSHOT_AFTER_BYTES_MIN", 4 << 10, 1..512);
/// The maximum number of records in one transfer to a dead-letter topic.
pub const TRANSFER_RECORDS_MAX: Knob = Knob::new("TRANSFER_RECORDS_MAX", 2_000, 1..5);
/// The maximum number of due timers that a replica has taken from its index. It also bounds the copies that a leader
/// has appended but not committed.
pub const DUE_TIMERS_MAX: Knob = Knob::new("DUE_TIMERS_MAX", 16_384, 1..8);
/// The number of replicas on a shard that replay their log at the same time, that deliver or relocate records, and
/// that park them.
pub const TIMER_READS_PER_SHARD_MAX: u64 = 8;
/// Pending delayed records are relocated only if that frees more than this many times as many offsets.
pub const RELOCATION_SPARSE_DIVISOR: Knob = Knob::new("RELOCATION_SPARSE_DIVISOR", 4, 1..4);
/// If the oldest pending record is due within this time, relocation waits for deliveries, but at most as long.
pub const RELOCATION_DELAY_MS_MIN: Knob = Knob::new("RELOCATION_DELAY_MS_MIN", 60_000, 0..500);
/// The maximum number of check-backs, or of parked half messages, in one batch.
pub const CHECKS_PER_BATCH_MAX: Knob = Knob::new("CHECKS_PER_BATCH_MAX", 1_024, 1..5);
/// The maximum number of batches of check-backs that a shard builds or writes at a time.
pub const CHECK_BATCHES_PER_SHARD_MAX: u64 = 8;
/// The number of timers that a replica buffers in memory, at 16 bytes each, before it writes them to a file.
pub const TIMERS_PER_RUN: Knob = Knob::new("TIMERS_PER_RUN", 65_536, 1..16);
/// The memory that a buffered timer takes.
pub const BUFFERED_TIMER_BYTES: usize = 16;
/// The size of the log that a replica replays between two snapshots of its timers.
pub const TIMER_SNAPSHOT_AFTER_BYTES: Knob = Knob::new("TIMER_SNAPSHOT_AFTER_BYTES", 64 << 20, 1..4_096);
/// The number of words of a record's `x-keys` header that count as keys.
pub const HEADER_KEYS_PER_RECORD_MAX: usize = 256;
/// The number of entries that a key index buffers in memory, at 8 bytes each, before it writes them to a file.
pub const KEYS_PER_RUN: Knob = Knob::new("KEYS_PER_RUN", 32_768, 1..16);
/// The most memory that a buffered entry of a key index takes, with the spare capacity of its buffer.
pub const BUFFERED_KEY_BYTES: usize = 16;
/// The maximum number of entries in a file of a key index. It bounds the time and the disk space for one merge.
pub const KEYS_PER_MERGED_RUN_MAX: u64 = 32 << 20;
/// The size of the log that a replica indexes between two snapshots of its key index, if it writes no other file.
pub const KEY_INDEX_SNAPSHOT_AFTER_BYTES: Knob =
    Knob::new("KEY_INDEX_SNAPSHOT_AFTER_BYTES", 64 << 20, 1..4_096);
/// The number of replicas on a shard that read their logs for the key index at the same time.
pub const KEY_INDEX_READS_MAX: u64 = 4;
/// The number of key indexes on a shard that merge files or write a snapshot at the same time.
pub const KEY_INDEX_MERGES_MAX: u64 = 3;
/// The most memory that a message ID takes.
pub const MESSAGE_ID_BYTES: usize = 57;
/// About how much of its log a new leader reads at most to load a deduplication window.
pub const DEDUP_LOAD_BYTES_MAX: u64 = 1 << 30;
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

/// The number of requests for moves between shards that the driver's queue holds. Further callers wait.
pub(crate) const MOVE_REQUESTS_MAX: usize = 16;
/// The number of moves between shards that a node remembers for `corelane topic moves`.
pub(crate) const RECENT_MOVES_MAX: usize = 64;

/// The size of one read of a log that is being uploaded.
pub const TIERING_READ_BYTES: usize = 512 << 10;
/// The maximum number of partitions or objects on which one task of tiered storage works at a time.
pub const TIERING_STEPS_MAX: usize = 8;
/// The pause before a claim or a reconciliation with the bucket is tried again.
pub const TIERING_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The number of claims that stay in the bucket, so that a node with slightly old metadata finds its latest one.
pub const CLAIMS_KEPT: usize = 8;
/// How often `corelane remote adopt` tries to make the next claim.
pub const ADOPTION_ATTEMPTS_MAX: usize = 5;
/// The maximum number of partitions in one response to `corelane remote status`.
pub const REMOTE_STATUS_ROWS_MAX: usize = 1_000;
/// The time after which one request of `corelane remote check` starts on no further object.
pub const REMOTE_CHECK_DURATION: Duration = Duration::from_secs(2);
/// How long a check waits for the kernel to report that a client has closed its connection.
pub const HANGUP_PROBE_TIME: Duration = Duration::from_millis(10);
