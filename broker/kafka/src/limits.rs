//! Named bounds on the queues, buffers, loops and timeouts of this crate.

use std::time::Duration;

pub(crate) use broker_controller::limits::{LISTEN_BACKLOG, METADATA_CHANGE_TIMEOUT, PARTITIONS_PER_CHANGE};
pub(crate) use broker_coordinator::limits::OFFSETS_PER_YIELD;
pub(crate) use broker_model::limits::QUORUM_HEARTBEAT_INTERVAL;
pub(crate) use broker_security::limits::SEND_CHUNK_BYTES;
pub(crate) use broker_server::limits::SHUTDOWN_POLL_INTERVAL;
pub(crate) use broker_shard::limits::{
    BULK_BYTES, ENCODE_STEP_BYTES, FETCH_PARTS_UNCHARGED, FRAME_BUFFER_BYTES, FRAME_LARGE_BYTES,
    FRAME_RECEIVE_BYTES, FRAME_SMALL_BYTES, FRAME_TINY_BYTES, MEDIUM_RESPONSE_ITEMS_MAX,
    OFFSET_COMMIT_TIMEOUT, PARTITIONS_PER_YIELD, PINNED_RECORDS_BYTES_MAX, RECORD_PIN_TIMEOUT,
    RESPONSE_BUDGET_BYTES, THROTTLE_MAX,
};
use wire::kafka::fetch::FetchPartition;

