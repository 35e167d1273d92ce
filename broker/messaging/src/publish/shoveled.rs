//! Restores the messages that `corelane amqp shovel` publishes.
//!
//! The shovel addresses one queue through the default exchange. It puts the message's own exchange, routing key and
//! `CC` into a table in the first header, `x-shovel-origin`. Consumers dispatch on those values, and dead letters are
//! routed by them, so the message gets them back once it has been routed.

use broker_metadata::access::topic_of_key;
use bytes::Bytes;
use wire::amqp::properties::Properties;
use wire::amqp::table::ValueView;
use wire::amqp::{Exception, ReplyCode, Table, Value};

use super::routing::CC;
use crate::message::MQTT_TOPIC_HEADER;
use crate::{Message, mqtt};

/// The encoded name and type of the header. The size of its table follows.
const ORIGIN_PREFIX: &[u8] = b"\x0fx-shovel-originF";

/// Returns whether a message with these properties comes from a shovel.
pub(super) fn is_shoveled(message: &Message, properties: &Properties<'_>) -> bool {
    message.exchange.is_empty()
        && properties.headers.is_some_and(|headers| headers.starts_with(ORIGIN_PREFIX))
}

/// Returns a shoveled message as its source queue had it.
pub(super) fn restore(message: &Message) -> Result<Message, Exception> {
    parse(message).ok_or_else(|| {
        ReplyCode::PreconditionFailed.because(
            "invalid header 'x-shovel-origin': expected 'exchange' and 'routing-key' of at most 255 bytes",
        )
    })
}

/// Returns the complete MQTT topic to which a restored message claims to have been published, if any.
pub(super) fn mqtt_topic(message: &Message) -> Option<String> {
    (message.exchange == mqtt::EXCHANGE).then(|| match message.properties().header(MQTT_TOPIC_HEADER) {
        Some(ValueView::String(name)) => String::from_utf8_lossy(name).into_owned(),
        _ => topic_of_key(&String::from_utf8_lossy(&message.routing_key)),
    })
}

fn parse(message: &Message) -> Option<Message> {
    let properties = message.properties();
    let (size, rest) = properties.headers?.strip_prefix(ORIGIN_PREFIX)?.split_first_chunk()?;
    let (origin, headers) = rest.split_at_checked(u32::from_be_bytes(*size) as usize)?;
    let (mut origin, mut headers) = (Table::decode(origin).ok()?, headers.to_vec());
    if let Some(keys @ Value::Array(_)) = origin.remove(CC) {
        Table::default().with(CC, keys).encode(&mut headers);
    }
    let has_headers = !headers.is_empty() || origin.get("empty-headers").is_some();
    let mut encoded = Vec::new();
    Properties { headers: has_headers.then_some(&headers), ..properties }.encode(&mut encoded);
    let name = |key| {
        let text = origin.get(key)?.as_str().filter(|text| u8::try_from(text.len()).is_ok())?;
        Some(Bytes::copy_from_slice(text.as_bytes()))
    };
    let mut restored = Message {
        exchange: name("exchange")?,
        routing_key: name("routing-key")?,
        properties: encoded.into(),
        ..message.clone()
    };
    restored.remove_forged_mqtt_topic();
    Some(restored)
}
