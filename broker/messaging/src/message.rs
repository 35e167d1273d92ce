//! A message, and its form as a Kafka record.
//!
//! | part of the record | content |
//! |---|---|
//! | value | the body |
//! | key | the header `x-message-group`, if the message has one |
//! | timestamp | when the message entered the queue |
//! | header `amqp` | the encoded properties, byte for byte |
//! | headers `amqp.exchange`, `amqp.key` | the exchange and the routing key |
//! | header `amqp.forwarded` | [`Message::forwarded`], for a dead letter or a message that was delayed |
//! | header `amqp.group` | the hash of the [message group](group), if the message has one in this queue |
//! | headers `x-priority`, `x-expiration`, `x-delay` | the priority level, time to live and delay, if they apply |
//! | header `x-deliver-at` | the delivery time, in the queue of `amq.delayed` |
//! | header `x-dedup-id` | [`Message::duplicate_id`], except in the topic of an `x-source` |
//! | other headers | the message's own headers with a string, number or Boolean value, as text |
//!
//! The other headers are copies for Kafka consumers and filters, and AMQP consumers never see them. They exclude names
//! that start with `amqp` or that the broker acts on, and their number and size are limited.
//!
//! A record without a valid header `amqp` comes from a Kafka producer, and is delivered as a persistent message:
//!
//! | part of the record | part of the message |
//! |---|---|
//! | value | the body, which is empty for a null value |
//! | key | the header `x-message-group` |
//! | timestamp | the property `timestamp`, in seconds |
//! | header `content-type` | the property `content_type` |
//! | other headers | strings if they are UTF-8, and otherwise byte arrays, as far as they fit into a frame |
#![allow(missing_docs, reason = "the rkyv derives generate undocumented types")]

mod duplicate_id;
pub mod group;
#[cfg(test)]
pub(crate) mod tests;

use std::fmt::{self, Write as _};
use std::ops::Range;

use broker_features::record_features::key_index;
use broker_metadata::messaging::jms::EXPIRED_LEVEL;
use broker_metadata::messaging::queue::{QueueDefinition, QueueStorage};
use broker_metadata::messaging::rule::{Rule, Variable};
use broker_metadata::messaging::topic_permissions::MQTT_EXCHANGE;
use bytes::Bytes;
use rkyv::{Archive, Deserialize, Serialize};
use smallvec::SmallVec;
use wire::amqp::properties::{self, Properties};
use wire::amqp::table::{self, ValueView};
use wire::amqp::{Table, Value};
use wire::kafka::Str;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::partitioner::partition_of;
use wire::kafka::record_view::RecordView;
use wire::kafka::reserved_headers::{self, ReservedHeaders};

pub use self::duplicate_id::DuplicateId;
use crate::limits::{
    CONVERTED_HEADERS_BYTES_MAX, COPIED_HEADERS_BYTES_MAX, COPIED_HEADERS_MAX, DELAY_MS_MAX,
    EXPIRATION_MS_MAX, STORED_PROPERTIES_BYTES_MAX,
};

/// The header of an expired message with the milliseconds for which a default dead-letter queue keeps it. The property
/// `expiration` would make clients apply the message's original expiry again.
pub(crate) const EXPIRED_TTL: &str = "x-corelane-expired-ttl";

/// The header with the complete topic of an MQTT message, if that is too long for a routing key. Only the broker sets it.
pub const MQTT_TOPIC_HEADER: &str = "x-mqtt-topic";
pub(crate) const PROPERTIES_HEADER: &str = key_index::AMQP_PROPERTIES_HEADER;
pub(crate) const EXCHANGE_HEADER: &str = "amqp.exchange";
const ROUTING_KEY_HEADER: &str = "amqp.key";
pub(crate) const FORWARDED_HEADER: &str = "amqp.forwarded";
pub(crate) const PRIORITY_HEADER: &str = "x-priority";
pub(crate) const EXPIRATION_HEADER: &str = "x-expiration";
const GROUP_HEADER: &str = "x-message-group";
const CONTENT_TYPE_HEADER: &str = "content-type";

