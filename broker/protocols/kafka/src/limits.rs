//! Named bounds on the queues, buffers, loops and timeouts of this crate.

use std::time::Duration;

pub(crate) use broker_consensus::limits::QUORUM_HEARTBEAT_INTERVAL;
pub(crate) use broker_controller::limits::{METADATA_CHANGE_TIMEOUT, PARTITIONS_PER_CHANGE};
pub(crate) use broker_coordinator::limits::OFFSETS_PER_YIELD;
pub(crate) use broker_features::limits::{
    QUERY_READ_BYTES, QUERY_RESULT_BYTES_MAX, QUEUE_ERROR_DELAY, SHARE_SESSION_PARTITIONS_MAX,
};
pub(crate) use broker_metadata::limits::THROTTLE_MAX;
pub(crate) use broker_server::limits::{
    FETCH_ENTRIES_PER_YIELD, LEADERSHIP_CHECKS_PER_REQUEST, PARK_FAILED_PRODUCE_TIMEOUT,
    PARK_FAILED_READ_TIMEOUT, PARK_FAILED_THROTTLE, PRODUCE_ERROR_DETAILS_MAX,
};
pub use broker_shard::limits::FRAME_WITHOUT_RECORDS_BYTES_MAX;
pub(crate) use broker_shard::limits::{
    ENCODE_STEP_BYTES, FRAME_LARGE_BYTES, FRAME_SMALL_BYTES, OFFSET_COMMIT_TIMEOUT, PARKED_UNCHARGED_BYTES,
    PARTITIONS_PER_YIELD,
};
use wire::kafka::fetch::FetchPartition;

