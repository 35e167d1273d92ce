//! Reads request bodies, and parses the records in them.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use broker_client::json_record::{self, JsonRecord};
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use hyper::header::{CONTENT_ENCODING, CONTENT_TYPE};
use hyper::{HeaderMap, StatusCode};
use serde_json::value::RawValue;
use tokio::time::{Instant, timeout_at};
use wire::kafka::reserved_headers::MESSAGE_ID;

use crate::error::HttpError;
use crate::limits::{BODY_TIMEOUT, PRODUCED_BYTES_MAX, RECORDS_MAX};
use crate::memory::Reservation;
use crate::query::{Format, Query};

/// An upper bound on the encoded size of a record without its key, value and headers.
const RECORD_OVERHEAD_BYTES: usize = 32;
/// The memory of a parsed header without its name and value.
const HEADER_OVERHEAD_BYTES: usize = 48;

type Fields<'a> = BTreeMap<String, &'a RawValue>;

/// The encoding of the body of a produce request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Encoding {
    Native(Format),
    /// The REST Proxy v2 format with JSON keys and values.
    RestJson,
    /// The REST Proxy v2 format with Base64 keys and values.
    RestBinary,
}

/// A record to produce.
pub(crate) struct Submitted {
    pub(crate) record: JsonRecord,
    /// The partition, if the body chooses one.
    pub(crate) partition: Option<i32>,
}

impl Encoding {
    /// Returns the encoding that the `format` parameter selects, or else the content type.
    pub(crate) fn of(headers: &HeaderMap, query: &Query) -> Result<Self, HttpError> {
        let unsupported = |message: &str| Err(HttpError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, message));
        if headers.get(CONTENT_ENCODING).is_some_and(|encoding| encoding != "identity") {
            return unsupported("Content-Encoding is not supported; send the body uncompressed");
        }
        if let Some(format) = query.format()? {
            return Ok(Self::Native(format));
        }
        let content_type = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()?.split(';').next());
        match content_type.unwrap_or_default().trim().to_ascii_lowercase().as_str() {
            "application/x-ndjson" | "application/jsonl" => Ok(Self::Native(Format::Json)),
            "application/vnd.kafka.json.v2+json" => Ok(Self::RestJson),
            "application/vnd.kafka.binary.v2+json" | "application/vnd.kafka.v2+json" => Ok(Self::RestBinary),
            "multipart/form-data" => {
                unsupported("multipart bodies are not supported; use curl --data-binary @FILE")
            }
            other if other.starts_with("application/vnd.kafka") => {
                unsupported("of the REST Proxy formats, only json.v2 and binary.v2 are supported")
            }
            _ => Ok(Self::Native(Format::Raw)),
        }
    }
}

impl Submitted {
    /// Returns an upper bound on the record's size in a batch.
    pub(crate) fn size_bytes(&self) -> usize {
        let JsonRecord { key, value, headers, .. } = &self.record;
        let length = |bytes: &Option<Vec<u8>>| bytes.as_ref().map_or(0, Vec::len);
        let headers = headers.iter().map(|(name, value)| HEADER_OVERHEAD_BYTES + name.len() + length(value));
        RECORD_OVERHEAD_BYTES + length(key) + length(value) + headers.sum::<usize>()
    }
}

/// Reads a body of at most `bytes_max`. Memory is reserved as the bytes arrive, so a stalled upload holds little.
pub(crate) async fn read(body: &mut Incoming, bytes_max: usize) -> Result<bytes::Bytes, HttpError> {
    let (mut buffer, mut reservation) = (Vec::new(), Reservation::default());
    let deadline = Instant::now() + BODY_TIMEOUT;
    while body.size_hint().lower().saturating_add(buffer.len() as u64) <= bytes_max as u64 {
        let timed_out =
            |_| HttpError::new(StatusCode::REQUEST_TIMEOUT, "the request body did not arrive in time");
        let Some(frame) = timeout_at(deadline, body.frame()).await.map_err(timed_out)? else {
            return Ok(reservation.attach(buffer));
        };
        if let Some(data) = frame.map_err(|error| HttpError::bad_request(error.to_string()))?.data_ref() {
            reservation.resize(buffer.len() + data.len())?;
            buffer.extend_from_slice(data);
        }
    }
    Err(HttpError::too_large(format!("the request body exceeds {bytes_max} bytes")))
}

