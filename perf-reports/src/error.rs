//! The error type of all commands.

use std::path::{Path, PathBuf};
use std::{fmt, io};

/// An error that prevents a command from completing.
#[derive(Debug)]
pub(crate) enum ReportError {
    /// A file cannot be read or written.
    File { operation: &'static str, path: PathBuf, cause: io::Error },
    /// A file is not valid JSON or does not match its schema.
    Parse { path: PathBuf, expected: &'static str, cause: serde_json::Error },
    /// A file is of a different kind than expected.
    Kind { path: PathBuf, expected: &'static str, found: String },
    /// A file has an unsupported format version.
    Format { path: PathBuf, expected: &'static str, found: String, known: u64 },
    /// The request cannot be carried out with the given input.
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

impl fmt::Display for ReportError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File { operation, path, cause } => {
                write!(f, "cannot {operation} {}: {cause}", path.display())
            }
            Self::Parse { path, expected, cause } => {
                write!(f, "{} is not a valid {expected}: {cause}", path.display())
            }
            Self::Kind { path, expected, found } => {
                write!(f, "{} is not a {expected}: {found}", path.display())
            }
            Self::Format { path, expected, found, known } => write!(
                f,
                "{} has format {found}, but only a {expected} of format {known} is supported; use the \
                 perf-reports version that matches the loadgen that wrote it",
                path.display()
            ),
            Self::InvalidInput(message) => f.write_str(message),
        }
    }
}

impl std::error::Error for ReportError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::File { cause, .. } => Some(cause),
            Self::Parse { cause, .. } => Some(cause),
            Self::Kind { .. } | Self::Format { .. } | Self::InvalidInput(_) => None,
        }
    }
}