/// The maximum number of pipelined requests per connection.
pub const CONNECTION_REQUESTS_MAX: usize = 64;
/// How long a connection is blocked by its earlier requests before its socket is polled for a hangup.
pub const HANGUP_CHECK_DELAY: Duration = Duration::from_millis(50);
/// How long a long poll continues while its client has pipelined other requests behind it.
pub const PIPELINED_WAIT_MAX: Duration = Duration::from_secs(1);
/// How long a request keeps waiting for a permit or working memory after its client has closed its sending
/// side. The client may still read the response.
pub const HALF_CLOSED_WAIT_TIMEOUT: Duration = Duration::from_secs(1);
/// The bytes that a parked fetch retains per partition.
pub const PARKED_PARTITION_BYTES: usize = 384;
/// The bytes that a request parked for the disk retains per topic, partition or group, including its part of
/// the response.
pub const PARKED_ITEM_BYTES: usize = 192;
/// The bytes that a request parked for topic creation retains per requested topic or group, and again per
/// missing one, excluding the names.
pub const PARKED_TOPIC_BYTES: usize = 128;
/// The bytes that a fetch session retains per partition, excluding the topic name.
pub const SESSION_PARTITION_BYTES: usize = 256;
/// The maximum heap size of a decoded request's arrays, in bytes.
pub const REQUEST_HEAP_BYTES_MAX: usize = 4 << 20;
/// Most requests reserve working memory only from this frame size on. See
/// [`MemoryEstimate`](crate::handlers::table::MemoryEstimate).
pub const WORK_THRESHOLD_BYTES: usize = 4 << 10;
/// Produce requests reserve working memory if their decoded arrays reach this size.
pub const PRODUCE_WORK_THRESHOLD_BYTES: usize = 8 << 10;
/// The number of requests that a connection reads between yield checks.
pub const FRAMES_PER_YIELD: u32 = 8;
/// The request sizes after which a heavy producer's connection reads ahead. Smaller requests already share a
/// receive buffer, and larger ones are received together with the start of the next.
pub const READ_AHEAD_FRAME_BYTES: std::ops::Range<usize> = (4 << 10)..(112 << 10);
/// The maximum number of partitions in a fetch session (KIP-227). They must fit in one request, because a
/// client that loses its session lists all of them.
pub const FETCH_SESSION_PARTITIONS_MAX: usize = REQUEST_HEAP_BYTES_MAX / size_of::<FetchPartition>();
/// How long a share consumer waits for its acknowledgements to be committed, before it gets a retriable error.
pub const ACKNOWLEDGEMENT_TIMEOUT: Duration = Duration::from_secs(5);
/// The bytes of ready responses that are batched into one send.
pub const SEND_BATCH_BYTES: usize = 1 << 20;
/// How often a muted connection checks whether the broker is shutting down.
pub const THROTTLE_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The timeout for the timestamp searches of one request. This is shorter than client request timeouts.
pub const TIMESTAMP_SEARCH_TIMEOUT: Duration = Duration::from_secs(20);
/// The timeout for timestamp searches if the client has closed its side or the request failed to park.
pub const TIMESTAMP_SEARCH_TIMEOUT_SHORT: Duration = Duration::from_millis(100);
/// The number of partitions that one `QueryRecords` response covers. They are searched concurrently.
pub const QUERY_PARTITIONS_MAX: usize = 8;
/// The number of records per partition in a `QueryRecords` response.
pub const QUERY_RECORDS_MAX: usize = 500;
/// The memory for one partition of a query: a read, the stored records that were found, and their descriptions.
pub const QUERY_PARTITION_BYTES: usize = QUERY_READ_BYTES + 3 * QUERY_RESULT_BYTES_MAX;
/// The timeout for one step of a query. The command-line client waits for ten seconds.
pub const QUERY_TIMEOUT: Duration = Duration::from_secs(8);
/// Responses up to this size are not charged while they are sent.
pub const SMALL_RESPONSE_BYTES: usize = 64 << 10;
/// The total size of the per-partition error messages in one response.
pub const RESPONSE_ERROR_MESSAGES_BYTES: usize = 16 << 10;
/// The maximum size of one error message.
pub const ERROR_MESSAGE_BYTES_MAX: usize = 1 << 10;
/// The chunk size of a response that is generated while it is sent.
pub const STREAMED_RESPONSE_CHUNK_BYTES: usize = 64 << 10;
/// The maximum size of a `DescribeConfigs` response. Resources beyond it get an error, because a frame must
/// stay below 2 GiB.
pub const CONFIGS_RESPONSE_BYTES_MAX: usize = 1 << 30;
/// The maximum number of partitions that a `Metadata` response describes without waiting for its turn.
pub const SMALL_METADATA_PARTITIONS_MAX: usize = 256;
/// The number of distinct topic configurations that a `CreateTopics` request keeps in order to describe each once.
pub const DESCRIBED_CONFIGS_MAX: usize = 128;
/// The maximum number of topics that a `CreateTopics` response describes without waiting for its turn.
pub const SMALL_CREATE_TOPICS_MAX: usize = 8;
/// The maximum number of committed offsets that a request may fetch without waiting for its turn.
pub const SMALL_OFFSET_FETCH_MAX: usize = 64;
/// The maximum bytes of offset metadata that a response may contain without waiting for its turn.
pub const SMALL_OFFSET_METADATA_BYTES: usize = 8 << 10;
/// The maximum number of group types in a `ListGroups` filter. Kafka defines four.
pub const GROUP_TYPE_FILTERS_MAX: usize = 16;
/// The number of members that are removed from a group between yields.
pub const MEMBERS_PER_YIELD: usize = 1_000;
/// The bytes of offset metadata that count as one more offset toward [`OFFSETS_PER_YIELD`].
pub const OFFSET_METADATA_UNIT_BYTES: usize = 512;
/// The largest request that is decoded without yield checks, in bytes.
pub const DECODE_STEP_BYTES: usize = 16 << 10;
/// The number of concurrent calls for a request that makes one call per partition or group.
pub const FAN_OUT: usize = 64;
/// An isolated node reports leaders only on connections younger than this.
pub const ISOLATED_CONNECTION_AGE_MAX: Duration = Duration::from_millis(500);
/// The longest that an `ElectLeaders` request waits for its elections. A leader first prepares its handover.
pub const ELECT_LEADERS_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a request for unclean elections first waits for clean ones.
pub const CLEAN_ELECTIONS_TIMEOUT: Duration = Duration::from_secs(5);
/// A produce request that has not completed after this long is parked, which releases its frame and working
/// memory.
pub const PRODUCE_PARK_DELAY: Duration = Duration::from_millis(100);
/// The maximum number of frames in one authentication.
pub const AUTH_FRAMES_MAX: usize = 8;
/// The maximum number of entries in a configuration change that may include a keystore reload.
pub const RELOAD_ENTRIES_MAX: usize = 64;
const _: () = assert!(PARKED_UNCHARGED_BYTES <= FRAME_SMALL_BYTES);
const _: () =
    assert!(FRAME_SMALL_BYTES < FRAME_LARGE_BYTES && FRAME_LARGE_BYTES < FRAME_WITHOUT_RECORDS_BYTES_MAX);
const _: () = assert!(THROTTLE_CHECK_INTERVAL.as_nanos() <= THROTTLE_MAX.as_nanos());
