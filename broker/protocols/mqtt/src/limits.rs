//! The limits of MQTT connections.

use std::time::Duration;

/// The size of the largest packet from an authenticated client, which CONNACK announces as Maximum Packet Size.
pub(crate) const PACKET_BYTES_MAX: usize = broker_messaging::limits::BODY_BYTES_MAX;
/// The length of the longest client ID.
pub(crate) const CLIENT_ID_BYTES_MAX: usize = 1 << 10;
/// The highest Topic Alias that a client may use.
pub(crate) const TOPIC_ALIASES_MAX: u16 = 32;
/// The total size of the topic names that the aliases of one connection stand for.
pub(crate) const ALIASED_TOPICS_BYTES_MAX: usize = 64 << 10;
/// The reader pauses while SUBSCRIBE or UNSUBSCRIBE packets of this size wait behind a pending commit.
pub(crate) const PENDING_REQUESTS_BYTES_MAX: usize = 1 << 20;
/// The size with which each filter of those packets counts, in addition to its text.
pub(crate) const PENDING_FILTER_BYTES: usize = 256;
/// How often the subscribers of `$SYS` receive the values that have changed. It is mosquitto's default.
pub(crate) const STATISTICS_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum memory per connection for subscriptions that wait for the retained messages of earlier ones.
pub(crate) const RETAINED_REQUESTS_BYTES_MAX: usize = 4 << 20;
/// Deliveries pause while a connection has this many unsent bytes, and longer payloads are written in parts of this
/// size. It is small because each subscriber has its own copy of these bytes, whereas queued messages are shared.
pub(crate) const UNSENT_BYTES_MAX: usize = 32 << 10;

/// How long a connection may keep reading after a new connection with the same client ID has requested its session.
/// This time must elapse before the session's coordinator forces the takeover.
pub(crate) const TAKEOVER_READ_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a connection whose session is being taken over checks whether its reader is idle.
pub(crate) const TAKEOVER_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The time after which a publish that must wait is first checked again.
pub(crate) const PARKED_POLL_INTERVAL_MIN: Duration = Duration::from_millis(2);
/// The longest time between two checks of a publish that must wait.
pub(crate) const PARKED_POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);
