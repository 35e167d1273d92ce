//! `Management` (key 10002, a Corelane extension): carries one request to RabbitMQ's management API over a
//! Kafka connection.
//!
//! Any node serves it, with or without a management listener. A principal that may alter the cluster is a
//! superuser. Any other has the tags and permissions of the user with its name.

use bytes::Bytes;

use super::types::Str;

/// The method that selects one of Corelane's administrative operations instead. The path is the operation's
/// name. The response has the status 0, and reports a failure by its error code and a `reason`.
pub const OPERATION_METHOD: &str = "CALL";

messages! {
    api Management: ManagementRequest -> ManagementResponse, versions 0-0;
    flexible 0+;

    /// The `Management` request.
    struct ManagementRequest {
        /// The HTTP method, such as `GET`.
        method: Str [0+],
        /// The percent-encoded path with its query, such as `/api/queues/%2F?columns=name`.
        path: Str [0+],
        /// The JSON document, or no bytes.
        body: Bytes [0+],
    }

    /// The `Management` response.
    struct ManagementResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        /// The error of an operation. The management API reports its failures by `status` alone.
        error_code: i16 [0+],
        /// The HTTP status code.
        status: i16 [0+],
        /// The JSON document, or no bytes. For a failure, it has the members `error` and `reason`.
        body: Bytes [0+],
    }
}
