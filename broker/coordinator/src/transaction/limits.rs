//! Limits and timeouts of the transaction coordinator.

use std::time::Duration;

/// Maximum length of a transactional ID. Longer IDs get `INVALID_REQUEST`. Kafka's only limit is its string
/// length.
pub const ID_BYTES_MAX: usize = 4_096;
/// Estimated memory of a transactional ID's entry, excluding the ID itself.
pub const ID_BYTES: usize = 352;
/// Estimated memory of a topic in a transaction, excluding its name.
pub const TOPIC_BYTES: usize = 192;
/// Estimated memory of a partition in a transaction.
pub const PARTITION_BYTES: usize = 24;
/// Maximum memory of one transaction, which is rewritten in full on every change.
///
/// This allows about 20,000 partitions or 1,000 topics. More is rejected with `POLICY_VIOLATION`.
pub const TRANSACTION_BYTES_MAX: usize = 512 << 10;
/// Number of transactional IDs that one step of a scan visits.
pub const IDS_PER_STEP: usize = 200;
/// How long a request waits for the previous transaction's markers before it gets `CONCURRENT_TRANSACTIONS`.
pub const PARK_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum parked requests per shard. Further ones fail at once, because parked requests may occupy call
/// slots of other nodes.
pub const PARKED_REQUESTS_MAX: usize = 1_024;
/// Maximum concurrent verification calls from a shard to other nodes. Clients queue fairly here, because
/// calls do not.
pub const VERIFICATIONS_MAX: usize = 512;
/// How long a batch, and the requests behind it, wait for verification. After that the client must retry.
pub const VERIFICATION_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum transactions per shard with markers in flight. Those whose markers timed out have a separate limit
/// of half as many.
pub const COMPLETING_TRANSACTIONS_MAX: usize = 1_024;
/// Like [`COMPLETING_TRANSACTIONS_MAX`], for transactions with more than [`WIDE_TRANSACTION_PARTITIONS`]
/// partitions.
///
/// The limit is lower because each marker takes 2 KB of its leader's memory.
pub const COMPLETING_WIDE_TRANSACTIONS_MAX: usize = 64;
/// Number of partitions above which a transaction counts as wide.
pub const WIDE_TRANSACTION_PARTITIONS: usize = 16;
/// Size above which a transactional ID is throttled while snapshots are falling behind the log.
pub const LARGE_TRANSACTION_BYTES: usize = 2 << 10;
/// Maximum markers of one transaction that a leader writes concurrently.
pub const CONCURRENT_MARKERS_MAX: usize = 128;
/// How long a leader waits for a marker to commit. The coordinator retries none of that transaction's markers
/// meanwhile.
pub const MARKER_TIMEOUT: Duration = Duration::from_secs(5);
/// The shorter timeout for the remaining markers of a call after one has timed out.
pub const MARKER_FOLLOWUP_TIMEOUT: Duration = Duration::from_millis(100);
/// The initial and maximum backoff before markers are resent.
pub const MARKER_RETRY_BACKOFF: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(1));
/// How often a pending marker call checks whether the partition leader has changed.
pub const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How long markers may stay unwritten before a warning is logged.
pub const STUCK_MARKER_LOG_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum interval between sweeps for idle transactional IDs.
pub const SWEEP_INTERVAL_MS: i64 = 60_000;
/// Minimum idle time before a transactional ID can expire early under memory pressure.
pub const RETENTION_MS_MIN: i64 = 3_600_000;
/// Delay before retrying a timeout abort whose append failed.
pub const ABORT_RETRY_MS: i64 = 500;
/// Maximum state and producer ID filters in a `ListTransactions` request with a pattern, which holds them
/// while it waits.
pub const FILTERS_WITH_PATTERN_MAX: usize = 500;
