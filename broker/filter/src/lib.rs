//! Record filters: tag expressions, SQL92 selectors and regular expressions.
//!
//! Views, share groups, the command line and the console all select records with a [`Filter`]. The language is
//! described in `docs/reference/filters.md`.
//!
//! | module | purpose |
//! |---|---|
//! | `expression` | the tree of a filter and its evaluation, independent of any syntax |
//! | `value` | the values in that tree, their conversions and arithmetic |
//! | `pattern` | `LIKE` patterns and regular expressions |
//! | [`regex`] | the bounded regular expressions of filters and of all other requests |
//! | `tags` | the parser of tag expressions |
//! | `lexer`, `parser` | the parser of SQL92 selectors |
//! | `erlang_term`, `jms` | JMS selectors, as SQL text or as the Erlang terms of `rabbitmq-jms` |
//! | `jms_message` | the JMS headers and properties of an AMQP message |
//! | `rocketmq` | the dialect of SQL92 that RocketMQ clients send |
//!
//! Evaluation cannot fail, and allocates only to format a JMS message ID. It depends only on the record, so every
//! replica selects the same records.
//!
//! See `design/record-features.md` for the design and its reasons.

#![forbid(unsafe_code)]

mod erlang_term;
mod expression;
mod jms;
mod jms_message;
mod lexer;
mod parser;
mod pattern;
pub mod regex;
mod rocketmq;
mod tags;
mod value;

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use siphasher::sip::SipHasher13;
use wire::kafka::record_view::RecordView;

use crate::expression::{Condition, Resolved};
pub use crate::jms::JmsSelector;
use crate::lexer::Dialect;
pub use crate::rocketmq::RocketMqSelector;

/// The length of the longest filter. The SQL text of a JMS selector has no such limit.
pub const SOURCE_BYTES_MAX: usize = 4096;
/// The number of comparisons and arithmetic operators in a filter. A list of tags or an `IN` list counts as one.
/// In a JMS selector, only arithmetic operators count, because each makes the tree deeper.
pub const TERMS_MAX: usize = 64;
/// The depth to which parentheses, `NOT` and signs can be nested.
pub const DEPTH_MAX: usize = 16;
/// The depth to which the SQL text of a JMS selector can be nested. A chain such as `a OR b OR c` is not nested.
pub const JMS_SQL_DEPTH_MAX: usize = 64;
/// The length of the longest JMS selector, as an Erlang term.
pub const JMS_BYTES_MAX: usize = 64 << 10;
/// The depth to which a JMS selector can be nested. Each operator in a chain such as `a OR b OR c` adds a level.
pub const JMS_DEPTH_MAX: usize = 128;

/// The prefix of a name that stands only for a JSON field of the value.
pub const FIELD_PREFIX: &str = "$value.";
/// The prefix of a name that stands only for a header.
pub const HEADER_PREFIX: &str = "$header.";

/// A parsed filter. Clones share the expression, and two filters are equal if their text is.
#[derive(Clone)]
pub struct Filter(Arc<Parsed>);

struct Parsed {
    source: Box<str>,
    fingerprint: u64,
    test: Test,
}

