//! Converts between AMQP field tables and JSON.

use serde_json::{Map, Value as Json};
use wire::amqp::table::DEPTH_MAX;
use wire::amqp::{Table, Value};
pub(crate) use wire_client::amqp_json::{encoded_to_json, to_json};

use crate::document::short_string;
use crate::response::{Failure, Result};

pub(crate) fn from_json(object: &Map<String, Json>) -> Result<Table> {
    table_from_json(object, 1)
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
    use serde_json::json;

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
