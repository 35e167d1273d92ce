//! The errors of object storage, and the removal of credentials from their messages.

use crate::limits::ERROR_CHARS_MAX;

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

/// Returns a message of the storage library without anything that may be a credential: `secrets`, the user and
/// query of a URL, and the body of a response, in which servers repeat the request's headers.
pub(crate) fn redact(message: &str, secrets: &[String]) -> String {
    let message = secrets.iter().fold(message.to_owned(), |text, secret| text.replace(secret, "[hidden]"));
    let after_status = message.split_once("status code: ").and_then(|(_, rest)| rest.split_once(':'));
    let head = &message[..message.len() - after_status.map_or(0, |(_, body)| body.len())];
    let head = head.split(['<', '{', '\n']).next().unwrap_or_default();
    let code = message.split_once("<Code>").and_then(|(_, rest)| rest.split_once('<')).map(|(code, _)| code);
    let words = head.split_whitespace().chain(code).map(|word| {
        let word = word.split('?').next().unwrap_or_default();
        match (word.split_once("://"), word.rsplit_once('@')) {
            (Some((scheme, _)), Some((_, host))) => format!("{scheme}://{host}"),
            _ => word.to_owned(),
        }
    });
    words.collect::<Vec<_>>().join(" ").chars().take(ERROR_CHARS_MAX).collect()
}