/// A message. Its parts are usually slices of a larger buffer, which they keep alive.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default, PartialEq, Eq)]
pub struct Message {
    /// The name of the exchange to which it was published, in UTF-8.
    pub exchange: Bytes,
    /// The routing key, in UTF-8.
    pub routing_key: Bytes,
    /// The encoded properties, which are valid.
    pub properties: Bytes,
    /// The body.
    pub body: Bytes,
    /// `None` for a message from a client. If the broker has forwarded it, the number of leading entries of `x-death`
    /// that date from after the client's publish. Records keep this field, but the peer format does not.
    #[rkyv(with = rkyv::with::Skip)]
    pub forwarded: Option<u16>,
    /// Set while the message is on its way from its publisher to its queues, each of which stores one copy for each
    /// ID. A message that is read from a queue has none, so a dead letter is never a duplicate of its original.
    #[rkyv(with = rkyv::with::Skip)]
    pub duplicate_id: Option<DuplicateId>,
}

impl Message {
    /// Returns the name of the exchange.
    pub fn exchange(&self) -> Str {
        Str::try_from(self.exchange.clone()).unwrap_or_default()
    }

    /// Returns the routing key.
    pub fn routing_key(&self) -> Str {
        Str::try_from(self.routing_key.clone()).unwrap_or_default()
    }

