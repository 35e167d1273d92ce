//! Converts AMQP field tables and message properties to the JSON of RabbitMQ's management API, and tables back.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value as Json, json};
use wire::amqp::properties::Properties;
use wire::amqp::table::DEPTH_MAX;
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

/// Converts an object to a table. The error says why a table cannot hold it.
pub fn from_json(object: &Map<String, Json>) -> Result<Table, String> {
    table_from_json(object, 1)
}

fn table_from_json(object: &Map<String, Json>, depth: usize) -> Result<Table, String> {
    let entries = object.iter().map(|(name, value)| {
        if name.len() > u8::MAX.into() {
            return Err(format!("a name or key of {} bytes is longer than 255 bytes", name.len()));
        }
        Ok((name.as_str().into(), value_from_json(value, depth)?))
    });
    entries.collect::<Result<_, String>>().map(Table)
}

/// Converts a value in a table or an array that is nested `depth` deep.
fn value_from_json(value: &Json, depth: usize) -> Result<Value, String> {
    Ok(match value {
        Json::Null => Value::Void,
        Json::Bool(value) => Value::Boolean(*value),
        Json::Number(number) => {
            number.as_i64().map_or(Value::Double(number.as_f64().unwrap_or_default()), Value::Long)
        }
        Json::String(text) => text.as_str().into(),
        _ if depth >= DEPTH_MAX => return Err(format!("nested more than {DEPTH_MAX} deep")),
        Json::Array(values) => {
            Value::Array(values.iter().map(|it| value_from_json(it, depth + 1)).collect::<Result<_, _>>()?)
        }
        Json::Object(object) => Value::Table(table_from_json(object, depth + 1)?),
    })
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
