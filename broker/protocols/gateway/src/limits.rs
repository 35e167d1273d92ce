//! The limits that apply to AMQP, MQTT and STOMP connections alike.

use std::time::Duration;

use broker_ledger::Pool;
use broker_messaging::limits::LARGEST_MESSAGE_BYTES;

/// The size of the largest WebSocket upgrade request. Browsers include their cookies.
pub(crate) const UPGRADE_BYTES_MAX: usize = 32 << 10;
/// The number of headers that an upgrade request may have.
pub(crate) const UPGRADE_HEADERS_MAX: usize = 100;
/// The size of the largest frame before the client has authenticated.
pub const UNAUTHENTICATED_BYTES_MAX: usize = 128 << 10;
/// An incomplete frame of up to this size is not charged to the content pool. The charge for a larger frame is rounded
/// up to a multiple of this size.
pub(crate) const UNCHARGED_INPUT_BYTES_MAX: usize = 16 << 10;

/// Deliveries pause while a connection has this many unsent bytes.
pub(crate) const UNSENT_BYTES_MAX: usize = 1 << 20;
/// The lower limit that replaces [`UNSENT_BYTES_MAX`] while the shard's memory pool for deliveries that clients have
/// not read is more than a quarter full.
pub(crate) const CONGESTED_UNSENT_BYTES_MAX: usize = 32 << 10;
/// Requests pause while a connection has this many unsent bytes of responses, confirms and returns.
pub(crate) const UNSENT_RESPONSE_BYTES_MAX: usize = 4 << 20;
/// The largest capacity with which an output buffer starts.
pub(crate) const OUTPUT_CAPACITY_BYTES_MAX: usize = 256 << 10;
/// The size from which the connections of a shard share one copy of a body while they send it.
pub const SHARED_OUTPUT_BYTES_MIN: usize = 256 << 10;
/// The size of the chunks in which output with shared bodies is sent.
pub(crate) const SHARED_CHUNK_BYTES: usize = 128 << 10;
/// The size of those chunks for a slow client, for which each chunk is copied.
pub(crate) const SLOW_SHARED_CHUNK_BYTES: usize = 16 << 10;

/// The memory that a message needs in addition to its properties and body.
pub const CONTENT_OVERHEAD_BYTES: usize = 768;
/// How long a message waits for memory before its connection is closed.
pub const CONTENT_MEMORY_TIMEOUT: Duration = Duration::from_secs(30);

/// Up to 1/N of the content pool, a transaction counts towards the share of its connection.
pub const SMALL_TRANSACTION_DIVISOR: usize = 16;
/// A larger one can grow for as long as 1/N of that pool remains free.
pub const TRANSACTION_SPARE_DIVISOR: usize = 4;

/// Returns the size of the largest transaction of AMQP 0-9-1 or STOMP. It fits in half of the content pool, which is the
/// most that one connection can hold.
pub fn transaction_bytes_max(content_pool: &Pool) -> usize {
    (content_pool.limit() / 8 * 3).max(LARGEST_MESSAGE_BYTES).min(content_pool.limit() / 2)
}

/// The number of frames, or other small steps, between two checks of whether a task must yield.
pub const STEPS_PER_YIELD: u32 = 64;
/// How often a waiting task checks for free memory, or for the end of its shard's connections.
pub const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How often a blocked connection checks whether it may publish again.
pub const BLOCKED_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The longest that a connection is read after its token has expired while it was blocked.
pub(crate) const TOKEN_GRACE_MAX: Duration = Duration::from_secs(10);
/// How often a connection whose token is about to expire is checked for being blocked.
pub(crate) const TOKEN_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The shortest time between two checks of all connections of a shard.
pub(crate) const SWEEP_INTERVAL: Duration = Duration::from_millis(250);

/// How long the broker waits for outstanding confirms and acknowledgements before it closes a connection.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a client has to read the last frames and to complete the closing handshake.
pub const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a shutdown waits for the connections of the node.
pub(crate) const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(2_500);
/// A direct reply has no queue to wait in, so it disconnects a receiver that has this many unsent bytes.
pub const UNSENT_REPLY_BYTES_MAX: usize = 32 << 20;
