//! Named bounds on the queues, buffers, loops and timeouts of this crate.

use std::time::Duration;

/// The lowest effective `controller.quorum.fetch.timeout.ms`, which tolerates one late heartbeat.
pub const QUORUM_FETCH_TIMEOUT_MIN: Duration = Duration::from_millis(200);
/// The default and lowest effective `broker.session.timeout.ms`. Deadlines that are passed to
/// `ClusterTimeouts::scale` are stated for this value.
pub const SESSION_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// How long all nodes must have supported a cluster version before it is enabled automatically. Until then,
/// the previous release can be restored.
pub const AUTO_UPGRADE_DELAY: Duration = Duration::from_secs(24 * 3600);
/// The maximum length of a user name in bytes.
pub const USER_BYTES_MAX: usize = 1 << 10;
/// The highest `amqp.max.message.bytes`. With its properties, such a message fits in a commit log of the default size.
pub const MESSAGE_BYTES_MAX: i64 = 96 << 20;
/// The deepest nesting of the terms in RabbitMQ's `advanced.config`.
pub(crate) const TERM_DEPTH_MAX: usize = 32;
