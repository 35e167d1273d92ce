//! The limits of the AMQP front end.

use std::time::Duration;

use broker_messaging::budgets::LARGEST_MESSAGE_BYTES;
use broker_model::config::memory::MemoryScale;

/// The number of channels that a connection may have open.
pub(crate) const CHANNELS_MAX: u16 = 2047;
/// The largest `frame_max` that a client may negotiate.
pub(crate) const FRAME_BYTES_MAX: usize = 128 << 10;
/// The size of the largest frame before the connection is open.
pub(crate) const HANDSHAKE_FRAME_BYTES_MAX: usize = 8 << 10;
/// The heartbeat interval that the broker proposes, in seconds.
pub(crate) const HEARTBEAT_SECONDS: u16 = 60;
/// A client is disconnected after sending nothing for this many heartbeat intervals.
pub(crate) const MISSED_HEARTBEATS_MAX: u32 = 2;

/// The size of the longest run of frames that is read as one unit.
pub(crate) const RUN_BYTES_MAX: usize = 256 << 10;
/// The number of frames, or other small steps, between two checks of whether a task must yield.
pub(crate) const STEPS_PER_YIELD: u32 = 64;
/// A connection is not read while the frames that wait for its busy channels exceed this size.
pub(crate) const BACKLOG_BYTES_MAX: usize = 256 << 10;

/// Deliveries pause while a connection has this many unsent bytes.
pub(crate) const UNSENT_BYTES_MAX: usize = 1 << 20;
/// This replaces [`UNSENT_BYTES_MAX`] once unread deliveries fill a quarter of the shard's memory for them.
pub(crate) const CONGESTED_UNSENT_BYTES_MAX: usize = 32 << 10;
/// Requests pause while a connection has this many unsent bytes of responses, confirms and returns.
pub(crate) const UNSENT_RESPONSE_BYTES_MAX: usize = 4 << 20;
/// Direct replies, which have no queue to wait in, are dropped while a connection has this many unsent bytes.
pub(crate) const UNSENT_REPLY_BYTES_MAX: usize = 32 << 20;
/// The largest capacity with which an output buffer starts.
pub(crate) const OUTPUT_CAPACITY_BYTES_MAX: usize = 256 << 10;

/// The memory of a shard for messages that are incomplete or part of an open transaction. One connection gets at
/// most half of it.
const CONTENT_POOL_BYTES: usize = 256 << 20;
/// A message of up to this size is not charged to that pool, unless it is part of a transaction.
pub(crate) const UNCHARGED_CONTENT_BYTES_MAX: usize = 4 << 10;
/// The memory that a message needs in addition to its properties and body.
pub(crate) const CONTENT_OVERHEAD_BYTES: usize = 768;
/// How long a message waits for memory before its connection is closed.
pub(crate) const CONTENT_MEMORY_TIMEOUT: Duration = Duration::from_secs(30);
/// The memory that the messages of one transaction may use.
const TRANSACTION_BYTES_MAX: usize = 96 << 20;

/// Returns the size of a shard's pool for incomplete messages. A transaction always fits in a connection's half.
pub fn content_pool_bytes(scale: MemoryScale) -> usize {
    scale.of_usize(CONTENT_POOL_BYTES).max(3 * LARGEST_MESSAGE_BYTES)
}

/// Returns the size of the largest transaction.
pub(crate) fn transaction_bytes_max(scale: MemoryScale) -> usize {
    scale.of_usize(TRANSACTION_BYTES_MAX).max(LARGEST_MESSAGE_BYTES)
}

/// How often a waiting task checks for free memory, or for the end of other shards' connections.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How often a blocked connection checks whether it may publish again.
pub(crate) const BLOCKED_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The shortest time between two checks of all connections of a shard.
pub(crate) const SWEEP_INTERVAL: Duration = Duration::from_millis(250);

/// How long the broker waits for outstanding confirms and acknowledgements before it sends `connection.close`.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a client has to read the last frames and to complete the closing handshake.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a shutdown waits for the AMQP connections of the node.
pub(crate) const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(2_500);
