//! Passes the records that a command prints through its decoder, if it has one.
//!
//! `broker-schema` provides the decoder, so the other tools are built without the Avro and Protobuf
//! libraries.

use std::borrow::Cow;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use bytes::Bytes;
use serde_json::Value;
use wire::kafka::record::Record;

use crate::error::CliError;

static DECODER: OnceLock<Mutex<Box<dyn RecordDecoder>>> = OnceLock::new();

/// Turns the keys and values that have a schema into JSON text.
pub trait RecordDecoder: Send {
    /// Implements [`decoded`].
    fn decoded(&mut self, topic: &str, partition: i32, record: &Record) -> Result<Record, CliError>;

    /// Returns what the JSON form of a record says about its key and its value, for each that names a schema.
    fn annotations(&mut self, record: &Record) -> [Option<Annotation>; 2];
}

/// The outcome of decoding a key or value for the JSON form of its record.
pub struct Annotation {
    /// The decoded JSON text, unless decoding has failed.
    pub text: Option<String>,
    /// An object with the schema's `id` and `type`, or else with an `error`.
    pub schema: Value,
}

/// Sets the decoder of this process. Only the first call has an effect.
pub fn set_decoder(decoder: Box<dyn RecordDecoder>) {
    DECODER.get_or_init(|| decoder.into());
}

/// Returns whether this process has a decoder.
pub fn is_enabled() -> bool {
    DECODER.get().is_some()
}

/// Returns the record with JSON text in place of each key or value that can be decoded.
pub fn decoded<'a>(topic: &str, partition: i32, record: &'a Record) -> Result<Cow<'a, Record>, CliError> {
    let Some(mut decoder) = decoder() else { return Ok(Cow::Borrowed(record)) };
    decoder.decoded(topic, partition, record).map(Cow::Owned)
}

/// Returns the [`RecordDecoder::annotations`] of a record, or none without a decoder.
pub(crate) fn annotations(record: &Record) -> [Option<Annotation>; 2] {
    decoder().map_or([None, None], |mut decoder| decoder.annotations(record))
}

/// Returns the value of the record's last header with this name.
pub fn last_header(record: &Record, name: &str) -> Option<Bytes> {
    record.headers.iter().filter(|header| header.key == name.as_bytes()).last()?.value
}

fn decoder() -> Option<MutexGuard<'static, Box<dyn RecordDecoder>>> {
    Some(DECODER.get()?.lock().unwrap_or_else(PoisonError::into_inner))
}