    /// Returns the decoded properties.
    pub fn properties(&self) -> Properties<'_> {
        Properties::parse(&self.properties).unwrap_or_default()
    }

    /// Returns the total size of the parts.
    pub fn bytes(&self) -> usize {
        self.exchange.len() + self.routing_key.len() + self.properties.len() + self.body.len()
    }

    /// Returns a copy that keeps no larger buffer alive.
    #[must_use]
    pub fn detached(&self) -> Self {
        let parts = [&self.exchange, &self.routing_key, &self.properties, &self.body].map(|part| &part[..]);
        let mut copy = Bytes::from(parts.concat());
        let [exchange, routing_key, properties, body] = parts.map(|part| copy.split_to(part.len()));
        Self { exchange, routing_key, properties, body, ..*self }
    }

    /// Changes the headers, and encodes the properties again.
    pub fn edit_headers(&mut self, edit: impl FnOnce(&mut Table)) {
        let properties = self.properties();
        let mut headers = Table::decode(properties.headers.unwrap_or_default()).unwrap_or_default();
        edit(&mut headers);
        let (headers, mut encoded) = (headers.to_bytes(), Vec::new());
        Properties { headers: Some(&headers), ..properties }.encode(&mut encoded);
        self.properties = encoded.into();
    }

    /// Merges in the annotations that consumers have added with the AMQP 1.0 outcome `modified`, if there are any.
    #[inline]
    #[must_use]
    pub(crate) fn annotated(mut self, annotations: &[u8]) -> Self {
        if !annotations.is_empty() {
            self.properties = wire_amqp10::annotations::apply(&self.properties(), annotations).into();
        }
        self
    }

    /// Removes every header with this name. Without one, the properties stay as they are.
    pub(crate) fn remove_header(&mut self, name: &str) {
        if self.properties().header(name).is_some() {
            self.edit_headers(|headers| headers.0.retain(|(other, _)| other != name));
        }
    }

    /// Removes `x-mqtt-topic` unless it is the long topic of which the routing key on `amq.topic` is the start.
    pub(crate) fn remove_forged_mqtt_topic(&mut self) {
        let is_genuine = |value: &ValueView<'_>| {
            let ValueView::String(topic) = value else { return false };
            let key = Bytes::from(wire_mqtt::topic::to_routing_key(topic));
            let Ok(key) = std::str::from_utf8(&key) else { return false };
            let kept = key.floor_char_boundary(u8::MAX.into());
            self.exchange == MQTT_EXCHANGE && kept < key.len() && self.routing_key == key[..kept]
        };
        let is_forged = table::entries(self.properties().headers.unwrap_or_default())
            .any(|(name, value)| name == MQTT_TOPIC_HEADER.as_bytes() && !is_genuine(&value));
        if is_forged {
            self.remove_header(MQTT_TOPIC_HEADER);
        }
    }

    /// Returns how long a default dead-letter queue keeps the message, if it is there because it has expired.
    pub(crate) fn expired_ttl_ms(&self) -> Option<i64> {
        self.properties().header(EXPIRED_TTL)?.as_integer()
    }

    /// Returns how long a delayed exchange holds the message. Only a forwarded message, which has no publisher to
    /// reject, can have a delay that fails [`Self::check_delay`]. An excessive one then counts as the longest.
    pub(crate) fn delay_ms(&self) -> Option<i64> {
        self.requested_delay_ms().filter(|delay_ms| *delay_ms > 0).map(|delay_ms| delay_ms.min(DELAY_MS_MAX))
    }

    /// Fails with the reason if a delayed exchange cannot honor the header `x-delay`.
    pub(crate) fn check_delay(&self) -> Result<(), String> {
        match self.requested_delay_ms() {
            Some(..=DELAY_MS_MAX) => Ok(()),
            Some(delay_ms) => {
                Err(format!("an x-delay of {delay_ms} ms exceeds the maximum of {DELAY_MS_MAX}"))
            }
            None => Err("x-delay must be a number of milliseconds".to_owned()),
        }
    }

    /// Returns the value of `x-delay`, 0 without that header, or `None` if it is no number. It is negative in a message
    /// that has already waited.
    fn requested_delay_ms(&self) -> Option<i64> {
        let round_up = |number: f64| (!number.is_nan()).then(|| number.ceil() as i64);
        match self.properties().header(reserved_headers::DELAY) {
            None | Some(ValueView::Scalar(Value::Void)) => Some(0),
            Some(ValueView::String(text)) => reserved_headers::parse_number(text),
            Some(ValueView::Scalar(Value::Float(number))) => round_up(number.into()),
            Some(ValueView::Scalar(Value::Double(number))) => round_up(number),
            Some(other) => other.as_integer(),
        }
    }

    /// Returns a copy whose record has this key.
    pub(crate) fn with_group(&self, key: &Bytes) -> Self {
        let mut copy = self.clone();
        copy.edit_headers(|headers| {
            headers.0.retain(|(name, _)| name != GROUP_HEADER);
            headers.set(GROUP_HEADER, Value::String(key.clone()));
        });
        copy
    }

    /// Returns the partition that a Kafka producer would choose for the message's record, if that has a key. A
    /// message group also stays in one partition.
    pub(crate) fn partition_of_group(&self, partitions: usize) -> Option<usize> {
        let mut numbers = Numbers::default();
        let properties = self.properties();
        let key = numbers
            .text_of(&properties.header(GROUP_HEADER).or_else(|| properties.header(group::HASH_HEADER))?)?;
        Some(partition_of(numbers.get(&key), partitions))
    }

    /// Appends the message to a batch for `queue`.
    pub(crate) fn push_to(&self, batch: &mut BatchBuilder, queue: &QueueDefinition, timestamp_ms: i64) {
        let properties = self.properties();
        let mut numbers = Numbers::default();
        let mut texts = SmallVec::<[(&str, Text<'_>); 12]>::new();
        if queue.holds_system_delays() {
            let at_ms = properties.header(reserved_headers::DELIVER_AT).and_then(|time| time.as_integer());
            texts.extend(at_ms.map(|at_ms| (reserved_headers::DELIVER_AT, numbers.add(at_ms))));
        } else if queue.is_delay_queue {
            // The time to live starts only in the queue to which the message is routed after its delay.
            texts.extend(self.delay_ms().map(|delay_ms| (reserved_headers::DELAY, numbers.add(delay_ms))));
        } else if queue.is_dead_letter_queue() {
            let kept_ms = self.expired_ttl_ms();
            texts.push((PRIORITY_HEADER, numbers.add(EXPIRED_LEVEL + u8::from(kept_ms.is_none()))));
            let ttl =
                kept_ms.map(|kept_ms| numbers.add(kept_ms)).or(properties.expiration.map(Text::Borrowed));
            texts.extend(ttl.map(|ttl| (EXPIRATION_HEADER, ttl)));
        } else {
            let level = queue.header_level(queue.priority_level(properties.priority));
            let is_implied = level == 0 && queue.settings.default_priority == 0;
            texts.extend((!is_implied).then(|| (PRIORITY_HEADER, numbers.add(level))));
            texts.extend(properties.expiration.map(|text| (EXPIRATION_HEADER, Text::Borrowed(text))));
            let hash = group::of(&properties, queue);
            texts.extend(hash.map(|hash| (group::HASH_HEADER, numbers.add(hash.cast_signed()))));
        }
        texts.extend(self.forwarded.map(|deaths| (FORWARDED_HEADER, numbers.add(deaths))));
        if let Some(id) = self.duplicate_id
            && !matches!(queue.storage, QueueStorage::Source(_))
        {
            texts.push((reserved_headers::DUPLICATE_ID, numbers.add(id)));
        }
        // A dead letter may have come from this topic, whose deduplication would take it for a copy of itself.
        let omits_id = self.forwarded > Some(0) && matches!(queue.storage, QueueStorage::Source(_));
        let (mut key, mut bytes_left) = (None, COPIED_HEADERS_BYTES_MAX);
        for (name, value) in table::entries(properties.headers.unwrap_or_default()) {
            if name == GROUP_HEADER.as_bytes() && key.is_none() {
                key = numbers.text_of(&value);
            }
            if texts.len() < COPIED_HEADERS_MAX
                && let Ok(name) = std::str::from_utf8(name)
                && is_copied(name)
                && !(omits_id && name == reserved_headers::MESSAGE_ID)
                && let Some(text) = numbers.text_of(&value)
                && let Some(rest) = bytes_left.checked_sub(name.len() + numbers.get(&text).len())
            {
                bytes_left = rest;
                texts.push((name, text));
            }
        }

        let encoded = if self.properties.is_empty() { properties::NONE } else { &self.properties };
        let mut headers = SmallVec::<[(&str, Option<&[u8]>); 16]>::new();
        headers.push((PROPERTIES_HEADER, Some(encoded)));
        headers.push((EXCHANGE_HEADER, Some(&self.exchange)));
        headers.push((ROUTING_KEY_HEADER, Some(&self.routing_key)));
        headers.extend(texts.iter().map(|(name, text)| (*name, Some(numbers.get(text)))));
        let key = key.as_ref().map(|key| numbers.get(key));
        batch.push(&NewRecord { timestamp: timestamp_ms, key, value: Some(&self.body), headers: &headers });
    }

    /// Converts a record of `queue`, which must borrow from `buffer`. A record from a Kafka producer appears to have
    /// been published to the queue through the default exchange. Malformed `amqp` headers are ignored.
    pub(crate) fn from_record(record: &RecordView<'_>, buffer: &Bytes, queue: &QueueDefinition) -> Self {
        let find = |name: &str| record.headers().find(|(key, _)| *key == name.as_bytes())?.1;
        let name = |header| Some(buffer.slice_ref(short_string(find(header)?)?.as_bytes()));
        let body = buffer.slice_ref(record.value.unwrap_or_default());
        let stored = find(PROPERTIES_HEADER).filter(|encoded| {
            encoded.len() <= STORED_PROPERTIES_BYTES_MAX && Properties::parse_and_validate(encoded).is_ok()
        });
        let (exchange, routing_key, properties) = match stored {
            Some(encoded) => (name(EXCHANGE_HEADER), name(ROUTING_KEY_HEADER), buffer.slice_ref(encoded)),
            None => (None, None, properties_of_kafka_record(record)),
        };
        let routing_key = routing_key.unwrap_or_else(|| queue.name.as_bytes().clone());
        let forwarded = find(FORWARDED_HEADER).and_then(|text| short_string(text)?.parse().ok());
        let duplicate_id = if queue.is_delay_queue { DuplicateId::of_record(record) } else { None };
        let exchange = exchange.unwrap_or_default();
        let mut message = Self { exchange, routing_key, properties, body, forwarded, duplicate_id };
        // A dead letter has the exchange and routing key of its queue's settings.
        if stored.is_some() && forwarded.is_none() {
            message.remove_forged_mqtt_topic();
        }
        match &queue.rule {
            Some(rule) if !rule.is_to_kafka() => message.addressed_by(rule, record),
            _ => message,
        }
    }

    /// Prepares the message of a record for MQTT subscribers: it gets QoS 1, the rest of its time to live, and the routing
    /// key of the rule's topic. That key is empty if the record yields no valid topic.
    fn addressed_by(self, rule: &Rule, record: &RecordView<'_>) -> Self {
        let topic = rule.topic_for(|variable| match variable {
            Variable::Key => record.key,
            Variable::Header(name) => record.header(name),
        });
        let ttl_ms =
            record.header(EXPIRATION_HEADER).and_then(|text| short_string(text)?.trim().parse::<i64>().ok());
        let expiration = ttl_ms.filter(|ttl_ms| *ttl_ms >= 0 && record.timestamp >= 0).map(|ttl_ms| {
            let expires_at_ms = record.timestamp.saturating_add(ttl_ms);
            (expires_at_ms - reactor::wall_clock_ms()).clamp(0, EXPIRATION_MS_MAX).to_string()
        });
        let (expiration, mut encoded) = (expiration.as_deref().map(str::as_bytes), Vec::new());
        Properties { delivery_mode: Some(properties::PERSISTENT), expiration, ..self.properties() }
            .encode(&mut encoded);
        let routing_key = wire_mqtt::topic::to_routing_key(topic.unwrap_or_default().as_bytes()).into();
        Self { routing_key, properties: encoded.into(), ..self }
    }
}

/// The value of a record header.
enum Text<'a> {
    Borrowed(&'a [u8]),
    /// A part of a [`Numbers`] buffer.
    Number(Range<usize>),
}

/// The decimal text of the numbers in the headers of one record.
#[derive(Default)]
struct Numbers(SmallVec<[u8; 128]>);

impl Numbers {
    fn add(&mut self, number: impl fmt::Display) -> Text<'static> {
        let start = self.0.len();
        // Writing to memory cannot fail.
        let _ = write!(self, "{number}");
        Text::Number(start..self.0.len())
    }

    fn text_of<'a>(&mut self, value: &ValueView<'a>) -> Option<Text<'a>> {
        Some(match value {
            ValueView::String(text) => Text::Borrowed(text),
            ValueView::Scalar(Value::Boolean(true)) => Text::Borrowed(b"true"),
            ValueView::Scalar(Value::Boolean(false)) => Text::Borrowed(b"false"),
            ValueView::Scalar(Value::Float(number)) => self.add(number),
            ValueView::Scalar(Value::Double(number)) => self.add(number),
            ValueView::Scalar(Value::Timestamp(seconds)) => self.add(seconds),
            other => self.add(other.as_integer()?),
        })
    }

    fn get<'a>(&'a self, text: &Text<'a>) -> &'a [u8] {
        match text {
            Text::Borrowed(text) => text,
            Text::Number(range) => &self.0[range.clone()],
        }
    }
}

