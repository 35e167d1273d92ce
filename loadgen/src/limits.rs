//! Size limits, timeouts and polling intervals of the load generator.

use std::time::Duration;

/// Maximum size of a response frame. Larger frames are treated as a protocol error.
pub(crate) const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// Size of one socket read. The remainder of a larger frame is requested in a single read.
pub(crate) const RECV_BYTES: usize = 256 << 10;

/// Maximum requests queued on a connection but not yet written to its socket.
pub(crate) const OUTBOX_REQUESTS_MAX: usize = 64;

/// Maximum bytes of record batches per Produce request, like the Java client's `max.request.size`.
pub(crate) const PRODUCE_REQUEST_BYTES_MAX: usize = 1 << 20;

/// Maximum unacknowledged bytes per producer, like the Java client's `buffer.memory`.
pub(crate) const UNACKNOWLEDGED_BYTES_MAX: usize = 32 << 20;

/// Maximum unacknowledged bytes of all producers of a thread.
pub(crate) const THREAD_UNACKNOWLEDGED_BYTES_MAX: usize = 128 << 20;

/// Maximum producers or consumers of a part. Each has its own connections.
pub(crate) const CLIENTS_MAX: usize = 100_000;

/// Maximum buffers of acknowledged batches that a connection keeps for reuse.
pub(crate) const SPARE_BUFFERS_MAX: usize = 64;

/// Maximum size of a fetched batch after decompression.
pub(crate) const DECOMPRESSED_BATCH_BYTES_MAX: usize = 64 << 20;

/// Timeout for establishing a TCP connection, and for each handshake that follows.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for SASL re-authentication, which has to wait behind in-flight requests.
pub(crate) const REAUTH_TIMEOUT: Duration = Duration::from_secs(60);

/// Backoff after a `CONCURRENT_TRANSACTIONS` error, as in the Java client.
pub(crate) const CONCURRENT_TRANSACTIONS_BACKOFF: Duration = Duration::from_millis(20);

/// Maximum number of connections that wait for an OAuth token at once.
pub(crate) const TOKEN_WAITERS_MAX: usize = 1 << 16;

/// Backoff before a failed request is retried.
pub(crate) const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// Maximum number of worker threads.
pub(crate) const THREADS_MAX: usize = 256;

/// Maximum records per partition that `verify` can track, at one bit each.
pub(crate) const VERIFIED_RECORDS_MAX: u64 = 1 << 32;

/// Maximum records that `queue` can track, at 24 bytes each. A run without a record count also ends here.
pub(crate) const QUEUE_RECORDS_MAX: u64 = 100_000_000;

/// How often `queue` checks for progress, and an idle share session for new partitions.
pub(crate) const QUEUE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Maximum bytes per `ShareFetch` response, like the Java client's `fetch.max.bytes`.
pub(crate) const SHARE_FETCH_BYTES_MAX: i32 = 50 << 20;

/// Maximum acknowledgements of held records per request.
pub(crate) const HELD_ACKNOWLEDGEMENTS_MAX: usize = 10_000;

/// How often share consumers refresh their metadata while no request fails.
pub(crate) const METADATA_MAX_AGE: Duration = Duration::from_secs(1);

/// Maximum size of a record value.
pub(crate) const VALUE_BYTES_MAX: usize = 64 * PRODUCE_REQUEST_BYTES_MAX;

/// Default maximum of a log-normal size distribution, just below the usual broker limit.
pub(crate) const LOGNORMAL_BYTES_MAX: usize = 1_000_000;

/// Size of the pool from which record values are taken. It exceeds a batch, and the window of every codec at
/// its default level.
pub(crate) const PAYLOAD_POOL_BYTES: usize = 4 << 20;

/// Maximum headers per record.
pub(crate) const HEADERS_MAX: usize = 16;

/// Maximum size of a header value.
pub(crate) const HEADER_BYTES_MAX: usize = 4096;

/// Number of batch templates that each thread cycles through in a closed loop.
pub(crate) const TEMPLATES_MAX: usize = 8;

/// Capacity of the channel that carries statistics windows to the recorder.
pub(crate) const WINDOWS_QUEUED_MAX: usize = 4096;

/// Shortest reporting interval.
pub(crate) const INTERVAL_MIN: Duration = Duration::from_millis(100);

/// How often threads check the stop flag.
pub(crate) const STOP_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long an interrupted run waits for in-flight requests.
pub(crate) const INTERRUPTED_GRACE: Duration = Duration::from_secs(3);

/// Maximum size of a metrics response.
pub(crate) const METRICS_BYTES_MAX: u64 = 32 << 20;

/// Maximum samples kept from one metrics scrape.
pub(crate) const METRICS_SAMPLES_MAX: usize = 5000;

/// Timeout for each phase of a metrics scrape: connecting, receiving the headers and receiving the body.
pub(crate) const METRICS_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum size of a scenario file or a rate curve.
pub(crate) const FILE_BYTES_MAX: u64 = 256 << 20;

/// Maximum segments in a rate curve.
pub(crate) const CURVE_SEGMENTS_MAX: usize = 1_000_000;

/// Maximum parts in a scenario.
pub(crate) const PARTS_MAX: usize = 256;

/// Maximum number of connections, topics, groups or members that a run may request.
pub(crate) const RESOURCE_COUNT_MAX: usize = 1_000_000;

/// Maximum connections that one thread opens concurrently.
pub(crate) const CONCURRENT_CONNECTS_MAX: usize = 64;

/// Maximum topics per `CreateTopics` or `DeleteTopics` request.
pub(crate) const TOPICS_PER_REQUEST_MAX: usize = 10_000;

/// Maximum number of steps in a search for the limit. Doubling in each stays within `--scale`.
pub(crate) const LIMIT_STEPS_MAX: usize = 40;
