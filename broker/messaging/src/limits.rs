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

/// The memory for the records that the stored queues of one shard have read.
pub(crate) const READ_CACHE_BYTES_MAX: usize = 32 << 20;
/// The size of the smallest read from a backlog. A consumer with a low prefetch limit uses the rest later.
pub(crate) const CHUNK_BYTES_MIN: usize = 64 << 10;
/// The size of the largest read, unless a single batch is larger. A batch of dead letters ends at this size too.
pub(crate) const CHUNK_BYTES_MAX: usize = 1 << 20;
/// The number of records of one read that are indexed.
pub(crate) const CHUNK_RECORDS_MAX: usize = 65_536;
/// The number of records that a stored queue scans, counts, delivers or dead-letters without yielding.
pub(crate) const RECORDS_PER_STEP: usize = 512;
/// The number of ready messages up to which a queue whose log has gaps counts them exactly.
pub(crate) const TALLY_MESSAGES_MAX: u64 = 100_000;
/// The size at which a peek returns fewer messages than it was asked for.
pub(crate) const PEEK_BYTES_MAX: usize = 16 << 20;
/// How long a request waits for a stored queue to scan, count and expire its backlog.
pub(crate) const CATCH_UP_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(1);
/// How long waiting consumers may take to make room in a full queue, before messages are dropped or rejected.
pub(crate) const CONSUMER_GRACE_PERIOD: std::time::Duration = std::time::Duration::from_millis(100);
/// The pause between two rounds of a stored queue's maintenance.
pub(crate) const STORE_MAINTENANCE_PAUSE: std::time::Duration = std::time::Duration::from_millis(10);
/// The delay before a stored queue repeats a failed read, or sends dead letters again.
pub(crate) const STORE_RETRY_DELAY: std::time::Duration = std::time::Duration::from_millis(500);
/// The longest wait for the expiry of a message. The clock may be corrected meanwhile.
pub(crate) const EXPIRY_TIMER_MAX: std::time::Duration = std::time::Duration::from_mins(1);

// Temporary queues.

// Statistics.
