//! The properties of a message in the `basic` class (AMQP 0-9-1, section 4.2.6.1).
//!
//! Encoded properties are the end of a content header: two bytes of flags, then each property that is present. The
//! broker stores and forwards them byte for byte.
//!
//! Stored properties can end with an [envelope](Properties::envelope), on a flag that AMQP 0-9-1 leaves unused. It must
//! never cross an AMQP 0-9-1 connection.

use std::borrow::Cow;

use super::field::{Cursor, DecodeError, put_long_string, put_short_string};
use super::table;

/// The encoding of a message without properties.
pub const NONE: &[u8] = &[0, 0];
/// The `delivery_mode` of a persistent message.
pub const PERSISTENT: u8 = 2;
/// The largest `expiration` of a message: ten years, as in RabbitMQ.
pub const EXPIRATION_MS_MAX: i64 = 315_360_000_000;

macro_rules! properties {
    (@type short_string) => { &'a [u8] };
    (@type long_string) => { &'a [u8] };
    (@type octet) => { u8 };
    (@type timestamp) => { u64 };
    (@read $cursor:ident, timestamp) => { u64::from_be_bytes($cursor.array()?) };
    (@read $cursor:ident, $kind:ident) => { $cursor.$kind()? };
    (@write $out:ident, $value:ident, short_string) => { put_short_string($out, $value) };
    (@write $out:ident, $value:ident, long_string) => { put_long_string($out, $value) };
    (@write $out:ident, $value:ident, $number:ident) => { $out.extend($value.to_be_bytes()) };
    ($($bit:literal $name:ident: $kind:ident, $doc:literal;)+) => {
        /// The properties of a message, borrowed from their encoding.
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
        pub struct Properties<'a> {
            $(#[doc = $doc] pub $name: Option<properties!(@type $kind)>,)+
        }

        impl<'a> Properties<'a> {
            /// Decodes properties without looking into their headers.
            #[inline]
            pub fn parse(encoded: &'a [u8]) -> Result<Self, DecodeError> {
                let mut cursor = Cursor(encoded);
                let flags = u16::from_be_bytes(cursor.array()?);
                if flags & 1 != 0 {
                    return Err(DecodeError::PropertyFlags);
                }
                let properties = Self {
                    $($name: if flags & 1 << $bit == 0 { None } else { Some(properties!(@read cursor, $kind)) },)+
                };
                cursor.finish().map(|()| properties)
            }

            /// Appends the encoded properties to `out`.
            pub fn encode(&self, out: &mut Vec<u8>) {
                out.extend((0 $(| u16::from(self.$name.is_some()) << $bit)+).to_be_bytes());
                $(if let Some(value) = self.$name {
                    properties!(@write out, value, $kind);
                })+
            }
        }
    };
}

properties! {
    15 content_type: short_string, "The MIME type of the body.";
    14 content_encoding: short_string, "The MIME encoding of the body.";
    13 headers: long_string, "The application's headers, as an encoded [`table`].";
    12 delivery_mode: octet, "1 for a transient message, or [`PERSISTENT`].";
    11 priority: octet, "The priority. Higher values are delivered first.";
    10 correlation_id: short_string, "The ID of the request to which this message is the response.";
    9 reply_to: short_string, "The queue for the response.";
    8 expiration: short_string, "The time to live in milliseconds, as decimal text.";
    7 message_id: short_string, "The application's ID for the message.";
    6 timestamp: timestamp, "The application's timestamp, in seconds since the Unix epoch.";
    5 kind: short_string, "The application's message type, which AMQP calls `type`.";
    4 user_id: short_string, "The publishing user, which the broker verifies.";
    3 app_id: short_string, "The publishing application.";
    2 cluster_id: short_string, "Reserved.";
    1 envelope: long_string, "The original encoding of an AMQP 1.0 message, except for its body.";
}

impl<'a> Properties<'a> {
    /// Like [`Self::parse`], but also checks the headers.
    pub fn parse_and_validate(encoded: &'a [u8]) -> Result<Self, DecodeError> {
        let properties = Self::parse(encoded)?;
        properties.headers.map_or(Ok(()), table::validate).map(|()| properties)
    }

    /// Like [`Self::parse_and_validate`], for the properties in a client's content header, which have no envelope.
    pub fn parse_from_client(encoded: &'a [u8]) -> Result<Self, DecodeError> {
        if has_envelope(encoded) {
            Err(DecodeError::PropertyFlags)
        } else {
            Self::parse_and_validate(encoded)
        }
    }

    /// Returns the first header with this name.
    pub fn header(&self, name: &str) -> Option<table::ValueView<'a>> {
        table::find(self.headers?, name)
    }
}

/// Returns stored properties as an AMQP 0-9-1 client receives them.
#[inline]
pub fn without_envelope(encoded: &[u8]) -> Cow<'_, [u8]> {
    if !has_envelope(encoded) {
        return encoded.into();
    }
    let mut stripped = Vec::with_capacity(encoded.len());
    Properties { envelope: None, ..Properties::parse(encoded).unwrap_or_default() }.encode(&mut stripped);
    stripped.into()
}

#[inline]
fn has_envelope(encoded: &[u8]) -> bool {
    encoded.get(1).is_some_and(|flags| flags & 0b10 != 0)
}
