//! The error type of all commands.

use std::io;
use std::path::{Path, PathBuf};

/// An error that prevents a command from completing.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReportError {
    /// A file cannot be read or written.
    #[error("cannot {operation} {path}: {cause}")]
    File {
        operation: &'static str,
        path: PathBuf,
        #[source]
        cause: io::Error,
    },
    /// A file is not valid JSON or does not match its schema.
    #[error("{path} is not a valid {expected}: {cause}")]
    Parse {
        path: PathBuf,
        expected: &'static str,
        #[source]
        cause: serde_json::Error,
    },
    /// A file is of a different kind than expected.
    #[error("{path} is not a {expected}: {found}")]
    Kind { path: PathBuf, expected: &'static str, found: String },
    /// A file has an unsupported format version.
    #[error(
        "{path} has format {found}, but only a {expected} of format {known} is supported; use the \
         perf-reports version that matches the tool that wrote it"
    )]
    Format { path: PathBuf, expected: &'static str, found: String, known: u64 },
    /// The request cannot be carried out with the given input.
    #[error("{0}")]
    InvalidInput(String),
}

impl ReportError {
    pub(crate) fn invalid_input(message: impl Into<String>) -> Self {
        Self::InvalidInput(message.into())
    }

    pub(crate) fn reading(path: &Path, cause: io::Error) -> Self {
        Self::File { operation: "read", path: path.to_owned(), cause }
    }

    pub(crate) fn writing(path: &Path, cause: io::Error) -> Self {
        Self::File { operation: "write", path: path.to_owned(), cause }
    }
}
