//! The limits of the HTTP proxy. `docs/reference/http.md` lists the ones that clients can meet.

use std::ops::RangeInclusive;
use std::time::Duration;

/// The maximum number of HTTP connections. Further ones wait in the listen backlog.
pub(crate) const CONNECTIONS_MAX: u32 = 4096;
/// The memory for all request bodies, broker responses and unsent HTTP responses.
pub(crate) const BUFFERED_BYTES_MAX: usize = 256 << 20;
/// The size up to which a buffer is granted even if that memory is used up, so that small requests keep working.
pub(crate) const SMALL_BUFFER_BYTES: usize = 16 << 10;
/// The maximum size of a request line with its headers, which can hold a cursor and a token.
pub(crate) const HEAD_BYTES_MAX: usize = 128 << 10;
/// The maximum size of Basic credentials in Base64. A broker closes the connection on an oversized SASL message, which
/// would look like an outage.
pub(crate) const LOGIN_BYTES_MAX: usize = 800;
/// The maximum size of a Bearer token, for the same reason.
pub(crate) const TOKEN_BYTES_MAX: usize = broker_security::limits::TOKEN_BYTES_MAX;
/// The maximum size of a request body.
pub(crate) const BODY_BYTES_MAX: usize = 8 << 20;
/// The maximum size of the body of an offset commit.
pub(crate) const COMMIT_BYTES_MAX: usize = 256 << 10;
/// The maximum size of a request's records, including the key and the headers that the query adds to each.
pub(crate) const PRODUCED_BYTES_MAX: usize = 32 << 20;
/// The maximum number of records in a request or a response.
pub(crate) const RECORDS_MAX: usize = 100_000;
/// The maximum size of a batch of several records. It is below the brokers' default `message.max.bytes`.
pub(crate) const BATCH_BYTES_MAX: usize = 512 << 10;
/// The size at which a response takes no further record.
pub(crate) const PAGE_BYTES: usize = 4 << 20;
/// The maximum size of a record that can be consumed. Its JSON form can be six times as large.
pub(crate) const RECORD_BYTES_MAX: usize = 16 << 20;
/// The maximum size of a broker's response.
pub(crate) const FRAME_BYTES_MAX: usize = 64 << 20;
/// The maximum number of partitions that one request reads. Their cursor fits in [`HEAD_BYTES_MAX`].
pub(crate) const CURSOR_PARTITIONS_MAX: usize = 2000;
/// The maximum size of a topic or group name in a request.
pub(crate) const NAME_BYTES_MAX: usize = 1024;
/// The maximum number of idle broker connections, and separately of idle producers.
pub(crate) const POOLED_MAX: usize = 1024;
/// The maximum number of partly read batches that are kept for the next page.
pub(crate) const REMAINDERS_MAX: usize = 64;
/// The sizes at which the unread part of a batch is kept. A smaller one is cheap to fetch again.
pub(crate) const REMAINDER_BYTES: RangeInclusive<usize> = (16 << 10)..=(1 << 20);
/// The maximum number of threads for password hashing and DNS lookups.
pub(crate) const BLOCKING_THREADS_MAX: usize = 4;

/// How long a new connection has for its TLS handshake and the head of its first request.
pub(crate) const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client has to read a response and send its next request. It exceeds the 60 s for which many load
/// balancers keep idle connections.
pub(crate) const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(75);
/// How long a client has to send a request body.
pub(crate) const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the unread body of a rejected request is discarded, so that its sender gets to read the response.
pub(crate) const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum duration of a long poll.
pub(crate) const POLL_TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// How long a broker has to respond, beyond the time that the request lets it wait.
pub(crate) const BROKER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long transient failures are retried, which is enough for a leader election.
pub(crate) const RETRY_TIMEOUT: Duration = Duration::from_secs(20);
/// The longest pause for an exceeded quota.
pub(crate) const THROTTLE_MAX: Duration = Duration::from_secs(60);
/// How long a broker connection is reused. A changed password or a deleted user takes effect within this time.
pub(crate) const LOGIN_LIFETIME: Duration = Duration::from_secs(60);
/// How long an idle producer is kept. The brokers keep its state for at least 15 minutes.
pub(crate) const PRODUCER_IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// How long the unread part of a batch is used after it was first kept.
pub(crate) const REMAINDER_LIFETIME: Duration = Duration::from_secs(10);
/// How long the pages from such a batch reuse the metadata of its topic.
pub(crate) const METADATA_LIFETIME: Duration = Duration::from_millis(100);
/// How long requests in progress have to finish after SIGTERM.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(25);
