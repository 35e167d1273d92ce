//! The errors after which a link tries again. Their messages reach logs and clients, so they hold no credential.

use broker_controller::command::CommandError;
use wire::kafka::ErrorCode;

/// The reason why a step of a link failed.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum LinkError {
    #[error("cannot use '{name}' in link.config.dir: {reason}")]
    Properties { name: String, reason: String },
    #[error("the connection to {address} failed: {reason}")]
    Connection { address: String, reason: String },
    #[error("cannot {action}: the source returned {code}")]
    Rejected { action: String, code: ErrorCode },
    #[error("the source's cluster ID has changed from {expected:.40} to {found:.40}")]
    OtherCluster { expected: String, found: String },
    #[error("the source has too many committed offsets; select fewer groups with --groups")]
    TooManyOffsets,
    #[error("the source has too many disabled users and ACLs for User:*; delete some, or use prefixed ACLs")]
    TooManyDenials,
    #[error(
        "pending delayed records and half messages are not copied; allow the link Describe on the source cluster"
    )]
    HiddenRecordsDenied,
    #[error(transparent)]
    Local(#[from] CommandError),
}

/// Converts the error code of a response. `action` completes the phrase "cannot ...".
pub(crate) fn check(code: i16, action: impl FnOnce() -> String) -> Result<(), LinkError> {
    if code == 0 { Ok(()) } else { Err(rejected(code, action())) }
}

/// Like [`check`], for a code that is known to be an error.
pub(crate) fn rejected(code: i16, action: String) -> LinkError {
    LinkError::Rejected { action, code: ErrorCode::from_code(code).unwrap_or(ErrorCode::UnknownServerError) }
}
