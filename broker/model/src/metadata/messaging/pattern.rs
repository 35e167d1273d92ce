//! The regular expressions with which permissions and policies select names.

use std::sync::Arc;

use fancy_regex::{Regex, RegexBuilder};

use crate::limits::{PATTERN_BACKTRACKS_MAX, PATTERN_BYTES_MAX, PATTERN_COMPILED_BYTES_MAX};

/// The patterns that match every name. They are the most common ones, and are not compiled.
const MATCH_ALL: [&str; 4] = ["", ".*", "^.*", "^"];

/// An unanchored regular expression. As in RabbitMQ, it may use look-around.
#[derive(Debug, Clone)]
pub struct Pattern {
    source: Arc<str>,
    /// `None` if every name matches.
    regex: Option<Arc<Regex>>,
}

impl Pattern {
    /// Compiles a pattern.
    ///
    /// # Errors
    /// Returns the reason if the pattern is invalid or too large.
    pub fn new(source: &str) -> Result<Self, String> {
        if source.len() > PATTERN_BYTES_MAX {
            return Err(format!("it is longer than {PATTERN_BYTES_MAX} bytes"));
        }
        let compile = || {
            RegexBuilder::new(source)
                .backtrack_limit(PATTERN_BACKTRACKS_MAX)
                .delegate_size_limit(PATTERN_COMPILED_BYTES_MAX)
                .delegate_dfa_size_limit(PATTERN_COMPILED_BYTES_MAX)
                .build()
        };
        let regex = needs_compiling(source).then(compile).transpose().map_err(|error| error.to_string())?;
        Ok(Self { source: source.into(), regex: regex.map(Arc::new) })
    }

    /// Returns the text of the pattern.
    pub fn as_str(&self) -> &str {
        &self.source
    }

    /// Returns whether the pattern occurs in `name`. It does not if the search exceeds the backtracking limit.
    pub fn matches(&self, name: &str) -> bool {
        self.regex.as_ref().is_none_or(|regex| regex.is_match(name).unwrap_or(false))
    }
}

/// Returns whether a pattern is held in compiled form.
pub(crate) fn needs_compiling(source: &str) -> bool {
    !MATCH_ALL.contains(&source)
}
