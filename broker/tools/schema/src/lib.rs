//! Decodes Avro, Protobuf and JSON Schema records to JSON text, through a schema registry.
//!
//! In Confluent's wire format, a key or value starts with the magic byte 0 and a big-endian 32-bit schema ID. For
//! Protobuf, the message indexes follow. This prefix can instead be in a record header, where the magic byte 1 and a
//! 16-byte schema GUID are also valid.
//!
//! Payloads are untrusted, and `limits.rs` bounds the memory and the recursion that one can cause. Only client commands
//! use this crate. The broker itself never decodes a record.
//!
//! See `design/tools.md` for the design and its reasons.
#![forbid(unsafe_code)]

mod avro;
mod error;
mod implicit_imports;
mod json;
mod limits;
pub mod printing;
mod protobuf;
mod registry;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Instant;

use serde_json::value::RawValue;

use crate::avro::AvroSchema;
pub use crate::error::Error;
use crate::error::undecodable;
use crate::limits::{CACHED_BYTES_MAX, CACHED_SCHEMAS_MAX, FAILED_LOOKUP_LIFETIME, JSON_BYTES_MAX};
use crate::protobuf::ProtobufSchema;
use crate::registry::Source;
pub use crate::registry::{Registry, SchemaId};

/// A decoded key or value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decoded {
    /// The schema with which it was written.
    pub id: SchemaId,
    /// The type of the schema: `AVRO`, `PROTOBUF` or `JSON`.
    pub format: &'static str,
    /// The contents as one line of JSON.
    pub json: String,
}

/// A key or value that names its schema.
#[derive(Debug, Clone, Copy)]
pub struct Framed<'a> {
    id: SchemaId,
    /// The bytes after the ID, if the ID came from a header.
    rest_of_header: Option<&'a [u8]>,
    payload: &'a [u8],
}

impl<'a> Framed<'a> {
    /// Finds the schema ID of a key or value, or returns `None` if it has none. `header` is the value of the record's
    /// `__key_schema_id` or `__value_schema_id` header.
    pub fn parse(bytes: &'a [u8], header: Option<&'a [u8]>) -> Option<Self> {
        let (id, rest) = match header.unwrap_or(bytes).split_first()? {
            (0, rest) => {
                let (id, rest) = rest.split_first_chunk()?;
                // Schema IDs are positive. Accepting 0 would mistake a small big-endian 64-bit integer for a prefix.
                (SchemaId::Number(Some(i32::from_be_bytes(*id)).filter(|id| *id > 0)?), rest)
            }
            (1, rest) if header.is_some() => {
                rest.split_first_chunk().map(|(guid, rest)| (SchemaId::Guid(*guid), rest))?
            }
            _ => return None,
        };
        Some(Self { id, rest_of_header: header.and(Some(rest)), payload: header.map_or(rest, |_| bytes) })
    }
}

/// Decodes keys and values, and caches their schemas.
pub struct Decoder {
    registry: Registry,
    /// The outcome and the time of each lookup.
    cache: BTreeMap<SchemaId, (Result<Schema, Error>, Instant)>,
    cached_bytes: usize,
}

impl Decoder {
    /// Creates a decoder without contacting the registry.
    pub fn new(registry: Registry) -> Self {
        Self { registry, cache: BTreeMap::new(), cached_bytes: 0 }
    }

    /// Decodes a key or value. It blocks while it downloads a schema that is not cached.
    pub fn decode(&mut self, framed: Framed<'_>) -> Result<Decoded, Error> {
        let id = framed.id;
        self.load(id)?;
        let schema = self.cache[&id].0.as_ref().map_err(Error::clone);
        schema
            .and_then(|schema| schema.decode(framed))
            .map_err(|error| undecodable(format!("schema {id}: {error}")))
    }

    /// Ensures that the cache has an entry for `id`. A missing or invalid schema is cached as an error. Fails only if
    /// the registry is unavailable or rejects the request.
    fn load(&mut self, id: SchemaId) -> Result<(), Error> {
        if self
            .cache
            .get(&id)
            .is_some_and(|(schema, at)| schema.is_ok() || at.elapsed() < FAILED_LOOKUP_LIFETIME)
        {
            return Ok(());
        }
        let source = match self.registry.source(id) {
            Err(error @ (Error::Unavailable(_) | Error::Rejected(_))) => return Err(error),
            source => source,
        };
        if self.cache.len() >= CACHED_SCHEMAS_MAX || self.cached_bytes >= CACHED_BYTES_MAX {
            self.cache.clear();
            self.cached_bytes = 0;
        }
        self.cached_bytes += source.as_ref().map_or(0, Source::size_bytes);
        self.cache.insert(id, (source.and_then(Schema::parse), Instant::now()));
        Ok(())
    }
}

enum Schema {
    Avro(AvroSchema),
    Protobuf(ProtobufSchema),
    Json,
}

impl Schema {
    fn parse(source: Source) -> Result<Self, Error> {
        match source.format.as_str() {
            "AVRO" => AvroSchema::parse(&source).map(Self::Avro),
            "PROTOBUF" => ProtobufSchema::parse(source).map(Self::Protobuf),
            "JSON" => Ok(Self::Json),
            other => Err(undecodable(format!("the schema type {other} is not supported"))),
        }
    }

    fn decode(&self, framed: Framed<'_>) -> Result<Decoded, Error> {
        let Framed { id, mut rest_of_header, mut payload } = framed;
        if payload.len() > JSON_BYTES_MAX {
            return Err(undecodable(format!("the payload exceeds {JSON_BYTES_MAX} bytes")));
        }
        let (format, json) = match self {
            Self::Avro(schema) => ("AVRO", schema.to_json(payload)?),
            Self::Protobuf(schema) => {
                let message = schema.select(rest_of_header.as_mut().unwrap_or(&mut payload))?;
                ("PROTOBUF", protobuf::to_json(message, payload)?)
            }
            Self::Json => {
                let value: &RawValue = serde_json::from_slice(payload).map_err(undecodable)?;
                // In valid JSON, a line break can only be whitespace between tokens.
                ("JSON", value.get().replace(['\r', '\n'], ""))
            }
        };
        Ok(Decoded { id, format, json })
    }
}
