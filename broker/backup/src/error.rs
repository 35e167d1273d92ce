//! The error type of this crate.

use broker_bucket::BucketError;
use broker_controller::command::CommandError;
use wire::kafka::ErrorCode;

/// The reason why an operation or one of its steps failed.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Bucket(#[from] BucketError),
    /// A metadata change or a call to another shard failed.
    #[error(transparent)]
    Command(#[from] CommandError),
    #[error("{0}")]
    Failed(String),
}

pub(crate) type Result<T = (), E = Error> = std::result::Result<T, E>;

/// Returns an error with the message of `cause`.
pub(crate) fn failed(cause: impl std::fmt::Display) -> Error {
    Error::Failed(format!("{cause}"))
}

impl From<Error> for CommandError {
    fn from(error: Error) -> Self {
        match error {
            Error::Bucket(error) => Self::new(ErrorCode::KafkaStorageError, error.to_string()),
            Error::Command(error) => error,
            Error::Failed(message) => Self::new(ErrorCode::InvalidRequest, message),
        }
    }
}
