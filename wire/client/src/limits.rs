//! The limits and timeouts of the client core.

use std::time::Duration;

/// The maximum size of a response.
pub(crate) const RESPONSE_BYTES_MAX: usize = 256 << 20;
/// The maximum size of an AMQP message's body, which is the highest `max_message_size` of RabbitMQ.
pub(crate) const AMQP_BODY_BYTES_MAX: u64 = 512 << 20;
/// The most memory that is reserved for a response before its bytes arrive.
pub(crate) const RESERVED_BYTES_MAX: usize = 1 << 20;
/// The longest session or token lifetime that is believed. Longer ones are renewed as if they had this length.
pub(crate) const LIFETIME_MAX: Duration = Duration::from_secs(24 * 3600);

/// The maximum size of a token endpoint's response.
pub(crate) const TOKEN_RESPONSE_BYTES_MAX: u64 = 256 << 10;
/// The time limit for one request to a token endpoint, including the connection.
pub(crate) const TOKEN_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before a token endpoint is asked again after it failed, or after a broker rejected its token.
pub(crate) const TOKEN_RETRY_DELAY: Duration = Duration::from_secs(5);
/// The assumed lifetime of a token that comes without `expires_in`.
pub(crate) const TOKEN_LIFETIME_DEFAULT: Duration = Duration::from_secs(60);
