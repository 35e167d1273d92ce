//! The error for invalid input.

use crate::limits::QUOTED_CHARS_MAX;

/// The reason why a frame or a part of it is invalid. Its text is meant for the remark of a response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The bytes do not have the expected structure.
    #[error("{0}")]
    Malformed(&'static str),
    /// The field or property with this name is absent.
    #[error("{0} is missing")]
    Missing(&'static str),
    /// A field, property or name has an invalid value.
    #[error("invalid value {value:?} for {name}: {reason}")]
    Invalid {
        /// The name of the field or property.
        name: &'static str,
        /// The start of the value.
        value: String,
        /// The rule that the value breaks.
        reason: &'static str,
    },
    /// A body is too large, possibly only after decompression.
    #[error("the body exceeds the limit of {limit} bytes")]
    TooLarge {
        /// The limit in bytes.
        limit: usize,
    },
}

impl DecodeError {
    pub(crate) fn invalid(name: &'static str, value: &str, reason: &'static str) -> Self {
        Self::Invalid { name, value: value.chars().take(QUOTED_CHARS_MAX).collect(), reason }
    }
}

/// Parses the value of the field or property `name`.
pub(crate) fn parse<T: std::str::FromStr>(name: &'static str, value: &str) -> Result<T, DecodeError> {
    value.parse().map_err(|_| DecodeError::invalid(name, value, "wrong type or out of range"))
}
