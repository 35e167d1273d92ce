//! The limits of the messaging layer.

// Messages.

/// The size of the largest message body, as in RabbitMQ 4.
pub const BODY_BYTES_MAX: usize = 16 << 20;

// Publishing.

// Consuming.

// Stores.

// Temporary queues.

// Statistics.
