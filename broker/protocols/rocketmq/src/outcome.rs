//! The result of a request or a call, and the mapping of internal errors to RocketMQ's response codes.

use broker_controller::command::CommandError;
use rkyv::{Archive, Deserialize, Serialize};
use wire::kafka::ErrorCode;
use wire_rocketmq::{DecodeError, request_code, response_code};

/// The result of a request or a call.
pub(crate) type Outcome<T> = Result<T, Failure>;

/// An error response.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub(crate) struct Failure {
    /// One of the constants in [`response_code`].
    pub(crate) code: i32,
    /// The reason, which clients show in their exceptions.
    pub(crate) remark: String,
}

impl Failure {
    /// How the remark ends if a topic protects the offsets of a group.
    pub(crate) const PROTECTED_BACKLOG: &str = "has its backlog in a protected topic";

    pub(crate) fn new(code: i32, remark: impl Into<String>) -> Self {
        Self { code, remark: remark.into() }
    }

    /// Returns a `SYSTEM_ERROR`, which both clients and gateways retry.
    pub(crate) fn system(remark: impl Into<String>) -> Self {
        Self::new(response_code::SYSTEM_ERROR, remark)
    }

    /// Returns the response to a request code that has no handler.
    pub(crate) fn unsupported(code: i32) -> Self {
        let feature = request_code::unsupported_feature(code).unwrap_or("this operation");
        let remark = format!("{feature} (request code {code}) is not supported by Corelane");
        Self::new(response_code::REQUEST_CODE_NOT_SUPPORTED, remark)
    }
}

impl From<ErrorCode> for Failure {
    fn from(error: ErrorCode) -> Self {
        let code = match error {
            ErrorCode::TopicAuthorizationFailed
            | ErrorCode::GroupAuthorizationFailed
            | ErrorCode::ClusterAuthorizationFailed => response_code::NO_PERMISSION,
            ErrorCode::UnknownTopicOrPartition | ErrorCode::UnknownTopicId => response_code::TOPIC_NOT_EXIST,
            ErrorCode::InvalidRecord
            | ErrorCode::InvalidTimestamp
            | ErrorCode::MessageTooLarge
            | ErrorCode::RecordListTooLarge => response_code::MESSAGE_ILLEGAL,
            ErrorCode::KafkaStorageError | ErrorCode::PolicyViolation => response_code::SERVICE_NOT_AVAILABLE,
            _ => response_code::SYSTEM_ERROR,
        };
        Self::new(code, error.text())
    }
}

impl From<CommandError> for Failure {
    fn from(error: CommandError) -> Self {
        Self::new(Self::from(error.code).code, error.message)
    }
}

impl From<DecodeError> for Failure {
    fn from(error: DecodeError) -> Self {
        Self::system(error.to_string())
    }
}
