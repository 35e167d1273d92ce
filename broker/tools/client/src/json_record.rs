//! The JSON representation of a record, written by `consume --json` and read by `produce --json-lines`.
//!
//! An example is `{"key":"a","value":"b","headers":[{"key":"c","value":"d"}],"timestamp":1}`. A missing key
//! or value is null. Bytes that are not valid UTF-8 use `key_base64` and `value_base64`. On input, a key or
//! value that is not a string is taken as its JSON text, and `headers` may also be an object.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use wire::amqp::properties::Properties;
use wire::kafka::record::Record;
use wire_client::amqp_json::properties_to_json;

use crate::schemas;

/// The accepted input fields. Those after `topic` are not part of the record; `consume` and `search` print them.
const FIELDS: [&str; 22] = [
    "key",
    "value",
    "headers",
    "timestamp",
    "key_base64",
    "value_base64",
    "topic",
    "partition",
    "offset",
    "delivery_count",
    "amqp",
    "key_schema",
    "value_schema",
    "id",
    "state",
    "description",
    "due_timestamp",
    "appended_timestamp",
    "related_offset",
    "half_group",
    "marker",
    "trace",
];

/// The number of characters of a key or value that a table shows.
const SHOWN_CHARACTERS_MAX: usize = 60;

/// The fields of an object as raw JSON, so that numbers keep their full precision.
type Fields<'a> = BTreeMap<String, &'a RawValue>;

/// A record parsed from one line of JSON.
pub struct JsonRecord {
    /// The name of a topic, which only functions use.
    pub topic: Option<Vec<u8>>,
    /// The key, or `None` for null.
    pub key: Option<Vec<u8>>,
    /// The value, or `None` for a tombstone.
    pub value: Option<Vec<u8>>,
    /// The names and values of the headers, in order.
    pub headers: Vec<(String, Option<Vec<u8>>)>,
    /// The timestamp in milliseconds since the epoch, if one is given.
    pub timestamp: Option<i64>,
}

/// A line in the output of `consume --json` or `search --json`.
pub enum Line {
    /// A record, and where it was read.
    Record(JsonRecord, Source),
    /// The summary that ends the output of a search.
    SearchSummary(Value),
}

/// The origin of a record, as its line gives it. A field that is missing or invalid is `None`.
pub struct Source {
    /// The partition index.
    pub partition: Option<i32>,
    /// The offset.
    pub offset: Option<i64>,
    /// The state that a search has reported, such as `visible`.
    pub state: Option<String>,
}

/// Returns the JSON object of a fetched record.
pub fn to_json(topic: &str, partition: i32, record: &Record) -> Value {
    let headers = record.headers.iter().map(|header| {
        with_bytes(json!({ "key": String::from_utf8_lossy(&header.key) }), "value", header.value.as_deref())
    });
    let line = json!({
        "topic": topic,
        "partition": partition,
        "offset": record.offset,
        "timestamp": record.timestamp,
        "headers": headers.collect::<Value>(),
    });
    let (key, value) = (record.key.as_deref(), record.value.as_deref());
    let line = with_bytes(with_bytes(line, "key", key), "value", value);
    let line = with_amqp(line, |name| record.headers.iter().find(|header| header.key == name)?.value);
    schemas::annotate(line, [key, value], |name| schemas::last_header(record, name))
}

/// Adds the member `amqp`, with `exchange`, `routing_key` and `properties`, if the record stores an AMQP, MQTT or STOMP
/// message. `header` returns the value of the record's first header with a name.
fn with_amqp(mut object: Value, header: impl Fn(&str) -> Option<Bytes>) -> Value {
    if let Some(encoded) = header("amqp")
        && let Ok(properties) = Properties::parse_and_validate(&encoded)
    {
        let text = |name: &str| String::from_utf8_lossy(&header(name).unwrap_or_default()).into_owned();
        object["amqp"] = json!({
            "exchange": text("amqp.exchange"),
            "routing_key": text("amqp.key"),
            "properties": properties_to_json(&properties),
        });
    }
    object
}

