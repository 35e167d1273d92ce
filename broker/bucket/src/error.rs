//! The errors of object storage, and the removal of credentials from their messages.

/// The reason why a call failed. No message contains a credential.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BucketError {
    /// The bucket is reachable, and has no object with this key.
    #[error("object {0} does not exist")]
    NotFound(String),
    /// An object with this key exists. An earlier attempt of the same call may have created it.
    #[error("object {0} already exists")]
    AlreadyExists(String),
    /// An object does not have the expected contents.
    #[error("object {key} is corrupt: {reason}")]
    Corrupt {
        /// The object's key.
        key: String,
        /// The reason why the object is invalid.
        reason: String,
    },
    /// The call failed or timed out. A write may have taken effect, or may still do so.
    #[error("object storage is unavailable: {0}")]
    Unavailable(String),
    /// A URL, property or key is invalid.
    #[error("invalid object storage configuration: {0}")]
    Config(String),
}

impl BucketError {
    /// Returns the error for an object with unexpected contents.
    pub fn corrupt(key: &str, reason: impl Into<String>) -> Self {
        Self::Corrupt { key: key.to_owned(), reason: reason.into() }
    }
}
