//! The named fields of a header, which RocketMQ calls `extFields`.

use std::fmt::{self, Display, Write as _};
use std::str::FromStr;

use crate::error::{DecodeError, parse};
use crate::limits::FIELDS_MAX;
use crate::system::TRACE_PROPERTIES;

/// The initial capacity for text, which fits the response to a send or a pull.
const RESPONSE_TEXT_BYTES: usize = 224;
/// The initial capacity for the fields of a response.
const RESPONSE_FIELDS: usize = 8;
/// The initial capacity for fields, which fits a signed send or pull.
const USUAL_FIELDS: usize = 20;

/// The fields of a header as text, in their order on the wire. They usually take two allocations in total, and do not
/// keep their frame alive.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Fields {
    /// All names and values, without separators.
    text: String,
    /// The positions in `text` of each field's name, value and end.
    spans: Vec<[u32; 3]>,
}

impl Fields {
    /// Returns an empty set, without allocating.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the fields that the response to every send has.
    pub fn for_send_response() -> Self {
        TRACE_PROPERTIES.iter().fold(Self::new(), |fields, (name, value)| fields.with(name, value))
    }

    /// Returns the value of the first field named `name`.
    pub fn text(&self, name: &str) -> Option<&str> {
        let (text, name) = (self.text.as_bytes(), name.as_bytes());
        // All names of a send have one letter, so comparing the first byte saves most calls to `memcmp`.
        let is_wanted = |other: &[u8]| other.first() == name.first() && other == name;
        let [_, value, end] = self.positions().find(|&[start, value, _]| is_wanted(&text[start..value]))?;
        Some(&self.text[value..end])
    }

    /// Returns the value of a field, and fails if it is absent.
    pub fn required_text(&self, name: &'static str) -> Result<&str, DecodeError> {
        self.text(name).ok_or(DecodeError::Missing(name))
    }

    /// Parses a field, and fails if it is absent or invalid.
    pub fn required<T: FromStr>(&self, name: &'static str) -> Result<T, DecodeError> {
        parse(name, self.required_text(name)?)
    }

    /// Parses a field unless it is absent or empty, and fails if it is invalid.
    pub fn optional<T: FromStr>(&self, name: &'static str) -> Result<Option<T>, DecodeError> {
        self.text(name).filter(|value| !value.is_empty()).map(|value| parse(name, value)).transpose()
    }

    /// Returns whether a field is `1`, or `true` in any case.
    pub fn is_true(&self, name: &str) -> bool {
        self.text(name).is_some_and(|value| value == "1" || value.eq_ignore_ascii_case("true"))
    }

    /// Adds a field, whose name must be new.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl Display) -> Self {
        if self.spans.is_empty() {
            self.text.reserve(RESPONSE_TEXT_BYTES);
            self.spans.reserve(RESPONSE_FIELDS);
        }
        let start = self.text.len();
        self.text.push_str(name);
        let _ = write!(self.text, "{value}");
        self.spans.push([start, start + name.len(), self.text.len()].map(|at| at as u32));
        self
    }

    /// Returns the names and values.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.positions().map(|[start, value, end]| (&self.text[start..value], &self.text[value..end]))
    }

    /// Returns whether there are no fields.
    pub fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// Returns the memory that the fields have allocated.
    pub fn heap_bytes(&self) -> usize {
        self.text.capacity() + self.spans.capacity() * size_of::<[u32; 3]>()
    }

    pub(crate) fn with_capacity(text_bytes: usize) -> Self {
        Self { text: String::with_capacity(text_bytes), spans: Vec::with_capacity(USUAL_FIELDS) }
    }

    /// Adds a received field. `decode` appends the text of its name or value.
    pub(crate) fn push_encoded<T>(
        &mut self,
        name: T,
        value: T,
        decode: impl Fn(T, &mut String) -> Result<(), DecodeError>,
    ) -> Result<(), DecodeError> {
        if self.spans.len() >= FIELDS_MAX {
            return Err(DecodeError::Malformed("the header has too many fields"));
        }
        let start = self.text.len();
        decode(name, &mut self.text)?;
        let value_start = self.text.len();
        decode(value, &mut self.text)?;
        self.spans.push([start, value_start, self.text.len()].map(|at| at as u32));
        Ok(())
    }

    fn positions(&self) -> impl Iterator<Item = [usize; 3]> {
        self.spans.iter().map(|span| span.map(|at| at as usize))
    }
}

impl fmt::Debug for Fields {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_map().entries(self.iter()).finish()
    }
}
