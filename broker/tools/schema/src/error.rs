//! The error type of decoding.

use std::fmt::Display;

/// The reason why a key or value that names a schema was not decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The registry did not respond, or reported a temporary failure. A retry may succeed.
    #[error("cannot reach the schema registry: {0}")]
    Unavailable(String),
    /// The registry rejected the request, or the server is not a registry. Other records will fail too.
    #[error("cannot use the schema registry: {0}")]
    Rejected(String),
    /// The schema is unknown or invalid, or the payload does not match it. Other records are not affected.
    #[error("{0}")]
    Undecodable(String),
}

/// Returns an [`Error::Undecodable`].
pub(crate) fn undecodable(reason: impl Display) -> Error {
    Error::Undecodable(reason.to_string())
}
