//! The limits of the AMQP front end.

pub(crate) use broker_gateway::limits::{
    BLOCKED_POLL_INTERVAL, CLOSE_TIMEOUT, CONTENT_MEMORY_TIMEOUT, CONTENT_OVERHEAD_BYTES, POLL_INTERVAL,
    STEPS_PER_YIELD, UNSENT_REPLY_BYTES_MAX,
};

/// The largest `frame_max` that a client may negotiate.
pub(crate) const FRAME_BYTES_MAX: usize = 128 << 10;
/// The size of the largest frame before the connection is open, on a listener that accepts no tokens.
pub(crate) const HANDSHAKE_FRAME_BYTES_MAX: usize = 8 << 10;
/// A client is disconnected after sending nothing for this many heartbeat intervals.
pub(crate) const MISSED_HEARTBEATS_MAX: u32 = 2;

/// The size of the longest run of frames that is read as one unit.
pub(crate) const RUN_BYTES_MAX: usize = 256 << 10;
/// A connection is not read while the frames that wait for its busy channels exceed this size.
pub(crate) const BACKLOG_BYTES_MAX: usize = 256 << 10;

/// A message of up to this size is not charged to the content pool, unless it is part of a transaction.
pub(crate) const UNCHARGED_CONTENT_BYTES_MAX: usize = 4 << 10;
