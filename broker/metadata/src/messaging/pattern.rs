//! The regular expressions with which permissions and policies select names.

use std::sync::Arc;

use broker_filter::regex::{NameRegex, RegexError};
use tracing::warn;

/// An unanchored regular expression in the metadata.
///
/// An earlier version may have stored one that is now refused. It keeps its text, but the names that it selects
/// are unknown.
#[derive(Debug, Clone)]
pub(super) struct Pattern {
    source: Arc<str>,
    regex: Arc<Result<NameRegex, RegexError>>,
}

impl Pattern {
    pub(super) fn new(source: &str) -> Self {
        Self { source: source.into(), regex: Arc::new(NameRegex::new(source)) }
    }

    /// Returns the text of the pattern.
    pub(super) fn as_str(&self) -> &str {
        &self.source
    }

    /// Returns whether the pattern cannot be evaluated.
    pub(super) fn is_refused(&self) -> bool {
        self.regex.is_err()
    }

    /// Returns whether the pattern occurs in `name`, or is refused.
    pub(super) fn may_match(&self, name: &str) -> bool {
        self.is_refused() || self.matches(name)
    }

    /// Returns whether the pattern is known to occur in `name`.
    pub(super) fn matches(&self, name: &str) -> bool {
        (*self.regex).as_ref().is_ok_and(|regex| regex.is_match(name))
    }

    /// Returns the bytes charged for the compiled form.
    pub(super) fn compiled_bytes(&self) -> u64 {
        (size_of::<NameRegex>() + (*self.regex).as_ref().map_or(0, NameRegex::size_bytes)) as u64
    }

    /// Logs a warning if the pattern is refused. `kind` and `name` identify its policy or user.
    pub(super) fn warn_if_refused(&self, vhost: &str, kind: &str, name: &str) {
        if let Err(reason) = &*self.regex {
            warn!(vhost, kind, name, %reason, "a stored pattern is no longer supported and must be replaced");
        }
    }
}