/// The maximum number of pipelined requests per connection.
pub const CONNECTION_REQUESTS_MAX: usize = 64;
/// The size at which the queued remote batches of a produce request are sent to their owners without waiting
/// for the rest of the request, whose local batches may block.
pub const PRODUCE_CALL_BYTES: usize = 256 << 10;
/// The maximum number of batches in a cross-shard produce call that is staged inline, because it does not
/// delay later calls noticeably.
pub const INLINE_APPENDS_MAX: usize = 4;
/// The maximum size of a non-produce frame, regardless of `socket.request.max.bytes`. The strings in such
/// requests are copied and echoed several times.
pub const FRAME_WITHOUT_RECORDS_BYTES_MAX: usize = 16 << 20;
/// How long a connection is blocked by its earlier requests before its socket is polled for a hangup.
pub const HANGUP_CHECK_DELAY: Duration = Duration::from_millis(50);
/// How long a long poll continues while its client has pipelined other requests behind it.
pub const PIPELINED_WAIT_MAX: Duration = Duration::from_secs(1);
/// How long a fetch keeps reading after its client has closed its sending side.
pub const HALF_CLOSED_READ_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a request keeps waiting for a permit or working memory after its client has closed its sending
/// side. The client may still read the response.
pub const HALF_CLOSED_WAIT_TIMEOUT: Duration = Duration::from_secs(1);
/// The bytes that a parked request may retain without a charge. A connection has at most one such request.
pub const PARKED_UNCHARGED_BYTES: usize = 2 << 10;
/// The bytes that a parked fetch retains per partition.
pub const PARKED_PARTITION_BYTES: usize = 384;
/// The bytes that a request parked for the disk retains per topic, partition or group, including its part of
/// the response.
pub const PARKED_ITEM_BYTES: usize = 192;
/// The bytes that a request parked for topic creation retains per requested topic or group, and again per
/// missing one, excluding the names.
pub const PARKED_TOPIC_BYTES: usize = 128;
/// How long a connection is muted after a request failed to park, so that the client does not retry
/// immediately.
pub const PARK_FAILED_THROTTLE: Duration = Duration::from_millis(100);
/// How long a request that failed to park may spend on cold reads or on starting deletions, while it holds
/// contended memory. Work that it completes need not be repeated by the retry.
pub const PARK_FAILED_READ_TIMEOUT: Duration = Duration::from_millis(100);
/// How long the response to a fetch that failed to park stays charged to working memory while it is sent.
/// After that it counts as unread.
pub const PARK_FAILED_SEND_TIMEOUT: Duration = Duration::from_millis(100);
/// The bytes that a fetch session retains per partition, excluding the topic name.
pub const SESSION_PARTITION_BYTES: usize = 256;
/// The maximum heap size of a decoded request's arrays, in bytes.
pub const REQUEST_HEAP_BYTES_MAX: usize = 4 << 20;
/// Non-produce requests of at least this size reserve working memory before they are decoded.
pub const WORK_THRESHOLD_BYTES: usize = 4 << 10;
/// The working memory to reserve per request byte. This is the worst case: a fetch, which lists a partition
/// in 16 bytes.
pub const WORK_PER_FRAME_BYTE: usize = 40;
/// Smaller metadata mutations also reserve working memory if their decoded arrays reach this size, because a
/// single byte can name a topic.
pub const MUTATION_WORK_THRESHOLD_BYTES: usize = 4 << 10;
/// Produce requests reserve working memory if their decoded arrays reach this size.
pub const PRODUCE_WORK_THRESHOLD_BYTES: usize = 8 << 10;
/// The working memory to reserve per byte of decoded arrays, for produce requests and small mutations.
pub const WORK_PER_HEAP_BYTE: usize = 8;
/// How long a response may wait after its socket first fills up before its records are released. They are
/// then read again chunk by chunk.
pub const SLOW_READER_TIMEOUT: Duration = Duration::from_millis(200);
/// A response counts toward [`PINNED_RECORDS_BYTES_MAX`] only if it pins at least 1/N of that limit. Smaller
/// ones are sent immediately.
pub const PINNED_RECORDS_MIN_DIVISOR: u64 = 256;
/// How often the requests queued behind an unread response are checked for memory to release.
pub const UNREAD_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The number of requests that a connection reads between yield checks.
pub const FRAMES_PER_YIELD: u32 = 8;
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
/// The maximum number of partitions in a fetch session (KIP-227). They must fit in one request, because a
/// client that loses its session lists all of them.
pub const FETCH_SESSION_PARTITIONS_MAX: usize = REQUEST_HEAP_BYTES_MAX / size_of::<FetchPartition>();
/// The maximum number of error messages, and separately of invalid records, in one produce response.
pub const PRODUCE_ERROR_DETAILS_MAX: usize = 100;
/// The bytes of ready responses that are batched into one send.
pub const SEND_BATCH_BYTES: usize = 1 << 20;
/// How often a muted connection checks whether the broker is shutting down.
pub const THROTTLE_CHECK_INTERVAL: Duration = Duration::from_millis(200);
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
/// The timeout for the timestamp searches of one request. This is shorter than client request timeouts.
pub const TIMESTAMP_SEARCH_TIMEOUT: Duration = Duration::from_secs(20);
/// The timeout for timestamp searches if the client has closed its side or the request failed to park.
pub const TIMESTAMP_SEARCH_TIMEOUT_SHORT: Duration = Duration::from_millis(100);
/// Responses up to this size do not count toward [`RESPONSE_BUDGET_BYTES`].
pub const SMALL_RESPONSE_BYTES: usize = 64 << 10;
/// The fewest bytes in which a request can name an item. Used to estimate the item count from the frame size.
pub const REQUEST_ITEM_BYTES_MIN: usize = 4;
/// The bytes of group member descriptions that count as one response item.
pub const RESPONSE_MEMBER_BYTES: usize = 1 << 10;
/// The bytes that one quota entity takes while a response is built, excluding its names. This size also
/// counts as one response item.
pub const RESPONSE_ENTITY_BYTES: usize = 256;
/// The total size of the per-partition error messages in one response.
pub const RESPONSE_ERROR_MESSAGES_BYTES: usize = 16 << 10;
/// The maximum size of one error message.
pub const ERROR_MESSAGE_BYTES_MAX: usize = 1 << 10;
/// The bytes of a shard's producer state that count as one response item.
pub const RESPONSE_PRODUCER_BYTES: usize = 128;
/// The chunk size of a response that is generated while it is sent.
pub const STREAMED_RESPONSE_CHUNK_BYTES: usize = 64 << 10;
/// The maximum size of a `DescribeConfigs` response. Resources beyond it get an error, because a frame must
/// stay below 2 GiB.
pub const CONFIGS_RESPONSE_BYTES_MAX: usize = 1 << 30;
/// The maximum number of partitions that a `Metadata` response describes without a large-response permit.
pub const SMALL_METADATA_PARTITIONS_MAX: usize = 256;
/// The maximum number of topics that a `CreateTopics` response describes without a large-response permit.
pub const SMALL_CREATE_TOPICS_MAX: usize = 8;
/// The maximum number of committed offsets that a request may fetch without a large-response permit.
pub const SMALL_OFFSET_FETCH_MAX: usize = 64;
/// The maximum bytes of offset metadata that a response may contain without a large-response permit.
pub const SMALL_OFFSET_METADATA_BYTES: usize = 8 << 10;
/// The maximum number of group types in a `ListGroups` filter. Kafka defines four.
pub const GROUP_TYPE_FILTERS_MAX: usize = 16;
/// The number of members that are removed from a group between yields.
pub const MEMBERS_PER_YIELD: usize = 1_000;
/// The bytes of offset metadata that count as one more offset toward [`OFFSETS_PER_YIELD`].
pub const OFFSET_METADATA_UNIT_BYTES: usize = 512;
/// The largest request that is decoded without yield checks, in bytes.
pub const DECODE_STEP_BYTES: usize = 16 << 10;
/// The maximum number of concurrent calls for a request that makes one call per partition or group.
pub const FAN_OUT_MAX: usize = 128;
/// The number of entries in a fetch's per-partition lists that are created or dropped between yields.
pub const FETCH_ENTRIES_PER_YIELD: usize = 512;
/// An isolated node reports leaders only on connections younger than this.
pub const ISOLATED_CONNECTION_AGE_MAX: Duration = Duration::from_millis(500);
/// The longest that a connection to the inter-node listener waits because of `max.connection.creation.rate`.
pub const INTER_NODE_ACCEPT_DELAY_MAX: Duration = Duration::from_millis(500);
/// The longest that an `ElectLeaders` request waits for its elections.
pub const ELECT_LEADERS_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of leadership checks that one request may trigger for sequence gaps or unknown epochs.
/// Further ones get a retriable error.
pub const LEADERSHIP_CHECKS_PER_REQUEST: usize = 4;
/// The maximum number of rejected batches in one request that may each trigger a sequential call to the
/// owning shard.
pub const REJECTION_LOOKUPS_MAX: usize = 16;
/// A produce request that has not completed after this long is parked, which releases its frame and working
/// memory.
pub const PRODUCE_PARK_DELAY: Duration = Duration::from_millis(100);
/// How long a produce request that failed to park may hold contended memory before its connection is closed.
pub const PARK_FAILED_PRODUCE_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for the TLS handshake and authentication together, and for a re-authentication.
pub const AUTH_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection that has not authenticated after this long can be evicted when `max.connections` is reached.
pub const UNAUTHENTICATED_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// The maximum number of addresses for which a shard tracks recent authentication failures.
pub const FAILED_ADDRESSES_MAX: usize = 4096;
/// The number of characters of a client ID that are kept for the connection listing.
pub const LISTED_CLIENT_ID_CHARS_MAX: usize = 64;
/// An address with more unauthenticated connections than this on one shard is evicted before others.
pub const UNAUTHENTICATED_PER_ADDRESS_MAX: usize = 16;
/// The maximum size of an authentication frame.
pub const AUTH_FRAME_BYTES_MAX: usize = 4 << 10;
/// The maximum size of an authentication frame that carries an OAuth token.
pub const TOKEN_FRAME_BYTES_MAX: usize = 16 << 10;
/// How long after its SASL session expires a request may still be arriving or long-polling.
pub const SESSION_EXPIRY_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// The maximum number of frames in one authentication.
pub const AUTH_FRAMES_MAX: usize = 8;
const _: () =
    assert!(FRAME_TINY_BYTES <= PARKED_UNCHARGED_BYTES && PARKED_UNCHARGED_BYTES <= FRAME_SMALL_BYTES);
const _: () =
    assert!(FRAME_SMALL_BYTES < FRAME_LARGE_BYTES && FRAME_LARGE_BYTES < FRAME_WITHOUT_RECORDS_BYTES_MAX);
const _: () = assert!(SMALL_RESPONSE_BYTES as u64 <= RESPONSE_BUDGET_BYTES);
const _: () = assert!(
    IDLE_SWEEP_MIN.as_nanos() <= IDLE_SWEEP_MAX.as_nanos()
        && THROTTLE_CHECK_INTERVAL.as_nanos() <= THROTTLE_MAX.as_nanos()
);
