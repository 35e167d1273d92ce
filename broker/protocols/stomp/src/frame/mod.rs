//! The frames of STOMP 1.0, 1.1 and 1.2. The codec performs no I/O, and no input makes it panic.

mod decode;
mod encode;
#[cfg(test)]
mod tests;

use std::str::FromStr;

use bytes::Bytes;
use wire::kafka::Str;

pub(crate) use self::decode::{DecodeError, Decoder};
pub(crate) use self::encode::FrameWriter;
use crate::failure::{Failure, Result};
use crate::limits::NAME_BYTES_MAX;

/// A version of the protocol. It determines how headers are escaped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Version {
    V1_0,
    V1_1,
    V1_2,
}

impl Version {
    /// The supported versions, oldest first.
    pub(crate) const ALL: [Self; 3] = [Self::V1_0, Self::V1_1, Self::V1_2];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::V1_0 => "1.0",
            Self::V1_1 => "1.1",
            Self::V1_2 => "1.2",
        }
    }
}

/// The command of a client's frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Command {
    Connect,
    Stomp,
    Send,
    Subscribe,
    Unsubscribe,
    Ack,
    Nack,
    Begin,
    Commit,
    Abort,
    Disconnect,
}

/// A frame from a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Frame {
    pub(crate) command: Command,
    /// The name and first value of each header, unescaped. Strings that had no escape sequence share one allocation.
    pub(crate) headers: Vec<(Str, Str)>,
    /// The body, which is a slice of the input buffer.
    pub(crate) body: Bytes,
}

impl Frame {
    pub(crate) fn header(&self, name: &str) -> Option<&Str> {
        self.headers.iter().find(|(key, _)| key == name).map(|(_, value)| value)
    }

    /// Returns a header that must be present.
    pub(crate) fn required(&self, name: &str) -> Result<&Str> {
        self.header(name).ok_or_else(|| {
            let summary = match name {
                "destination" => "Missing destination",
                "transaction" => "Missing transaction",
                _ => "Missing header",
            };
            let command = format!("{:?}", self.command).to_ascii_uppercase();
            Failure::new(summary, format!("this {command} frame needs the header '{name}'"))
        })
    }

    /// Returns a header that must not be longer than [`NAME_BYTES_MAX`].
    pub(crate) fn short_header(&self, name: &str) -> Result<Option<&Str>> {
        match self.header(name) {
            Some(value) if value.len() > NAME_BYTES_MAX => {
                Err(Failure::invalid_header(name, value, &format!("at most {NAME_BYTES_MAX} bytes")))
            }
            value => Ok(value),
        }
    }

    /// Parses a header. `expected` describes the valid values.
    pub(crate) fn parsed<T: FromStr>(&self, name: &str, expected: &str) -> Result<Option<T>> {
        let parse =
            |value: &Str| value.trim().parse().map_err(|_| Failure::invalid_header(name, value, expected));
        self.header(name).map(parse).transpose()
    }

    /// Parses a Boolean header case-insensitively, because Python clients send `True`.
    pub(crate) fn flag(&self, name: &str) -> Result<Option<bool>> {
        match self.header(name) {
            None => Ok(None),
            Some(value) if value.eq_ignore_ascii_case("true") => Ok(Some(true)),
            Some(value) if value.eq_ignore_ascii_case("false") => Ok(Some(false)),
            Some(value) => Err(Failure::invalid_header(name, value, "true or false")),
        }
    }
}