impl fmt::Write for Numbers {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.0.extend_from_slice(text.as_bytes());
        Ok(())
    }
}

/// Returns whether a header of a message may become a header of its record.
fn is_copied(name: &str) -> bool {
    matches!(ReservedHeaders::of(name.as_bytes()), ReservedHeaders::NONE | ReservedHeaders::MESSAGE_ID)
        && !matches!(
            name,
            PRIORITY_HEADER | EXPIRATION_HEADER | reserved_headers::SENT_AT | reserved_headers::DUPLICATE_ID
        )
        && !name.starts_with(PROPERTIES_HEADER)
        && !name.starts_with(reserved_headers::CHECK_PREFIX)
}

/// Returns the text if AMQP can send it as a name.
pub fn short_string(bytes: &[u8]) -> Option<&str> {
    std::str::from_utf8(bytes).ok().filter(|text| u8::try_from(text.len()).is_ok())
}

fn properties_of_kafka_record(record: &RecordView<'_>) -> Bytes {
    let (mut headers, mut content_type, mut content_encoding) = (Vec::new(), None, None);
    if record.key.is_some() {
        put_header(&mut headers, GROUP_HEADER, record.key);
    }
    for (name, value) in record.headers() {
        match short_string(name) {
            None | Some(PROPERTIES_HEADER | EXCHANGE_HEADER | ROUTING_KEY_HEADER | MQTT_TOPIC_HEADER) => {}
            Some(GROUP_HEADER) if record.key.is_some() => {}
            Some(CONTENT_TYPE_HEADER) if value.and_then(short_string).is_some() => content_type = value,
            Some(reserved_headers::CONTENT_ENCODING) if value.and_then(short_string).is_some() => {
                content_encoding = value;
            }
            Some(name) => put_header(&mut headers, name, value),
        }
    }
    let properties = Properties {
        content_type,
        content_encoding,
        headers: (!headers.is_empty()).then_some(&headers[..]),
        delivery_mode: Some(properties::PERSISTENT),
        timestamp: u64::try_from(record.timestamp).ok().map(|timestamp_ms| timestamp_ms / 1_000),
        ..Properties::default()
    };
    let mut encoded = Vec::with_capacity(16 + headers.len() + content_type.map_or(0, <[u8]>::len));
    properties.encode(&mut encoded);
    encoded.into()
}

/// Appends an entry to an encoded table, unless the table would become too large. `name` must be a short string.
pub fn put_header(table: &mut Vec<u8>, name: &str, value: Option<&[u8]>) {
    const FRAMING_BYTES: usize = 6;
    if table.len() + FRAMING_BYTES + name.len() + value.map_or(0, <[u8]>::len) > CONVERTED_HEADERS_BYTES_MAX {
        return;
    }
    table.push(name.len() as u8);
    table.extend_from_slice(name.as_bytes());
    let Some(value) = value else { return table.push(b'V') };
    table.push(if std::str::from_utf8(value).is_ok() { b'S' } else { b'x' });
    table.extend((value.len() as u32).to_be_bytes());
    table.extend_from_slice(value);
}
