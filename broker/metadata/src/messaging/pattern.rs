//! The regular expressions with which permissions and policies select names.

use std::sync::Arc;

use broker_filter::regex::NameRegex;

/// An unanchored regular expression in the metadata.
#[derive(Debug, Clone)]
pub(super) struct Pattern {
    source: Arc<str>,
    regex: Arc<NameRegex>,
}

impl Pattern {
    /// Compiles a pattern. The error message names it.
    pub(super) fn new(source: &str) -> Result<Self, String> {
        let regex =
            NameRegex::new(source).map_err(|reason| format!("invalid_regexp '{source}': {reason}"))?;
        Ok(Self { source: source.into(), regex: Arc::new(regex) })
    }

    /// Returns the text of the pattern.
    pub(super) fn as_str(&self) -> &str {
        &self.source
    }

    /// Returns whether the pattern occurs in `name`.
    pub(super) fn matches(&self, name: &str) -> bool {
        self.regex.is_match(name)
    }

    /// Returns the bytes charged for the compiled form.
    pub(super) fn compiled_bytes(&self) -> u64 {
        (size_of::<NameRegex>() + self.regex.size_bytes()) as u64
    }
}
