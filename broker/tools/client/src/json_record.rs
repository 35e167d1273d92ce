//! The JSON representation of a record, written by `consume --json` and read by `produce --json-lines`, and likewise
//! by the HTTP proxy and by functions.
//!
//! An example is `{"key":"a","value":"b","headers":[{"key":"c","value":"d"}],"timestamp":1}`. A missing key
//! or value is null. Bytes that are not valid UTF-8 use `key_base64` and `value_base64`. On input, a key or
//! value that is not a string is taken as its JSON text, and `headers` may also be an object.

use std::borrow::Cow;
use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::Serialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use wire::amqp::properties::Properties;
use wire::kafka::record::Record;
use wire_client::amqp_json::properties_to_json;

use crate::json_text::{contents, for_each_member};
use crate::schemas::{self, Annotation};

/// The input fields that are accepted and ignored, because `consume` and `search` print them.
const IGNORED_FIELDS: [&str; 12] = [
    "delivery_count",
    "amqp",
    "key_schema",
    "value_schema",
    "id",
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

/// The fields of an object as JSON text, so that numbers keep their full precision.
#[derive(Default)]
struct Fields<'a> {
    key: Option<&'a str>,
    key_base64: Option<&'a str>,
    value: Option<&'a str>,
    value_base64: Option<&'a str>,
    headers: Option<&'a str>,
    timestamp: Option<&'a str>,
    topic: Option<&'a str>,
    partition: Option<&'a str>,
    offset: Option<&'a str>,
    state: Option<&'a str>,
    /// The name and the text of the first unknown field.
    unknown: Option<(String, &'a str)>,
    count: usize,
}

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

/// Appends the JSON object of a fetched record to `out`, with the further members `extra`, and a line break. It builds
/// no tree, which would be many times the record's size.
pub fn write_line(out: &mut Vec<u8>, topic: &str, partition: i32, record: &Record, extra: &[(&str, Value)]) {
    out.extend_from_slice(br#"{"topic":"#);
    write_value(out, topic);
    write_member(out, "partition", "", &partition);
    write_member(out, "offset", "", &record.offset);
    write_member(out, "timestamp", "", &record.timestamp);
    let [key, value] = schemas::annotations(record);
    write_part(out, "key", record.key.as_deref(), key);
    write_part(out, "value", record.value.as_deref(), value);
    out.extend_from_slice(br#","headers":["#);
    for (index, header) in record.headers.iter().enumerate() {
        out.extend_from_slice(if index == 0 { r#"{"key":"# } else { r#",{"key":"# }.as_bytes());
        write_value(out, &*String::from_utf8_lossy(&header.key));
        write_part(out, "value", header.value.as_deref(), None);
        out.push(b'}');
    }
    out.push(b']');
    for (name, value) in extra {
        write_member(out, name, "", value);
    }
    out.extend_from_slice(b"}\n");
}

/// Returns the member `amqp`, with `exchange`, `routing_key` and `properties`, if the record stores an AMQP, MQTT or
/// STOMP message. The commands pass it to [`write_line`].
pub fn amqp_member(record: &Record) -> Option<(&'static str, Value)> {
    let header = |name: &str| record.headers.iter().find(|header| header.key == name)?.value;
    let encoded = header("amqp")?;
    let properties = Properties::parse_and_validate(&encoded).ok()?;
    let text = |name: &str| String::from_utf8_lossy(&header(name).unwrap_or_default()).into_owned();
    let amqp = json!({
        "exchange": text("amqp.exchange"),
        "routing_key": text("amqp.key"),
        "properties": properties_to_json(&properties),
    });
    Some(("amqp", amqp))
}

/// Returns the object of [`write_line`] as a tree, with its [`amqp_member`].
pub fn to_json(topic: &str, partition: i32, record: &Record) -> Value {
    let mut line = Vec::new();
    write_line(&mut line, topic, partition, record, &[]);
    let mut object: Value = serde_json::from_slice(&line).unwrap_or_default();
    if let Some((name, amqp)) = amqp_member(record) {
        object[name] = amqp;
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
    if let (1, Some((name, text))) = (fields.count, &fields.unknown)
        && name == "search"
        && let Ok(summary) = serde_json::from_str::<Value>(text)
        && summary["matched"].is_u64()
    {
        return Ok(Line::SearchSummary(summary));
    }
    let source = Source {
        partition: fields.partition.and_then(|text| text.parse().ok()),
        offset: fields.offset.and_then(|text| text.parse().ok()),
        state: fields.state.and_then(|text| serde_json::from_str(text).ok()),
    };
    Ok(Line::Record(record_of(&fields)?, source))
}

/// Writes a key or value. With a schema, `<name>` is the decoded text, and `<name>_base64` keeps the stored bytes.
fn write_part(out: &mut Vec<u8>, name: &str, bytes: Option<&[u8]>, annotation: Option<Annotation>) {
    let decoded = annotation.as_ref().and_then(|annotation| annotation.text.as_deref());
    let text = decoded.map(Ok).or_else(|| bytes.map(str::from_utf8)).transpose();
    if let Ok(text) = &text {
        write_member(out, name, "", text);
    }
    if text.is_err() || annotation.is_some() {
        write_member(out, name, "_base64", &BASE64_STANDARD.encode(bytes.unwrap_or_default()));
    }
    if let Some(annotation) = annotation {
        write_member(out, name, "_schema", &annotation.schema);
    }
}

/// Writes a member that is not the first of its object. Its name must need no escaping.
fn write_member(out: &mut Vec<u8>, name: &str, suffix: &str, value: &impl Serialize) {
    out.extend_from_slice(b",\"");
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(suffix.as_bytes());
    out.extend_from_slice(b"\":");
    write_value(out, value);
}

fn write_value(out: &mut Vec<u8>, value: &(impl Serialize + ?Sized)) {
    // Writing a string, a number or a tree to memory cannot fail.
    let _ = serde_json::to_writer(out, value);
}

fn parse_fields(line: &[u8]) -> Result<Fields<'_>, String> {
    let invalid = |error: &dyn std::error::Error| format!("not a JSON object: {error}");
    let (line, mut fields) = (str::from_utf8(line).map_err(|error| invalid(&error))?, Fields::default());
    let parsed = for_each_member(line, |name, text| {
        fields.count += 1;
        match name {
            b"key" => fields.key = Some(text),
            b"key_base64" => fields.key_base64 = Some(text),
            b"value" => fields.value = Some(text),
            b"value_base64" => fields.value_base64 = Some(text),
            b"headers" => fields.headers = Some(text),
            b"timestamp" => fields.timestamp = Some(text),
            b"topic" => fields.topic = Some(text),
            b"partition" => fields.partition = Some(text),
            b"offset" => fields.offset = Some(text),
            b"state" => fields.state = Some(text),
            _ if fields.unknown.is_some() || IGNORED_FIELDS.iter().any(|known| known.as_bytes() == name) => {}
            _ => fields.unknown = Some((String::from_utf8_lossy(name).into_owned(), text)),
        }
    });
    parsed.map_err(|error| invalid(&error))?;
    Ok(fields)
}

fn record_of(fields: &Fields) -> Result<JsonRecord, String> {
    if let Some((other, _)) = &fields.unknown {
        return Err(format!("unknown field {other:?}; expected key, value, headers or timestamp"));
    }
    if fields.value.is_none() && fields.value_base64.is_none() {
        return Err("missing value field; use null for a tombstone".to_owned());
    }
    let timestamp = fields.timestamp.map(|ms| {
        ms.parse().ok().filter(|ms| *ms >= -1).ok_or("timestamp must be in milliseconds since the Unix epoch")
    });
    Ok(JsonRecord {
        topic: fields.topic.and_then(value_bytes),
        key: field_bytes("key", fields.key, fields.key_base64)?,
        value: field_bytes("value", fields.value, fields.value_base64)?,
        headers: parse_headers(fields.headers.unwrap_or("[]"))
            .ok_or("headers must be an object, or an array of objects with key and value")?,
        timestamp: timestamp.transpose()?,
    })
}

fn parse_headers(text: &str) -> Option<Vec<(String, Option<Vec<u8>>)>> {
    if text == "[]" {
        return Some(Vec::new());
    }
    if text.starts_with('{') {
        let members: BTreeMap<String, &RawValue> = serde_json::from_str(text).ok()?;
        return Some(members.into_iter().map(|(name, value)| (name, value_bytes(value.get()))).collect());
    }
    let header = |raw: &RawValue| {
        let fields = parse_fields(raw.get().as_bytes()).ok()?;
        let value = field_bytes("value", fields.value, fields.value_base64).ok()?;
        Some((serde_json::from_str(fields.key?).ok()?, value))
    };
    serde_json::from_str::<Vec<&RawValue>>(text).ok()?.into_iter().map(header).collect()
}

/// Returns the bytes of the field `name` from the JSON text of its two forms, of which Base64 takes precedence.
fn field_bytes(name: &str, plain: Option<&str>, base64: Option<&str>) -> Result<Option<Vec<u8>>, String> {
    match base64.and_then(contents) {
        Some(text) => {
            BASE64_STANDARD.decode(text).map(Some).map_err(|error| format!("{name}_base64: {error}"))
        }
        None => Ok(plain.and_then(value_bytes)),
    }
}

fn value_bytes(json: &str) -> Option<Vec<u8>> {
    contents(json).map(Cow::into_owned)
}
