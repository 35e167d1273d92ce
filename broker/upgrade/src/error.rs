//! Why an upgrade has failed or was refused.

use std::io;
use std::path::{Path, PathBuf};

pub(crate) type Result<T> = std::result::Result<T, UpgradeError>;

/// An error from an upgrade.
#[derive(Debug, thiserror::Error)]
pub enum UpgradeError {
    /// A file cannot be read or written.
    #[error("{0}: {1}; correct this, and run `corelane upgrade` again")]
    Io(PathBuf, #[source] io::Error),
    /// Another process has locked the directory.
    #[error("{0} is in use by another process; stop the broker first")]
    InUse(PathBuf),
    /// The node was killed, or has not finished its work on this file or directory.
    #[error(
        "{0} shows that the node did not stop cleanly; start it with build b8b00ef0, wait until it is ready, and stop \
         it with SIGTERM. If other nodes are converted already, see docs/operate/upgrade-format-2.md"
    )]
    UncleanStop(PathBuf),
    /// A file is not what format 2 prescribes.
    #[error("{0} is corrupt: {1}")]
    Corrupt(PathBuf, String),
    /// The data cannot be converted as it is. The text follows the path, and says what to do.
    #[error("{0} {1}")]
    Refused(PathBuf, String),
}

impl UpgradeError {
    pub(crate) fn io(path: &Path) -> impl Fn(io::Error) -> Self {
        |error| Self::Io(path.to_owned(), error)
    }

    pub(crate) fn corrupt(path: &Path, reason: &str) -> Self {
        Self::Corrupt(path.to_owned(), reason.to_owned())
    }

    pub(crate) fn refused(path: &Path, reason: &str) -> Self {
        Self::Refused(path.to_owned(), reason.to_owned())
    }
}
