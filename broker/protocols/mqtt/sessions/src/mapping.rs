//! Converts between MQTT publications and the messages of AMQP, STOMP and, through queues, Kafka.
//!
//! | MQTT | AMQP |
//! |---|---|
//! | topic name | the routing key on `amq.topic`, with `/` and `.` exchanged |
//! | QoS | `delivery_mode` 1 for QoS 0, and otherwise 2. A message without the property has QoS 1. |
//! | Content Type | `content_type` |
//! | Correlation Data | `correlation_id` if it is short text, and otherwise the header `x-correlation-id` |
//! | Response Topic | the header `x-reply-to-topic`, as a routing key |
//! | Message Expiry Interval | `expiration` |
//! | user properties | headers |
//!
//! The names of these headers are RabbitMQ's. A value that the other protocol cannot represent is left out. Messages
//! between MQTT clients are never converted.

use std::borrow::Cow;
use std::sync::Arc;

use broker_messaging::Message;
use broker_messaging::limits::{CONVERTED_HEADERS_BYTES_MAX, EXPIRATION_MS_MAX};
use broker_messaging::message::{MQTT_TOPIC_HEADER, put_header, short_string};
use broker_metadata::messaging::topic_permissions::MQTT_EXCHANGE;
use bytes::Bytes;
use wire::amqp::Value;
use wire::amqp::properties::{PERSISTENT, Properties};
use wire::amqp::table::{self, ValueView};
use wire_mqtt::properties::{self, Property};
use wire_mqtt::{as_string, topic};

use crate::{Publication, Qos, SessionKey};

const CORRELATION_HEADER: &str = "x-correlation-id";
const RESPONSE_TOPIC_HEADER: &str = "x-reply-to-topic";
/// The headers that a user property must not set, because they would redirect the message or misstate its topic.
const RESERVED_HEADERS: [&str; 3] = ["CC", "BCC", MQTT_TOPIC_HEADER];

const ROUTING_KEY_BYTES_MAX: usize = u8::MAX as usize;
const TRANSIENT: u8 = 1;
/// The encoded properties of messages that have only a `delivery_mode`.
const ONLY_TRANSIENT: &[u8] = &[0x10, 0, TRANSIENT];
const ONLY_PERSISTENT: &[u8] = &[0x10, 0, PERSISTENT];

/// Converts a publication. After routing the result, the caller must apply [`fit_routing_key`].
pub(crate) fn to_message(publication: &Publication) -> Message {
    let is_plain = publication.properties.is_empty()
        && publication.expires_at_ms.is_none()
        && publication.topic.len() <= ROUTING_KEY_BYTES_MAX;
    Message {
        exchange: Bytes::from_static(MQTT_EXCHANGE.as_bytes()),
        routing_key: topic::to_routing_key(publication.topic.as_bytes()).into(),
        properties: match publication.qos {
            _ if !is_plain => amqp_properties(publication),
            Qos::AtMostOnce => Bytes::from_static(ONLY_TRANSIENT),
            _ => Bytes::from_static(ONLY_PERSISTENT),
        },
        body: publication.payload.clone(),
        forwarded: None,
        duplicate_id: None,
    }
}

/// Returns whether an MQTT topic is a [temporary JMS topic](broker_metadata::messaging::jms::is_temporary_topic). Its
/// messages go to no MQTT subscriber, and are never retained.
pub(crate) fn is_temporary(topic: &str) -> bool {
    topic.starts_with("amq/gen-")
}

/// Shortens the routing key to the length that an AMQP frame can carry.
pub(crate) fn fit_routing_key(message: &mut Message) {
    if message.routing_key.len() > ROUTING_KEY_BYTES_MAX {
        let len = message.routing_key().floor_char_boundary(ROUTING_KEY_BYTES_MAX);
        message.routing_key.truncate(len);
    }
}

/// Converts a message, and copies its body. Returns `None` if the routing key is not a valid topic name, or
/// is in `$SYS`.
pub(crate) fn from_message(origin: Arc<SessionKey>, message: &Message) -> Option<Publication> {
    let properties = message.properties();
    let expiration_ms = properties.expiration.and_then(|text| short_string(text)?.parse::<i64>().ok());
    Some(Publication {
        origin,
        topic: topic::from_routing_key(&message.routing_key).filter(|name| !topic::is_system(name))?,
        payload: Bytes::copy_from_slice(&message.body),
        properties: mqtt_properties(&properties),
        qos: qos_of(&properties),
        retain: false,
        expires_at_ms: expiration_ms
            .map(|expiration_ms| reactor::wall_clock_ms().saturating_add(expiration_ms)),
    })
}

