//! Derives the AMQP 0-9-1 properties of a message, on which the broker and the other protocols act.

use std::borrow::Cow;
use std::ops::Range;

use percent_encoding::percent_decode_str;
use wire::amqp::properties::{EXPIRATION_MS_MAX, PERSISTENT, Properties};

use super::envelope;
use super::sections::Sections;
use crate::field_table::{short, uuid_to_urn};
use crate::value::Value;

/// The `type` of a message whose body consists of encoded sections.
pub(super) const ENCODED_BODY_TYPE: &str = "amqp-1.0";
/// The annotation that corresponds to the property `type`.
pub(super) const TYPE_ANNOTATION: &str = "x-basic-type";
pub(super) const QUEUE_ADDRESS_PREFIX: &str = "/queues/";
/// The size of the derived headers: half of the frame size that AMQP 0-9-1 clients use by default.
const HEADERS_BYTES_MAX: usize = 64 << 10;

impl Sections<'_> {
    /// Appends the message's encoded AMQP 0-9-1 properties, including its envelope, to `properties`. Returns the range
    /// of the body within the payload that was passed to [`Self::parse`].
    ///
    /// `origin` identifies the publisher's container. `now_ms` turns an absolute expiry time into a time to live.
    pub fn to_stored(
        &self,
        origin: u64,
        default_priority: Option<u8>,
        now_ms: i64,
        properties: &mut Vec<u8>,
    ) -> Range<usize> {
        let mut headers = self.headers();
        let message_id = convert_id(self.message_id(), "x-message-id", &mut headers);
        let correlation_id = convert_id(self.correlation_id(), "x-correlation-id", &mut headers);
        let remaining_ms =
            self.absolute_expiry_time().map(|at_ms| (at_ms - now_ms).clamp(0, EXPIRATION_MS_MAX));
        let expiration = self.header.ttl.map(i64::from).or(remaining_ms).map(|ttl_ms| ttl_ms.to_string());
        let reply_to = self.reply_to().map(|address| match address.strip_prefix(QUEUE_ADDRESS_PREFIX) {
            Some(queue) => percent_decode_str(queue).decode_utf8_lossy(),
            None => address.into(),
        });
        let kind = if self.body.start == self.body_sections_start && !self.body.is_empty() {
            Some(ENCODED_BODY_TYPE)
        } else {
            self.annotation(TYPE_ANNOTATION).and_then(|kind| kind.as_str())
        };
        let view = Properties {
            content_type: short_bytes(self.content_type()),
            content_encoding: short_bytes(self.content_encoding()),
            headers: (!headers.is_empty()).then_some(&headers[..]),
            delivery_mode: Some(if self.header.durable { PERSISTENT } else { 1 }),
            priority: self.header.priority.or(default_priority),
            correlation_id: short_bytes(correlation_id.as_deref()),
            reply_to: short_bytes(reply_to.as_deref()),
            expiration: short_bytes(expiration.as_deref()),
            message_id: short_bytes(message_id.as_deref()),
            timestamp: self.creation_time().map(|time_ms| time_ms as u64 / 1_000),
            kind: short_bytes(kind),
            // A long ID is truncated rather than omitted, so that the broker still checks it.
            user_id: self.user_id(),
            app_id: short_bytes(self.group_id()),
            cluster_id: None,
            envelope: Some(&[]),
        };
        let copied_bytes = headers.len() + self.properties_end.saturating_sub(self.bare_start);
        properties.reserve(48 + copied_bytes + self.encoded.len() - self.body.len());
        view.encode(properties);
        // The envelope is the last property, so it can grow in place.
        let start = properties.len();
        envelope::put(properties, self, origin);
        let envelope_bytes = (properties.len() - start) as u32;
        properties[start - 4..start].copy_from_slice(&envelope_bytes.to_be_bytes());
        self.body.clone()
    }

    /// Returns the encoded headers. Annotations come first, since they can affect routing and must not be omitted.
    fn headers(&self) -> Vec<u8> {
        let mut headers =
            Vec::with_capacity(2 * (self.annotations.bytes.len() + self.application_properties.bytes.len()));
        for (key, value) in self.annotations.pairs() {
            match short(key.as_str()) {
                Some("x-cc") => put_header(&mut headers, "CC", value),
                Some(TYPE_ANNOTATION | "x-exchange" | "x-routing-key" | "x-shovel-origin") => {}
                Some(name) if name.starts_with("x-") => put_header(&mut headers, name, value),
                _ => {}
            }
        }
        for (key, value) in self.application_properties.pairs() {
            match short(key.as_str()) {
                None | Some("CC" | "BCC" | "x-shovel-origin") => {}
                Some(name) => put_header(&mut headers, name, value),
            }
        }
        headers
    }
}

fn short_bytes(text: Option<&str>) -> Option<&[u8]> {
    short(text).map(str::as_bytes)
}

/// Returns an ID as a short string, or else appends it to `headers`.
fn convert_id<'a>(id: Option<Value<'a>>, header: &str, headers: &mut Vec<u8>) -> Option<Cow<'a, str>> {
    match id? {
        Value::Uuid(uuid) => Some(uuid_to_urn(uuid).into()),
        Value::Ulong(number) => Some(number.to_string().into()),
        other => {
            let text = short(other.as_str());
            if text.is_none() {
                put_header(headers, header, other);
            }
            text.map(Cow::from)
        }
    }
}

/// Appends an entry to an encoded table, unless the value has no counterpart or the table would become too large.
fn put_header(headers: &mut Vec<u8>, name: &str, value: Value<'_>) {
    let start = headers.len();
    headers.push(name.len() as u8);
    headers.extend_from_slice(name.as_bytes());
    // `to_field` would allocate a copy of the text.
    if let Some(text) = value.as_str() {
        headers.push(b'S');
        headers.extend((text.len() as u32).to_be_bytes());
        headers.extend_from_slice(text.as_bytes());
    } else if let Some(field) = value.to_field() {
        field.encode(headers);
    } else {
        headers.truncate(start);
    }
    if headers.len() > HEADERS_BYTES_MAX {
        headers.truncate(start);
    }
}
