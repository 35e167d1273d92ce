//! The codes of responses, named as in RocketMQ's `ResponseCode`.
//!
//! Codes 10 to 12 are absent on purpose: they report that a message is not durable, but clients count it as sent.

/// The request succeeded, or a pull found messages.
pub const SUCCESS: i32 = 0;
/// The request is malformed, or failed temporarily. The Java client retries a send.
pub const SYSTEM_ERROR: i32 = 1;
/// The broker does not implement the request.
pub const REQUEST_CODE_NOT_SUPPORTED: i32 = 3;
/// The message is invalid. Clients do not retry it.
pub const MESSAGE_ILLEGAL: i32 = 13;
/// The broker cannot accept messages now, for example because its disk is full.
pub const SERVICE_NOT_AVAILABLE: i32 = 14;
/// Authentication or authorization failed.
pub const NO_PERMISSION: i32 = 16;
/// The topic does not exist.
pub const TOPIC_NOT_EXIST: i32 = 17;
/// A pull found no new messages. The client pulls again immediately.
pub const PULL_NOT_FOUND: i32 = 19;
/// A pull advanced without finding a matching message.
pub const PULL_RETRY_IMMEDIATELY: i32 = 20;
/// The offset of a pull is out of range. The client commits the suggested offset.
pub const PULL_OFFSET_MOVED: i32 = 21;
/// A query found no message, or a group has no committed offset.
pub const QUERY_NOT_FOUND: i32 = 22;
/// The filter is invalid.
pub const SUBSCRIPTION_PARSE_FAILED: i32 = 23;
/// No heartbeat has supplied the filter for a pull.
pub const SUBSCRIPTION_NOT_EXIST: i32 = 24;
/// The filter from the last heartbeat is older than a pull requires.
pub const SUBSCRIPTION_NOT_LATEST: i32 = 25;
/// The consumer group does not exist.
pub const SUBSCRIPTION_GROUP_NOT_EXIST: i32 = 26;
/// A field is out of range.
pub const INVALID_PARAMETER: i32 = 29;
/// The consumer group has no members.
pub const CONSUMER_NOT_ONLINE: i32 = 206;
/// The message of a receipt handle is not locked by that handle.
pub const NO_MESSAGE: i32 = 208;
/// A pop found no message, and there is no room to wait for one. The client backs off.
pub const POLLING_FULL: i32 = 209;
/// A pop found no message. The client pops again immediately.
pub const POLLING_TIMEOUT: i32 = 210;
/// The request does not apply to its object, such as the recall of a timer that was delivered.
pub const ILLEGAL_OPERATION: i32 = 604;