enum Test {
    Condition(Condition),
    Function(Box<dyn Fn(&RecordView<'_>) -> bool + Send + Sync>),
}

/// The reason why a text is not a filter.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("at position {position}: {reason}")]
pub struct ParseError {
    /// The position of the error in characters, counted from 1.
    pub position: usize,
    /// What is wrong, and how to correct it.
    pub reason: String,
}

impl Filter {
    /// Parses a tag expression (`TagA||TagB`, a single tag or `*`) or an SQL92 selector.
    ///
    /// # Errors
    /// Fails if the text is empty or malformed, exceeds a limit, or compares values that can never be compared.
    pub fn parse(source: &str) -> Result<Self, ParseError> {
        Self::parse_in(source, Dialect::Filter)
    }

    /// Like [`Self::parse`], for a tool that evaluates the filter with [`Self::matches_with`]. Names can have the
    /// [`FIELD_PREFIX`], and strings can be ordered.
    pub fn parse_for_tool(source: &str) -> Result<Self, ParseError> {
        Self::parse_in(source, Dialect::Tool)
    }

    fn parse_in(source: &str, dialect: Dialect) -> Result<Self, ParseError> {
        check_length(source)?;
        if source.trim().is_empty() {
            return Err(ParseError::new(source, 0, "the filter is empty; use * to select all records"));
        }
        let condition = match tags::parse(source) {
            Some(tags) => tags?,
            None => parser::parse(source, dialect)?,
        };
        let fingerprint = SipHasher13::new().hash(source.as_bytes());
        Ok(Self(Arc::new(Parsed { source: source.into(), fingerprint, test: Test::Condition(condition) })))
    }

    /// Creates a filter from another language. `source` must determine `matches`, and must not be valid for
    /// [`Self::parse`], because it identifies the filter in caches.
    pub fn from_fn(source: &str, matches: impl Fn(&RecordView<'_>) -> bool + Send + Sync + 'static) -> Self {
        let fingerprint = SipHasher13::new().hash(source.as_bytes());
        Self(Arc::new(Parsed { source: source.into(), fingerprint, test: Test::Function(Box::new(matches)) }))
    }

    /// Returns whether the filter is true for `record`. A filter whose value is unknown does not match.
    #[must_use]
    pub fn matches(&self, record: &RecordView<'_>) -> bool {
        match &self.0.test {
            Test::Condition(condition) => condition.evaluate(record) == Some(true),
            Test::Function(matches) => matches(record),
        }
    }

    /// Like [`Self::matches`], but `resolve` returns the value for a name. It is called only if that value is needed.
    #[must_use]
    pub fn matches_with<'a>(
        &'a self,
        record: RecordView<'a>,
        resolve: &dyn Fn(&str) -> Option<&'a [u8]>,
    ) -> bool {
        match &self.0.test {
            Test::Condition(condition) => condition.evaluate(&Resolved { record, resolve }) == Some(true),
            Test::Function(matches) => matches(&record),
        }
    }

    /// Returns the names of the headers and JSON fields that the filter reads.
    #[must_use]
    pub fn names(&self) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        if let Test::Condition(condition) = &self.0.test {
            condition.collect_names(&mut names);
        }
        names
    }

    /// Returns a hash of the filter's text, which is the same on every node.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        self.0.fingerprint
    }

    /// Returns the text that the filter was parsed from.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0.source
    }

    /// Returns the tag if the filter is a single word. Its author may have meant a header of that name, so tools
    /// point out how the word is understood.
    #[must_use]
    pub fn single_tag(&self) -> Option<&str> {
        Some(self.as_str().trim()).filter(|word| tags::is_tag(word) && !lexer::is_reserved(word))
    }
}

impl FromStr for Filter {
    type Err = ParseError;

    fn from_str(source: &str) -> Result<Self, ParseError> {
        Self::parse(source)
    }
}

impl PartialEq for Filter {
    fn eq(&self, other: &Self) -> bool {
        self.as_str() == other.as_str()
    }
}

impl Eq for Filter {}

impl fmt::Display for Filter {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.as_str())
    }
}

impl fmt::Debug for Filter {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("Filter").field(&self.as_str()).finish()
    }
}

impl ParseError {
    /// Creates an error at the byte with the index `start`.
    fn new(source: &str, start: usize, reason: impl Into<String>) -> Self {
        let preceding = source.char_indices().take_while(|(index, _)| *index < start).count();
        Self { position: preceding + 1, reason: reason.into() }
    }
}

fn check_length(source: &str) -> Result<(), ParseError> {
    if source.len() > SOURCE_BYTES_MAX {
        let reason = format!("a filter can have at most {SOURCE_BYTES_MAX} bytes");
        return Err(ParseError::new(source, SOURCE_BYTES_MAX, reason));
    }
    Ok(())
}