/// Parses all records of a body, and adds the key and the headers of the query to them.
pub(crate) fn parse(body: &[u8], encoding: Encoding, query: &Query) -> Result<Vec<Submitted>, HttpError> {
    let header = |text: &str| match text.split_once('=').or_else(|| text.split_once(':')) {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), Some(value.as_bytes().to_vec()))),
        _ => Err(HttpError::bad_request(format!("invalid value '{text}' for header: expected name=value"))),
    };
    let (key, headers) = (query.get("key"), query.headers().map(header).collect::<Result<Vec<_>, _>>()?);
    let (mut records, mut total_bytes) = (Vec::new(), 0);
    for_each_record(body, encoding, |mut record, partition| {
        record.key = record.key.or_else(|| key.map(Vec::from));
        record.headers.extend_from_slice(&headers);
        let submitted = Submitted { record, partition };
        total_bytes += submitted.size_bytes();
        if records.len() == RECORDS_MAX || total_bytes > PRODUCED_BYTES_MAX {
            return Err(HttpError::too_large(format!(
                "a request may have at most {RECORDS_MAX} records, with {PRODUCED_BYTES_MAX} bytes in total"
            )));
        }
        records.push(submitted);
        Ok(())
    })?;
    if body.is_empty() || records.is_empty() {
        return Err(HttpError::bad_request(
            "the request body has no records; send an empty value as a JSON line",
        ));
    }
    if records.len() > 1 && headers.iter().any(|(name, _)| name == MESSAGE_ID) {
        return Err(HttpError::bad_request(format!(
            "{MESSAGE_ID} identifies one record, but the body has several; use JSON lines with a header in each"
        )));
    }
    Ok(records)
}

fn for_each_record(
    body: &[u8],
    encoding: Encoding,
    mut add: impl FnMut(JsonRecord, Option<i32>) -> Result<(), HttpError>,
) -> Result<(), HttpError> {
    let plain = |value: &[u8]| JsonRecord {
        topic: None,
        key: None,
        value: Some(value.to_vec()),
        headers: Vec::new(),
        timestamp: None,
    };
    let mut lines = body.strip_suffix(b"\n").unwrap_or(body).split(|byte| *byte == b'\n');
    match encoding {
        Encoding::Native(Format::Raw) => add(plain(body), None),
        Encoding::Native(Format::Lines) => {
            lines.try_for_each(|line| add(plain(line.strip_suffix(b"\r").unwrap_or(line)), None))
        }
        Encoding::Native(Format::Json) => {
            lines.zip(1..).filter(|(line, _)| !line.trim_ascii().is_empty()).try_for_each(|(line, number)| {
                let invalid = |reason| {
                    HttpError::bad_request(format!(
                        "line {number}: {reason}; to send each line as a value, use format=lines"
                    ))
                };
                add(json_record::parse(line).map_err(invalid)?, None)
            })
        }
        Encoding::RestJson | Encoding::RestBinary => {
            let invalid = |error| HttpError::bad_request(format!("expected {{\"records\":[...]}}: {error}"));
            let fields: Fields = serde_json::from_slice(body).map_err(invalid)?;
            let records: Vec<&RawValue> =
                serde_json::from_str(fields.get("records").map_or("null", |raw| raw.get()))
                    .map_err(invalid)?;
            records.into_iter().zip(1..).try_for_each(|(raw, number)| {
                let (record, partition) = parse_rest_record(raw, encoding)
                    .map_err(|reason| HttpError::bad_request(format!("record {number}: {reason}")))?;
                add(record, partition)
            })
        }
    }
}

fn parse_rest_record(raw: &RawValue, encoding: Encoding) -> Result<(JsonRecord, Option<i32>), String> {
    let fields: Fields = serde_json::from_str(raw.get()).map_err(|_| "not a JSON object")?;
    if let Some(other) = fields.keys().find(|name| !["key", "value", "partition"].contains(&name.as_str())) {
        return Err(format!("unknown field {other:?}; expected key, value or partition"));
    }
    let text = |name: &str| fields.get(name).map(|raw| raw.get()).filter(|text| *text != "null");
    let bytes = |name: &str| match text(name) {
        Some(text) if encoding == Encoding::RestBinary => {
            let decoded =
                serde_json::from_str::<String>(text).ok().and_then(|text| BASE64_STANDARD.decode(text).ok());
            decoded.map(Some).ok_or_else(|| format!("{name} must be a Base64 string"))
        }
        text => Ok(text.map(without_whitespace)),
    };
    let partition =
        text("partition").map(str::parse).transpose().map_err(|_| "partition must be an integer")?;
    Ok((
        JsonRecord {
            topic: None,
            key: bytes("key")?,
            value: bytes("value")?,
            headers: Vec::new(),
            timestamp: None,
        },
        partition,
    ))
}

/// Removes the whitespace between JSON tokens, so that the partition of a key does not depend on its formatting.
fn without_whitespace(json: &str) -> Vec<u8> {
    let (mut in_string, mut is_escaped) = (false, false);
    let mut bytes = Vec::from(json);
    bytes.retain(|&byte| {
        in_string ^= byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
        in_string || !byte.is_ascii_whitespace()
    });
    bytes
}
