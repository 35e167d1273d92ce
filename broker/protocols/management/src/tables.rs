//! Converts between AMQP field tables and JSON.

use serde_json::{Map, Value as Json};
use wire::amqp::Table;
pub(crate) use wire_client::amqp_json::{encoded_to_json, to_json};

use crate::response::{Failure, Result};

pub(crate) fn from_json(object: &Map<String, Json>) -> Result<Table> {
    wire_client::amqp_json::from_json(object).map_err(Failure::bad_request)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use wire::amqp::table::DEPTH_MAX;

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