fn amqp_properties(publication: &Publication) -> Bytes {
    let (mut headers, mut content_type, mut correlation_id) = (Vec::new(), None, None);
    if publication.topic.len() > ROUTING_KEY_BYTES_MAX {
        put_header(&mut headers, MQTT_TOPIC_HEADER, Some(publication.topic.as_bytes()));
    }
    for property in properties::iter(&publication.properties) {
        match property {
            Property::ContentType(text) => content_type = short_string(text.as_bytes()).map(str::as_bytes),
            Property::CorrelationData(data) if short_string(data).is_some() => correlation_id = Some(data),
            Property::CorrelationData(data) => put_header(&mut headers, CORRELATION_HEADER, Some(data)),
            Property::ResponseTopic(name) => {
                put_header(
                    &mut headers,
                    RESPONSE_TOPIC_HEADER,
                    Some(&topic::to_routing_key(name.as_bytes())),
                );
            }
            Property::User((name, value))
                if short_string(name.as_bytes()).is_some() && !RESERVED_HEADERS.contains(&name) =>
            {
                put_header(&mut headers, name, Some(value.as_bytes()));
            }
            _ => {}
        }
    }
    let remaining_ms =
        |deadline_ms: i64| (deadline_ms - reactor::wall_clock_ms()).clamp(0, EXPIRATION_MS_MAX);
    let expiration = publication.expires_at_ms.map(|deadline_ms| remaining_ms(deadline_ms).to_string());
    let properties = Properties {
        content_type,
        correlation_id,
        headers: (!headers.is_empty()).then_some(&headers[..]),
        delivery_mode: Some(if publication.qos == Qos::AtMostOnce { TRANSIENT } else { PERSISTENT }),
        expiration: expiration.as_deref().map(str::as_bytes),
        ..Properties::default()
    };
    let mut encoded = Vec::new();
    properties.encode(&mut encoded);
    encoded.into()
}

fn mqtt_properties(properties: &Properties<'_>) -> Bytes {
    let mut encoded = Vec::new();
    let header = |name: &str| match properties.header(name)? {
        ValueView::String(bytes) | ValueView::Bytes(bytes) => {
            u16::try_from(bytes.len()).is_ok().then_some(bytes)
        }
        _ => None,
    };
    if let Some(text) = properties.content_type.and_then(as_string) {
        Property::ContentType(text).put(&mut encoded);
    }
    if let Some(data) = properties.correlation_id.or_else(|| header(CORRELATION_HEADER)) {
        Property::CorrelationData(data).put(&mut encoded);
    }
    if let Some(name) = header(RESPONSE_TOPIC_HEADER).and_then(topic::from_routing_key) {
        Property::ResponseTopic(&name).put(&mut encoded);
    }
    for (name, value) in table::entries(properties.headers.unwrap_or_default()) {
        if let Some(name) =
            as_string(name).filter(|name| ![CORRELATION_HEADER, RESPONSE_TOPIC_HEADER].contains(name))
            && let Some(text) = text_of(&value)
            && encoded.len() + name.len() + text.len() <= CONVERTED_HEADERS_BYTES_MAX
        {
            Property::User((name, &text)).put(&mut encoded);
        }
    }
    Bytes::copy_from_slice(&encoded)
}

fn text_of<'a>(value: &ValueView<'a>) -> Option<Cow<'a, str>> {
    Some(match value {
        ValueView::String(text) => as_string(text)?.into(),
        ValueView::Scalar(Value::Boolean(flag)) => flag.to_string().into(),
        ValueView::Scalar(Value::Float(number)) => number.to_string().into(),
        ValueView::Scalar(Value::Double(number)) => number.to_string().into(),
        ValueView::Scalar(Value::Timestamp(seconds)) => seconds.to_string().into(),
        other => other.as_integer()?.to_string().into(),
    })
}

/// Returns the QoS at which MQTT subscribers receive a message of another protocol, at most.
pub(crate) fn qos_of(properties: &Properties) -> Qos {
    if properties.delivery_mode == Some(TRANSIENT) { Qos::AtMostOnce } else { Qos::AtLeastOnce }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn publication(topic: &str, qos: Qos, properties: &[Property<'_>]) -> Publication {
        let mut encoded = Vec::new();
        for property in properties {
            property.put(&mut encoded);
        }
        Publication { topic: topic.to_owned(), qos, properties: encoded.into(), ..Publication::default() }
    }

    #[test]
    fn publications_survive_a_round_trip() {
        let request = [
            Property::ContentType("text/plain"),
            Property::CorrelationData(b"\xFF\0"),
            Property::ResponseTopic("v1.0/reply"),
            Property::User(("k", "1")),
            Property::User(("k", "2")),
        ];
        for properties in [&[][..], &request, &[Property::CorrelationData(b"7")]] {
            for qos in [Qos::AtMostOnce, Qos::AtLeastOnce] {
                let original = publication("spBv1.0//*", qos, properties);
                let message = to_message(&original);
                Properties::parse_and_validate(&message.properties).unwrap();
                assert_eq!(from_message(Arc::default(), &message), Some(original));
            }
        }
    }

    #[test]
    fn long_topic_moves_to_a_header_that_clients_cannot_set() {
        let (name, forged) = ("é".repeat(200), RESERVED_HEADERS.map(|name| Property::User((name, "x"))));
        let mut message = to_message(&publication(&name, Qos::AtMostOnce, &forged));
        fit_routing_key(&mut message);
        assert_eq!(message.routing_key().len(), 254);
        let headers: Vec<_> = table::entries(message.properties().headers.unwrap()).collect();
        assert_eq!(headers, [(MQTT_TOPIC_HEADER.as_bytes(), ValueView::String(name.as_bytes()))]);
    }
}
