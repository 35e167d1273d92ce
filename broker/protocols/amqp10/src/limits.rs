//! The limits of the AMQP 1.0 front end.

use std::time::Duration;

pub(crate) use broker_gateway::limits::*;

/// The `max-frame-size` that the broker announces, and the size of its largest `transfer`.
pub(crate) const FRAME_BYTES_MAX: usize = 128 << 10;
/// The size of the largest frame that is accepted nevertheless. An `attach` cannot be split, and Qpid JMS sends one with
/// a long selector regardless of the announced size. By default it accepts this size for the response.
pub(crate) const TOLERATED_FRAME_BYTES_MAX: usize = 1 << 20;
/// The smallest `max-frame-size` that a client may set (section 2.7.1).
pub(crate) const FRAME_BYTES_MIN: usize = 512;
/// The size of the largest frame before the connection is open, on a listener that accepts no tokens.
pub(crate) const HANDSHAKE_FRAME_BYTES_MAX: usize = 8 << 10;
/// The part of an outgoing frame that is reserved for its header and the `transfer`.
pub(crate) const TRANSFER_OVERHEAD_BYTES: usize = 64;
/// The length at which the description of an error is cut off, so that it fits into the smallest frame.
pub(crate) const DESCRIPTION_BYTES_MAX: usize = 384;

/// The shortest `idle-time-out` that a client may set.
pub(crate) const IDLE_TIMEOUT_MIN: Duration = Duration::from_millis(100);
/// A client is disconnected after sending nothing for this many times `amqp.heartbeat.seconds`.
pub(crate) const MISSED_HEARTBEATS_MAX: u32 = 2;

/// The broker's session windows, in frames. They never close, because that would stop every link of the session.
pub(crate) const SESSION_WINDOW: u32 = i32::MAX as u32;
/// The number of links of a session that were refused at a limit, and that the client has yet to detach.
pub(crate) const REFUSED_LINKS_MAX: usize = 128;
/// The memory that is charged for a session, and for a link in addition to its `attach` frame.
pub(crate) const ENDPOINT_BYTES: usize = 2 << 10;
/// How long an `attach` waits for the previous one of its session.
pub(crate) const ATTACH_ORDER_WAIT_MAX: Duration = Duration::from_secs(1);

/// The credit of a publishing link, which is restored once half is used. It does not limit unconfirmed messages.
pub(crate) const PUBLISHER_CREDIT: u32 = 512;
/// The number of waiting or unconfirmed messages for which an idle link keeps space.
pub(crate) const IDLE_MESSAGE_SLOTS: usize = 4;
/// The credit of a coordinator link, and thereby the number of its requests that can wait.
pub(crate) const COORDINATOR_CREDIT: u32 = 32;
/// The number of open transactions that a coordinator link may have.
pub(crate) const TRANSACTIONS_MAX: usize = 16;

/// The credit of a management link, and thereby the number of its requests that can wait.
pub(crate) const MANAGEMENT_REQUESTS_MAX: u32 = 8;
/// The size of the largest management request.
pub(crate) const MANAGEMENT_REQUEST_BYTES_MAX: usize = 128 << 10;
/// The total size of the bindings in one management response.
pub(crate) const MANAGEMENT_LISTING_BYTES_MAX: usize = 1 << 20;

/// While the content pool is more than a quarter full, a connection's transfers are not read if its waiting messages
/// exceed this size.
pub(crate) const HELD_BYTES_MAX: usize = 256 << 10;

/// The size up to which debug builds check all deliveries of a session after each change.
pub(crate) const CHECKED_ITEMS_MAX: usize = 64;

/// How often a link tries to join a shared subscription that is being deleted.
pub(crate) const SHARED_ATTACH_ATTEMPTS_MAX: u32 = 4;
/// The time after which a shared subscription that is not durable is deleted if its first consumer never arrives.
pub(crate) const UNUSED_SUBSCRIPTION_EXPIRY_MS: i64 = 60_000;

/// How often a browser that has reached the end of its queue, and still has credit, looks for new messages.
pub(crate) const BROWSE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The longest time that the response to a drain waits for the hosts to give up the unused credit.
pub(crate) const CREDIT_RETURN_WAIT_MAX: Duration = Duration::from_secs(5);
/// The longest time between a login and `open`. Qpid JMS logs in when its application creates a connection, but sends
/// `open` only at the first use, because a client ID may still be set.
pub(crate) const OPEN_TIMEOUT: Duration = Duration::from_mins(10);
