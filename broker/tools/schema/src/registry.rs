//! Downloads schemas through Confluent's Schema Registry API, which Karapace, Apicurio and Redpanda also serve.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use crate::error::{Error, undecodable};
use crate::json;
use crate::limits::{REFERENCES_MAX, SCHEMA_BYTES_MAX};

const ESCAPED_IN_SUBJECT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

/// The identifier with which a record names its schema.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SchemaId {
    /// A positive number that the registry has assigned.
    Number(i32),
    /// A GUID, which serializers put in a record header.
    Guid([u8; 16]),
}

impl fmt::Display for SchemaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => number.fmt(f),
            Self::Guid(guid) => f.write_str(&json::uuid(*guid)),
        }
    }
}

/// A blocking, read-only client of a schema registry.
pub struct Registry {
    /// The HTTP client, with its TLS settings and timeouts. It must not treat a status code as an error.
    pub agent: ureq::Agent,
    /// The base URLs of the registry's nodes, without credentials or a trailing slash.
    pub urls: Vec<String>,
    /// The value of the `Authorization` header.
    pub authorization: Option<String>,
}

/// The text of a schema and of everything that it references.
#[derive(Default)]
pub(crate) struct Source {
    /// The registry's `schemaType`.
    pub(crate) format: String,
    pub(crate) text: String,
    /// The direct and indirect references, by type name (Avro) or import path (Protobuf).
    pub(crate) references: BTreeMap<String, String>,
}

impl Source {
    pub(crate) fn size_bytes(&self) -> usize {
        self.text.len() + self.references.values().map(String::len).sum::<usize>()
    }
}

impl Registry {
    /// Downloads a schema. If references with the same name differ, the most direct one is used.
    pub(crate) fn source(&mut self, id: SchemaId) -> Result<Source, Error> {
        let collection = if matches!(id, SchemaId::Guid(_)) { "guids" } else { "ids" };
        let main = self.get(&format!("/schemas/{collection}/{id}"))?;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let references = |schema: &Value| schema["references"].as_array().cloned().unwrap_or_default();
        let format = main["schemaType"].as_str().unwrap_or("AVRO").to_owned();
        // A JSON payload is readable without its schema.
        let mut pending = if format == "JSON" { VecDeque::new() } else { references(&main).into() };
        let mut source = Source { format, text: text(&main["schema"]), references: BTreeMap::new() };
        while let Some(reference) = pending.pop_front() {
            let (name, subject) = (text(&reference["name"]), text(&reference["subject"]));
            if source.references.contains_key(&name) {
                continue;
            }
            let subject = utf8_percent_encode(&subject, ESCAPED_IN_SUBJECT);
            let version = reference["version"].as_i64().unwrap_or(-1);
            // Records can outlive the soft deletion of their schemas.
            let schema = self.get(&format!("/subjects/{subject}/versions/{version}?deleted=true"))?;
            source.references.insert(name, text(&schema["schema"]));
            pending.extend(references(&schema).into_iter().take(REFERENCES_MAX));
            if source.references.len() > REFERENCES_MAX || source.size_bytes() > SCHEMA_BYTES_MAX {
                return Err(undecodable(format!(
                    "its references exceed {REFERENCES_MAX} schemas or {SCHEMA_BYTES_MAX} bytes"
                )));
            }
        }
        Ok(source)
    }

    /// Tries each node once, starting with the one that responded last.
    fn get(&mut self, path: &str) -> Result<Value, Error> {
        let mut outcome = Err(Error::Rejected("it has no URL".to_owned()));
        for _ in 0..self.urls.len() {
            outcome = self.get_from(&self.urls[0], path);
            if !matches!(outcome, Err(Error::Unavailable(_))) {
                break;
            }
            self.urls.rotate_left(1);
        }
        outcome
    }

    fn get_from(&self, url: &str, path: &str) -> Result<Value, Error> {
        let mut request = self.agent.get(format!("{url}{path}"));
        if let Some(authorization) = &self.authorization {
            request = request.header("authorization", authorization);
        }
        let failed = |error| match error {
            ureq::Error::BodyExceedsLimit(bytes) => undecodable(format!("it exceeds {bytes} bytes")),
            ureq::Error::Io(error) if error.kind() == std::io::ErrorKind::InvalidData => {
                Error::Rejected(format!("TLS error with {url}: {error}; check ssl.truststore.location"))
            }
            error => Error::Unavailable(format!("{url}: {error}")),
        };
        let mut response = request.call().map_err(failed)?;
        let body = response.body_mut().with_config().limit(SCHEMA_BYTES_MAX as u64).read_to_vec();
        let body: Value = serde_json::from_slice(&body.map_err(failed)?).unwrap_or_default();
        let responded = format!("{url} responded with {}", response.status());
        match response.status().as_u16() {
            200 if body["schema"].is_string() => Ok(body),
            404 | 422 => Err(undecodable(format!("{url}{path} does not exist"))),
            401 | 403 => Err(Error::Rejected(format!("{responded}; check the credentials"))),
            408 | 429 | 500.. => Err(Error::Unavailable(responded)),
            _ => Err(Error::Rejected(format!("{responded} and no schema; check the URL"))),
        }
    }
}
