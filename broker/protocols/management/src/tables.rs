//! Converts between AMQP field tables and JSON.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value as Json, json};
use wire::amqp::table::DEPTH_MAX;
use wire::amqp::{Table, Value};

use crate::document::short_string;
use crate::response::{Failure, Result};

pub(crate) fn to_json(table: &Table) -> Json {
    table.0.iter().map(|(name, value)| (name.as_str(), value_to_json(value))).collect()
}

/// Converts an encoded table. A malformed one is empty.
pub(crate) fn encoded_to_json(encoded: &[u8]) -> Json {
    to_json(&Table::decode(encoded).unwrap_or_default())
}

/// Converts a string. As in RabbitMQ, one that is not UTF-8 is given in Base64 after an explanation.
pub(crate) fn bytes_to_json(bytes: &[u8]) -> Json {
    match std::str::from_utf8(bytes) {
        Ok(text) => text.into(),
        Err(_) => format!("Not UTF-8, base64 is: {}", STANDARD.encode(bytes)).into(),
    }
}

pub(crate) fn from_json(object: &Map<String, Json>) -> Result<Table> {
    table_from_json(object, 1)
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

fn table_from_json(object: &Map<String, Json>, depth: usize) -> Result<Table> {
    let entries =
        object.iter().map(|(name, value)| Ok((short_string(name)?, value_from_json(value, depth)?)));
    entries.collect::<Result<_>>().map(Table)
}

/// Converts a value in a table or an array that is nested `depth` deep.
fn value_from_json(value: &Json, depth: usize) -> Result<Value> {
    Ok(match value {
        Json::Null => Value::Void,
        Json::Bool(value) => Value::Boolean(*value),
        Json::Number(number) => {
            number.as_i64().map_or(Value::Double(number.as_f64().unwrap_or_default()), Value::Long)
        }
        Json::String(text) => text.as_str().into(),
        _ if depth >= DEPTH_MAX => {
            return Err(Failure::bad_request(format!("nested more than {DEPTH_MAX} deep")));
        }
        Json::Array(values) => {
            Value::Array(values.iter().map(|it| value_from_json(it, depth + 1)).collect::<Result<_>>()?)
        }
        Json::Object(object) => Value::Table(table_from_json(object, depth + 1)?),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepted_json_survives_encoding() {
        let mut object = json!({ "a": [1, -2.5, "x", null, true], "ttl": 134_217_728_000_i64 });
        let mut accepted = 0;
        while let Ok(table) = from_json(object.as_object().unwrap()) {
            assert_eq!(encoded_to_json(&table.to_bytes()), object);
            object = json!({ "nested": object });
            accepted += 1;
        }
        assert_eq!(accepted, DEPTH_MAX - 1);
    }
}
