//! The query parameters of a request. Unknown ones are rejected, because a misspelled `cursor` or `key` would
//! otherwise go unnoticed.

use crate::error::HttpError;
use crate::limits::NAME_BYTES_MAX;

/// The only parameter that may be repeated.
const REPEATABLE: &str = "header";

/// The decoded parameters, in order.
pub(crate) struct Query(Vec<(String, String)>);

/// The representation of records in a body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    /// The body is the value of one record.
    Raw,
    /// Each line is a value.
    Lines,
    /// Each line is a record as in `corelane consume --json`.
    Json,
}

impl Query {
    /// Parses a query string that may contain the `known` parameters.
    pub(crate) fn parse(text: &str, known: &[&str]) -> Result<Self, HttpError> {
        if percent_encoding::percent_decode_str(text).decode_utf8().is_err() {
            return Err(HttpError::bad_request(
                "the query is not UTF-8; send binary keys and headers as JSON lines",
            ));
        }
        let mut query = Self(Vec::new());
        for (name, value) in form_urlencoded::parse(text.as_bytes()).into_owned() {
            if !known.contains(&name.as_str()) {
                let expected = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
                return Err(HttpError::bad_request(format!(
                    "unknown parameter '{name}'; expected {expected}"
                )));
            }
            if name != REPEATABLE && query.get(&name).is_some() {
                return Err(HttpError::bad_request(format!("the parameter {name} is repeated")));
            }
            query.0.push((name, value));
        }
        Ok(query)
    }

    pub(crate) fn get(&self, wanted: &str) -> Option<&str> {
        self.0.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.as_str())
    }

    /// Returns the values of all `header` parameters.
    pub(crate) fn headers(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter(|(name, _)| name == REPEATABLE).map(|(_, value)| value.as_str())
    }

    /// Parses a parameter if it is present. `expected` describes the valid values for the error message.
    pub(crate) fn parsed<T>(
        &self,
        name: &str,
        expected: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<Option<T>, HttpError> {
        let invalid =
            |text| HttpError::bad_request(format!("invalid value '{text}' for {name}: expected {expected}"));
        self.get(name).map(|text| parse(text).ok_or_else(|| invalid(text))).transpose()
    }

    pub(crate) fn format(&self) -> Result<Option<Format>, HttpError> {
        self.parsed("format", "raw, lines or json", |text| match text {
            "raw" => Some(Format::Raw),
            "lines" => Some(Format::Lines),
            "json" => Some(Format::Json),
            _ => None,
        })
    }
}

/// Checks the length of a topic or group name, which must fit in a string of the Kafka protocol.
pub(crate) fn check_name(name: &str) -> Result<&str, HttpError> {
    if (1..=NAME_BYTES_MAX).contains(&name.len()) {
        return Ok(name);
    }
    Err(HttpError::bad_request(format!("a name must have from 1 to {NAME_BYTES_MAX} bytes")))
}
