//! A record as a line of JSON, which `consume --json` prints and `produce --json-lines` reads.
//!
//! `{"key":"a","value":"b","headers":[{"key":"c","value":"d"}],"timestamp":1}`. What a record does not have is null. Bytes that are no
//! UTF-8 are under `key_base64` and `value_base64`. A key or value that is read may be any JSON, and is its text then; headers may be an object.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::value::RawValue;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use wire::kafka::record::Record;

/// Those that say where a record was are passed over.
const FIELDS: [&str; 9] =
    ["key", "value", "headers", "timestamp", "key_base64", "value_base64", "topic", "partition", "offset"];

/// Kept as they were written: a number loses no digit.
type Fields<'a> = BTreeMap<String, &'a RawValue>;

/// What a line says.
pub(super) struct Line {
    pub(super) key: Option<Vec<u8>>,
    pub(super) value: Option<Vec<u8>>,
    pub(super) headers: Vec<(String, Option<Vec<u8>>)>,
    pub(super) timestamp: Option<i64>,
}

pub(super) fn of(topic: &str, partition: i32, record: &Record) -> Value {
    let headers = record.headers.iter().map(|each| {
        with(json!({ "key": String::from_utf8_lossy(&each.key) }), "value", each.value.as_deref())
    });
    let line = json!({
        "topic": topic,
        "partition": partition,
        "offset": record.offset,
        "timestamp": record.timestamp,
        "headers": headers.collect::<Value>(),
    });
    with(with(line, "key", record.key.as_deref()), "value", record.value.as_deref())
}

fn with(mut object: Value, name: &str, bytes: Option<&[u8]>) -> Value {
    match bytes.map(str::from_utf8).transpose() {
        Ok(text) => object[name] = text.into(),
        Err(_) => object[format!("{name}_base64")] = BASE64_STANDARD.encode(bytes.unwrap_or_default()).into(),
    }
    object
}

pub(super) fn read(line: &[u8]) -> Result<Line, String> {
    let fields: Fields =
        serde_json::from_slice(line).map_err(|error| format!("it is no object of JSON: {error}"))?;
    if let Some(other) = fields.keys().find(|name| !FIELDS.contains(&name.as_str())) {
        return Err(format!("{other:?} is none of key, value, headers and timestamp"));
    }
    if !fields.contains_key("value") && !fields.contains_key("value_base64") {
        return Err("it has no value; that of a tombstone is null".to_owned());
    }
    let timestamp = fields.get("timestamp").map(|ms| {
        ms.get().parse().ok().filter(|ms| *ms >= -1).ok_or("timestamp is in milliseconds since 1970")
    });
    Ok(Line {
        key: bytes(&fields, "key")?,
        value: bytes(&fields, "value")?,
        headers: headers(fields.get("headers").map_or("[]", |all| all.get()))
            .ok_or("headers are an object, or a list of objects with key and value")?,
        timestamp: timestamp.transpose()?,
    })
}

fn headers(text: &str) -> Option<Vec<(String, Option<Vec<u8>>)>> {
    if let Ok(all) = serde_json::from_str::<Fields>(text) {
        return Some(all.into_iter().map(|(name, value)| (name, plain(value))).collect());
    }
    let header = |each: &Fields| {
        Some((serde_json::from_str(each.get("key")?.get()).ok()?, bytes(each, "value").ok()?))
    };
    serde_json::from_str::<Vec<Fields>>(text).ok()?.iter().map(header).collect()
}

fn bytes(fields: &Fields, name: &str) -> Result<Option<Vec<u8>>, String> {
    match fields.get(&format!("{name}_base64")).copied().and_then(plain) {
        Some(text) => {
            BASE64_STANDARD.decode(text).map(Some).map_err(|error| format!("{name}_base64: {error}"))
        }
        None => Ok(fields.get(name).copied().and_then(plain)),
    }
}

fn plain(value: &RawValue) -> Option<Vec<u8>> {
    serde_json::from_str(value.get()).unwrap_or_else(|_| Some(value.get().to_owned())).map(String::into_bytes)
}
