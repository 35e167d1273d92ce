//! Decodes the records that a command prints, if it has a schema registry (decision 0077).
//!
//! A record that cannot be decoded is printed as it is stored, with a warning. If the registry itself fails, the
//! command stops before that record, so a group does not commit past it. The console instead shows the stored bytes
//! and the reason.

use std::borrow::Cow;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use broker_schema::{Decoded, Decoder, Error, Framed, Registry, SchemaId};
use broker_security::auth::schema_registry::RegistryAccess;
use bytes::Bytes;
use serde_json::{Value, json};
use wire::kafka::record::Record;
use wire_tls::https;

use crate::args::SchemaArgs;
use crate::error::CliError;
use crate::output::note;
use crate::retry::RetryState;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a command retries while the registry is unavailable.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of undecodable keys and values that a command warns about.
const WARNINGS_MAX: usize = 10;
/// The parts of a record that can have a schema, each with the header that can name it.
const PARTS: [(&str, &str); 2] = [("key", "__key_schema_id"), ("value", "__value_schema_id")];

static DECODING: OnceLock<Mutex<Decoding>> = OnceLock::new();

struct Decoding {
    /// The decoder, or the failure after which a console command no longer waits for the registry.
    decoder: Result<Decoder, Error>,
    is_console: bool,
    warnings: usize,
}

/// Enables decoding if the command has `--schema-registry`. The console never calls this, because its arguments come
/// from the browser.
pub fn init(args: &SchemaArgs) -> Result<(), CliError> {
    if let Some(urls) = args.schema_registry.as_deref().filter(|urls| !urls.is_empty()) {
        let decoder = new_decoder(urls, args.schema_registry_config.as_deref())
            .map_err(|error| CliError::Usage(error.to_string()))?;
        DECODING.get_or_init(|| Decoding { decoder: Ok(decoder), is_console: false, warnings: 0 }.into());
    }
    Ok(())
}

/// Enables decoding for a console command, with the registry from the broker's configuration.
pub fn init_for_console(urls: &str, config: Option<&Path>) {
    DECODING.get_or_init(|| {
        Decoding { decoder: new_decoder(urls, config), is_console: true, warnings: 0 }.into()
    });
}

/// Returns the record with JSON text in place of each key or value that can be decoded.
pub fn decoded<'a>(topic: &str, partition: i32, record: &'a Record) -> Result<Cow<'a, Record>, CliError> {
    let Some(mut decoding) = decoding() else { return Ok(Cow::Borrowed(record)) };
    let mut shown = record.clone();
    for ((part, header), bytes) in PARTS.into_iter().zip([&mut shown.key, &mut shown.value]) {
        let (header, mut retry) = (last_header(record, header), RetryState::new(Some(RETRY_TIMEOUT)));
        while let Some(outcome) = decoding.decode(bytes.as_deref(), header.as_deref()) {
            match outcome {
                Ok(decoded) => *bytes = Some(decoded.json.into()),
                Err(_) if decoding.is_console => {}
                Err(Error::Undecodable(reason)) => decoding.warn(&format!(
                    "cannot decode the {part} of {topic}-{partition}-{}: {reason}",
                    record.offset
                )),
                Err(error @ Error::Rejected(_)) => return Err(CliError::Failed(error.to_string())),
                Err(error @ Error::Unavailable(_)) => {
                    retry.back_off(CliError::Failed(error.to_string()))?;
                    continue;
                }
            }
            break;
        }
        retry.reset();
    }
    Ok(Cow::Owned(shown))
}

/// Decodes the key and the value in the JSON form of a record. `value` becomes the decoded text, `value_base64` keeps
/// the stored bytes, and `value_schema` has the schema's `id` and `type`, or else an `error`. The key is treated alike.
pub fn annotate(
    mut record: Value,
    key_and_value: [Option<&[u8]>; 2],
    find_header: impl Fn(&str) -> Option<Bytes>,
) -> Value {
    let Some(mut decoding) = decoding() else { return record };
    for ((part, header), bytes) in PARTS.into_iter().zip(key_and_value) {
        let schema = match decoding.decode(bytes, find_header(header).as_deref()) {
            None => continue,
            Some(Err(error)) => json!({ "error": error.to_string() }),
            Some(Ok(Decoded { id, format, json })) => {
                record[part] = json.into();
                match id {
                    SchemaId::Number(id) => json!({ "id": id, "type": format }),
                    SchemaId::Guid(_) => json!({ "id": id.to_string(), "type": format }),
                }
            }
        };
        record[format!("{part}_base64")] = BASE64_STANDARD.encode(bytes.unwrap_or_default()).into();
        record[format!("{part}_schema")] = schema;
    }
    record
}

/// Returns the value of the record's last header with this name.
pub(crate) fn last_header(record: &Record, name: &str) -> Option<Bytes> {
    record.headers.iter().filter(|header| header.key == name.as_bytes()).last()?.value
}

fn decoding() -> Option<MutexGuard<'static, Decoding>> {
    Some(DECODING.get()?.lock().unwrap_or_else(PoisonError::into_inner))
}

fn new_decoder(urls: &str, config: Option<&Path>) -> Result<Decoder, Error> {
    let RegistryAccess { urls, authorization, tls } =
        RegistryAccess::load(urls, config).map_err(Error::Rejected)?;
    let config = ureq::Agent::config_builder()
        .proxy(None)
        .max_redirects(0)
        .http_status_as_error(false)
        .timeout_global(Some(REQUEST_TIMEOUT));
    Ok(Decoder::new(Registry { agent: https::agent(config.build(), tls), urls, authorization }))
}

impl Decoding {
    /// Decodes a key or value, or returns `None` if it is null or names no schema.
    fn decode(&mut self, bytes: Option<&[u8]>, header: Option<&[u8]>) -> Option<Result<Decoded, Error>> {
        let framed = Framed::parse(bytes?, header)?;
        let outcome = match &mut self.decoder {
            Ok(decoder) => decoder.decode(framed),
            Err(error) => Err(error.clone()),
        };
        if self.is_console
            && let Err(error @ Error::Unavailable(_)) = &outcome
        {
            self.decoder = Err(error.clone());
        }
        Some(outcome)
    }

    fn warn(&mut self, message: &str) {
        self.warnings += 1;
        if self.warnings <= WARNINGS_MAX {
            note(message);
        }
        if self.warnings == WARNINGS_MAX {
            note("further records that cannot be decoded are printed without a warning");
        }
    }
}
