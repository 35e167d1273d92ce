//! The properties of a message, and the names of the record headers that store them.

use std::borrow::Cow;
use std::fmt::{Display, Write as _};

use wire::kafka::hidden::MARK_HEADER;
use wire::kafka::reserved_headers::{self as header, ReservedHeaders};

/// The tag.
pub const TAGS: &str = "TAGS";
/// The keys for queries, separated by spaces.
pub const KEYS: &str = "KEYS";
/// The message ID that the producer has chosen.
pub const UNIQ_KEY: &str = "UNIQ_KEY";
/// The delay level, counted from 1.
pub const DELAY: &str = "DELAY";
/// `true` in a half message and its committed copy.
pub const TRAN_MSG: &str = "TRAN_MSG";
/// The producer group that receives the check-backs of a half message.
pub const PGROUP: &str = "PGROUP";
/// The wire name of the topic to which a retried message was first sent.
pub const RETRY_TOPIC: &str = "RETRY_TOPIC";
/// The ID of a retried message before its first retry.
pub const ORIGIN_MESSAGE_ID: &str = "ORIGIN_MESSAGE_ID";
/// The due time of a timer that was delivered. A message that has it is not delayed by a timer again.
pub const TIMER_OUT_MS: &str = "TIMER_OUT_MS";
/// The client ID of the producer that waits for a reply, in a request and in its reply.
pub const REPLY_TO_CLIENT: &str = "REPLY_TO_CLIENT";

/// The record header that stores the fixed fields of a message as `1,FLAG,BORN_MS,RECONSUME_TIMES,BORN_HOST`,
/// followed by `,USER` in a half message. The first number is the version of this format.
pub const ENVELOPE_HEADER: &str = header::ROCKETMQ_ENVELOPE;
/// The record header that marks a compressed value as `ENCODING,CRC32`.
pub(crate) const COMPRESSED_HEADER: &str = "rocketmq-compressed";

pub(crate) const NAME_END: u8 = 1;
pub(crate) const VALUE_END: u8 = 2;
/// The prefix of a header that stores a property with a reserved name.
pub(crate) const ESCAPE_PREFIX: &str = "rocketmq.";

/// The properties of a message in their wire format, in which byte 1 ends each name and byte 2 each value.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Properties(pub(crate) String);

impl Properties {
    /// Returns the names and values. Like RocketMQ, it skips entries in which either is empty.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        entries(&self.0)
    }

    /// Returns the last value of the property `name`.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.iter().fold(None, |found, (other, value)| if other == name { Some(value) } else { found })
    }

    /// Adds or replaces a property. The value is cut at its first byte 2, so that it cannot add other properties.
    pub fn set(&mut self, name: &str, value: impl Display) {
        self.remove(name);
        self.push(name, value);
    }

    /// Removes a property, if it is present.
    pub fn remove(&mut self, name: &str) {
        if self.get(name).is_some() {
            for (other, value) in std::mem::take(self).iter().filter(|(other, _)| *other != name) {
                self.push(other, value);
            }
        }
    }

    fn push(&mut self, name: &str, value: impl Display) {
        let value_end = char::from(VALUE_END);
        if !self.0.is_empty() && !self.0.ends_with(value_end) {
            self.0.push(value_end);
        }
        let start = self.0.len();
        let _ = write!(self.0, "{name}{}{value}", char::from(NAME_END));
        if let Some(len) = self.0[start..].find(value_end) {
            self.0.truncate(start + len);
        }
    }
}

impl From<&str> for Properties {
    fn from(encoded: &str) -> Self {
        Self(encoded.to_owned())
    }
}

/// Like [`Properties::iter`], for borrowed text.
pub(crate) fn entries(encoded: &str) -> impl Iterator<Item = (&str, &str)> {
    let pairs =
        encoded.split(char::from(VALUE_END)).filter_map(|entry| entry.split_once(char::from(NAME_END)));
    pairs.filter(|(name, value)| !name.is_empty() && !value.is_empty())
}

/// Appends a property, unless the format cannot carry its value or it would end after `end_max`. Only its last
/// separator, which is optional, can exceed that limit.
pub(crate) fn put(out: &mut Vec<u8>, end_max: usize, name: &str, value: &[u8]) {
    let fits = !value.is_empty() && out.len() + name.len() + value.len() < end_max;
    if fits && !value.contains(&VALUE_END) && str::from_utf8(value).is_ok() {
        out.extend_from_slice(name.as_bytes());
        out.push(NAME_END);
        out.extend_from_slice(value);
        out.push(VALUE_END);
    }
}

/// Returns the name of the record header that stores the property `name`.
pub fn header_name(name: &str) -> Cow<'_, str> {
    Cow::Borrowed(match name {
        TAGS => header::TAG,
        KEYS => header::KEYS,
        UNIQ_KEY => header::MESSAGE_ID,
        _ if is_reserved(name) => return Cow::Owned([ESCAPE_PREFIX, name].concat()),
        _ => name,
    })
}

/// Reverses the escaping of [`header_name`]. Returns `None` for a header that has a meaning for the broker.
pub(crate) fn unescaped(header_name: &str) -> Option<&str> {
    if is_reserved(header_name) { header_name.strip_prefix(ESCAPE_PREFIX) } else { Some(header_name) }
}

/// Returns whether the broker interprets a header with this name, or the name is an escaped form of such a name.
fn is_reserved(mut name: &str) -> bool {
    while let Some(rest) = name.strip_prefix(ESCAPE_PREFIX) {
        name = rest;
    }
    matches!(name, ENVELOPE_HEADER | MARK_HEADER | header::TAG | header::KEYS | header::SENT_AT)
        || name == COMPRESSED_HEADER
        || name.starts_with(header::CHECK_PREFIX)
        || ReservedHeaders::of(name.as_bytes()) != ReservedHeaders::NONE
}