/// Returns the key or the value of a result of [`to_json`] as a table shows it, or `None` if that is null.
pub fn shown_field(record: &Value, name: &str) -> Option<String> {
    match record[name].as_str() {
        Some(text) if text.chars().count() > SHOWN_CHARACTERS_MAX => {
            Some(text.chars().take(SHOWN_CHARACTERS_MAX - 1).chain(['…']).collect())
        }
        Some(text) => Some(text.to_owned()),
        None => record.get(format!("{name}_base64")).map(|_| "(binary)".to_owned()),
    }
}

/// Adds `bytes` to `object` as a string, or Base64-encoded under `<name>_base64` if they are not UTF-8.
pub fn with_bytes(mut object: Value, name: &str, bytes: Option<&[u8]>) -> Value {
    match bytes.map(str::from_utf8).transpose() {
        Ok(text) => object[name] = text.into(),
        Err(_) => object[format!("{name}_base64")] = BASE64_STANDARD.encode(bytes.unwrap_or_default()).into(),
    }
    object
}

/// Parses one line of JSON. The error says what is wrong with it.
pub fn parse(line: &[u8]) -> Result<JsonRecord, String> {
    record_of(&parse_fields(line)?)
}

/// Like [`parse`], for any line that `consume` or `search` prints.
pub fn parse_line(line: &[u8]) -> Result<Line, String> {
    let fields = parse_fields(line)?;
    let text = |name: &str| fields.get(name).map_or("", |raw| raw.get());
    if fields.len() == 1
        && let Ok(summary) = serde_json::from_str::<Value>(text("search"))
        && summary["matched"].is_u64()
    {
        return Ok(Line::SearchSummary(summary));
    }
    let source = Source {
        partition: text("partition").parse().ok(),
        offset: text("offset").parse().ok(),
        state: fields.get("state").and_then(|raw| serde_json::from_str(raw.get()).ok()),
    };
    Ok(Line::Record(record_of(&fields)?, source))
}

fn parse_fields(line: &[u8]) -> Result<Fields<'_>, String> {
    serde_json::from_slice(line).map_err(|error| format!("not a JSON object: {error}"))
}

fn record_of(fields: &Fields) -> Result<JsonRecord, String> {
    if let Some(other) = fields.keys().find(|name| !FIELDS.contains(&name.as_str())) {
        return Err(format!("unknown field {other:?}; expected key, value, headers or timestamp"));
    }
    if !fields.contains_key("value") && !fields.contains_key("value_base64") {
        return Err("missing value field; use null for a tombstone".to_owned());
    }
    let timestamp = fields.get("timestamp").map(|ms| {
        ms.get()
            .parse()
            .ok()
            .filter(|ms| *ms >= -1)
            .ok_or("timestamp must be in milliseconds since the Unix epoch")
    });
    Ok(JsonRecord {
        topic: fields.get("topic").copied().and_then(value_bytes),
        key: field_bytes(fields, "key")?,
        value: field_bytes(fields, "value")?,
        headers: parse_headers(fields.get("headers").map_or("[]", |raw| raw.get()))
            .ok_or("headers must be an object, or an array of objects with key and value")?,
        timestamp: timestamp.transpose()?,
    })
}

fn parse_headers(text: &str) -> Option<Vec<(String, Option<Vec<u8>>)>> {
    if let Ok(fields) = serde_json::from_str::<Fields>(text) {
        return Some(fields.into_iter().map(|(name, value)| (name, value_bytes(value))).collect());
    }
    let header = |raw: &RawValue| {
        let fields: Fields = serde_json::from_str(raw.get()).ok()?;
        Some((serde_json::from_str(fields.get("key")?.get()).ok()?, field_bytes(&fields, "value").ok()?))
    };
    serde_json::from_str::<Vec<&RawValue>>(text).ok()?.into_iter().map(header).collect()
}

fn field_bytes(fields: &Fields, name: &str) -> Result<Option<Vec<u8>>, String> {
    match fields.get(&format!("{name}_base64")).copied().and_then(value_bytes) {
        Some(text) => {
            BASE64_STANDARD.decode(text).map(Some).map_err(|error| format!("{name}_base64: {error}"))
        }
        None => Ok(fields.get(name).copied().and_then(value_bytes)),
    }
}

/// Returns the contents of a JSON string, `None` for null, and the JSON text of any other value.
fn value_bytes(value: &RawValue) -> Option<Vec<u8>> {
    serde_json::from_str(value.get()).unwrap_or_else(|_| Some(value.get().to_owned())).map(String::into_bytes)
}
