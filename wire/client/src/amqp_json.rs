//! Converts AMQP field tables and message properties to the JSON of RabbitMQ's management API.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value as Json, json};
use wire::amqp::properties::Properties;
use wire::amqp::{Table, Value};

/// Converts the properties that are present.
pub fn properties_to_json(properties: &Properties<'_>) -> Map<String, Json> {
    let text = |value: Option<&[u8]>| value.map(bytes_to_json);
    let members = [
        ("content_type", text(properties.content_type)),
        ("content_encoding", text(properties.content_encoding)),
        ("headers", properties.headers.map(encoded_to_json)),
        ("delivery_mode", properties.delivery_mode.map(Json::from)),
        ("priority", properties.priority.map(Json::from)),
        ("correlation_id", text(properties.correlation_id)),
        ("reply_to", text(properties.reply_to)),
        ("expiration", text(properties.expiration)),
        ("message_id", text(properties.message_id)),
        ("timestamp", properties.timestamp.map(Json::from)),
        ("type", text(properties.kind)),
        ("user_id", text(properties.user_id)),
        ("app_id", text(properties.app_id)),
        ("cluster_id", text(properties.cluster_id)),
    ];
    members.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect()
}

/// Converts a table to an object.
pub fn to_json(table: &Table) -> Json {
    table.0.iter().map(|(name, value)| (name.as_str(), value_to_json(value))).collect()
}

/// Converts an encoded table. A malformed one is empty.
pub fn encoded_to_json(encoded: &[u8]) -> Json {
    to_json(&Table::decode(encoded).unwrap_or_default())
}

/// Converts a string. As in RabbitMQ, one that is not UTF-8 is given in Base64 after an explanation.
fn bytes_to_json(bytes: &[u8]) -> Json {
    match std::str::from_utf8(bytes) {
        Ok(text) => text.into(),
        Err(_) => format!("Not UTF-8, base64 is: {}", STANDARD.encode(bytes)).into(),
    }
}

fn value_to_json(value: &Value) -> Json {
    match value {
        Value::Boolean(value) => json!(value),
        Value::Float(value) => json!(value),
        Value::Double(value) => json!(value),
        Value::Decimal(scale, digits) => json!(f64::from(*digits) / 10_f64.powi((*scale).into())),
        Value::String(bytes) | Value::Bytes(bytes) => bytes_to_json(bytes),
        Value::Timestamp(seconds) => json!(seconds),
        Value::Array(values) => values.iter().map(value_to_json).collect(),
        Value::Table(table) => to_json(table),
        integer_or_void => json!(integer_or_void.as_integer()),
    }
}
