//! The limits of the management API. Counts are per shard.

use std::time::Duration;

/// The size of the largest request body, unless a message needs more. Only definitions and messages can be larger than
/// [`OBJECT_BYTES_MAX`].
pub(crate) const BODY_BYTES_MAX: usize = 16 << 20;
/// The size of the largest JSON value that is parsed without yielding, unless it is a string.
pub(crate) const OBJECT_BYTES_MAX: usize = 128 << 10;
/// The number of members at the top level of a large document.
pub(crate) const MEMBERS_MAX: usize = 256;
/// The size up to which a request body or a response needs no permit.
pub(crate) const SMALL_BYTES_MAX: usize = 128 << 10;
/// The number of larger request bodies that are received or processed at a time.
pub(crate) const UPLOADS_MAX: u64 = 2;
/// The number of listings that are built at a time, together with the large ones that are being sent.
pub(crate) const LARGE_RESPONSES_MAX: u64 = 4;
/// How long a request waits for a permit.
pub(crate) const TURN_TIMEOUT: Duration = Duration::from_secs(30);
/// The bytes that are scanned, encoded or sent between two chances to yield. Base64 needs a multiple of 12.
pub(crate) const CHUNK_BYTES: usize = 48 << 10;

/// The size of the largest request head, and of a connection's read buffer, on a listener that accepts no tokens.
pub(crate) const HEAD_BYTES_MAX: usize = 32 << 10;
/// How long a new connection may take to send the head of its first request.
pub(crate) const FIRST_HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client may take to send a body, to read a chunk of a response, or to send the head of another request.
pub(crate) const CLIENT_TIMEOUT: Duration = Duration::from_secs(60);

/// The default and the largest `page_size`, as in RabbitMQ.
pub(crate) const PAGE_SIZE_DEFAULT: usize = 100;
pub(crate) const PAGE_SIZE_MAX: usize = 500;
/// The number of names in `columns`.
pub(crate) const COLUMNS_MAX: usize = 100;

/// The number of messages that one request gets or peeks at.
pub(crate) const MESSAGES_MAX: u64 = 10_000;
/// The size of messages after which a request gets no further one.
pub(crate) const MESSAGES_BYTES_MAX: usize = 16 << 20;
/// How long a request waits until its message is stored.
pub(crate) const PUBLISH_TIMEOUT: Duration = Duration::from_secs(30);

/// The number of messages that one step of a redrive moves, and that a failure can therefore duplicate.
pub(crate) const REDRIVE_STEP_MESSAGES_MAX: usize = 1_000;
/// How long a step of a redrive keeps publishing.
pub(crate) const REDRIVE_STEP_TIME: Duration = Duration::from_millis(250);
/// How long a redrive waits until it may publish, and for its confirms.
pub(crate) const REDRIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of failures that the response to a redrive describes.
pub(crate) const REDRIVE_FAILURES_MAX: usize = 100;

/// The number of definitions that an import applies at a time.
pub(crate) const IMPORT_CONCURRENCY: usize = 128;
/// The number of unsupported definitions that the error of an import names.
pub(crate) const IMPORT_NAMES_MAX: usize = 20;
/// The longest that a request for messages waits for the consume rate of its namespace.
pub(crate) const GET_THROTTLE_MAX: Duration = Duration::from_secs(1);
/// The size of the largest login request of the console, which is read before its sender has authenticated.
pub(crate) const LOGIN_BYTES_MAX: usize = 8 << 10;
/// The pause before a starting node tries again to store its definitions.
pub(crate) const STARTUP_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The number of items in one page of an operation's list.
pub(crate) const OPERATION_ITEMS_MAX: usize = 1_000;
/// The maximum number of ACLs, and of rights of all kinds, that the description of one user covers.
pub(crate) const ACCESS_RULES_MAX: usize = 2_000;
/// The maximum number of a topic's queues that `access/can` also checks.
pub(crate) const ACCESS_QUEUES_MAX: usize = 20;
/// The number of clients that are listed as the readers of a topic, and also as its writers.
pub(crate) const TOPIC_CLIENTS_MAX: usize = 50;
/// How long the description of a topic waits for the clients of a shard.
pub(crate) const TOPIC_CLIENTS_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of connections in one page of their list.
pub(crate) const CONNECTIONS_PER_PAGE: usize = 200;
/// How long the list of connections waits for a shard.
pub(crate) const CONNECTIONS_TIMEOUT: Duration = Duration::from_secs(5);
/// The size up to which that list shows a property that a client has sent.
pub(crate) const PROPERTY_BYTES_MAX: usize = 128;
/// The size of the longest reason for closing a connection. With its prefix, it must fit an AMQP short string.
pub(crate) const CLOSE_REASON_BYTES_MAX: usize = 200;
/// How long a leader may take to load the queues in which a record's state is requested.
pub(crate) const RECORD_STATE_TIMEOUT: Duration = Duration::from_secs(5);
