//! The limits of the messaging layer.

// Authentication and permissions.

/// The number of verified passwords that a shard remembers.
pub(crate) const VERIFIED_PASSWORDS_MAX: usize = 4096;
/// The number of names for which a client remembers that it has a permission, for each permission.
pub(crate) const GRANTED_NAMES_MAX: usize = 64;

// Messages.

/// The size of the largest message body, as in RabbitMQ 4.
pub const BODY_BYTES_MAX: usize = 16 << 20;
/// The number of a message's headers that are copied to its record as text.
pub(crate) const COPIED_HEADERS_MAX: usize = 64;
/// The total size of the names and values of those copies.
pub(crate) const COPIED_HEADERS_BYTES_MAX: usize = 8 << 10;
/// The size of the headers of a message from a Kafka producer: half of the frame size that clients use by default.
pub(crate) const CONVERTED_HEADERS_BYTES_MAX: usize = 64 << 10;
/// The size of the largest valid `amqp` header of a record: a full frame, plus what dead-lettering adds to it.
pub(crate) const STORED_PROPERTIES_BYTES_MAX: usize = 192 << 10;
/// The longest `x-delay`, as in RabbitMQ's delayed message plugin.
pub(crate) const DELAY_MS_MAX: i64 = u32::MAX as i64;

// Publishing.

// Consuming.

// Stores.

// Temporary queues.

// Statistics.
