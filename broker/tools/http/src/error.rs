//! The failures of a request, and the mapping of Kafka's error codes to HTTP status codes.

use broker_client::error::{CliError, is_retriable};
use hyper::StatusCode;
use wire::kafka::ErrorCode;

/// The reason why a request failed.
#[derive(Debug, Clone)]
pub(crate) struct HttpError {
    pub(crate) status: StatusCode,
    pub(crate) message: String,
    /// Whether the proxy's own buffers were full, which says nothing about the health of a broker.
    pub(crate) is_overload: bool,
}

impl HttpError {
    pub(crate) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, message: message.into(), is_overload: false }
    }

    pub(crate) fn bad_request(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    pub(crate) fn too_large(message: impl Into<String>) -> Self {
        Self::new(StatusCode::PAYLOAD_TOO_LARGE, message)
    }

    pub(crate) fn unavailable(message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }

    pub(crate) fn bad_gateway(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_GATEWAY, message)
    }

    /// Returns whether a retry may succeed.
    pub(crate) fn is_transient(&self) -> bool {
        self.status == StatusCode::SERVICE_UNAVAILABLE
    }
}

impl From<CliError> for HttpError {
    fn from(error: CliError) -> Self {
        let status = match error {
            CliError::Rejected { code, .. } => status_of(code),
            CliError::Unreachable { .. } => StatusCode::SERVICE_UNAVAILABLE,
            CliError::Usage(_) => StatusCode::BAD_REQUEST,
            _ => StatusCode::BAD_GATEWAY,
        };
        Self::new(status, error.cause())
    }
}

/// Converts a nonzero error code of a partition into an error.
pub(crate) fn check_partition(partition: i32, code: i16, message: Option<&str>) -> Result<(), HttpError> {
    Ok(CliError::check(|| format!("partition {partition}"), code, message)?)
}

fn status_of(code: i16) -> StatusCode {
    use ErrorCode as E;
    match ErrorCode::from_code(code) {
        Some(E::SaslAuthenticationFailed | E::UnsupportedSaslMechanism) => StatusCode::UNAUTHORIZED,
        Some(
            E::TopicAuthorizationFailed
            | E::GroupAuthorizationFailed
            | E::ClusterAuthorizationFailed
            | E::PolicyViolation,
        ) => StatusCode::FORBIDDEN,
        Some(
            E::InvalidTopicException
            | E::InvalidGroupId
            | E::InvalidRecord
            | E::CorruptMessage
            | E::InvalidTimestamp
            | E::InvalidRequest
            | E::IllegalSaslState,
        ) => StatusCode::BAD_REQUEST,
        Some(E::GroupIdNotFound) => StatusCode::NOT_FOUND,
        Some(E::MessageTooLarge | E::RecordListTooLarge) => StatusCode::PAYLOAD_TOO_LARGE,
        _ if is_retriable(code) => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::BAD_GATEWAY,
    }
}
