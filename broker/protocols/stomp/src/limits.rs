//! The limits of the STOMP front end.

use std::time::Duration;

pub(crate) use broker_gateway::limits::{
    BLOCKED_POLL_INTERVAL, CLOSE_TIMEOUT, CONTENT_OVERHEAD_BYTES, STEPS_PER_YIELD,
};

/// The maximum size of a frame's command and headers together.
pub(crate) const HEAD_BYTES_MAX: usize = 64 << 10;
/// The number of headers that a frame may have.
pub(crate) const HEADERS_MAX: usize = 256;
/// The maximum length of a header name, of an ID, and of a value that becomes an AMQP short string.
pub(crate) const NAME_BYTES_MAX: usize = 255;

/// The number of open transactions that a connection may have.
pub(crate) const TRANSACTIONS_MAX: usize = 256;
/// A connection is not read while this many receipts wait for their messages to be stored.
pub(crate) const PENDING_RECEIPTS_MAX: usize = 8_192;
/// The maximum size of a connection's cache of declared queues. `SEND` does not redeclare a cached queue that exists.
pub(crate) const DECLARED_QUEUES_MAX: usize = 256;

/// The shortest interval between heart-beats, in either direction.
pub(crate) const HEARTBEAT_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// A client is disconnected after sending nothing for this many intervals. Browsers delay timers in hidden tabs.
pub(crate) const MISSED_HEARTBEATS_MAX: u32 = 3;
