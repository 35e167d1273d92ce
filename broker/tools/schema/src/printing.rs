//! Decodes the records that a command prints, if it has a schema registry.
//!
//! A record that cannot be decoded is printed as it is stored, with a warning. If the registry itself fails, the
//! command stops before that record, so a group does not commit past it. The console instead shows the stored bytes
//! and the reason.

use std::path::Path;
use std::time::Duration;

use broker_client::args::SchemaArgs;
use broker_client::error::CliError;
use broker_client::output::note;
use broker_client::retry::RetryState;
use broker_client::schemas::{self, Annotation, RecordDecoder, last_header};
use broker_security::auth::schema_registry::RegistryAccess;
use serde_json::json;
use wire::kafka::record::Record;
use wire_tls::https;

use crate::{Decoded, Decoder, Error, Framed, Registry, SchemaId};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a command retries while the registry is unavailable.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of undecodable keys and values that a command warns about.
const WARNINGS_MAX: usize = 10;
/// The parts of a record that can have a schema, each with the header that can name it.
const PARTS: [(&str, &str); 2] = [("key", "__key_schema_id"), ("value", "__value_schema_id")];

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
        schemas::set_decoder(Box::new(Decoding { decoder: Ok(decoder), is_console: false, warnings: 0 }));
    }
    Ok(())
}

/// Enables decoding for a console command, with the registry from the broker's configuration.
pub fn init_for_console(urls: &str, config: Option<&Path>) {
    schemas::set_decoder(Box::new(Decoding {
        decoder: new_decoder(urls, config),
        is_console: true,
        warnings: 0,
    }));
}

impl RecordDecoder for Decoding {
    fn decoded(&mut self, topic: &str, partition: i32, record: &Record) -> Result<Record, CliError> {
        let mut shown = record.clone();
        for ((part, header), bytes) in PARTS.into_iter().zip([&mut shown.key, &mut shown.value]) {
            let (header, mut retry) = (last_header(record, header), RetryState::new(Some(RETRY_TIMEOUT)));
            while let Some(outcome) = self.decode(bytes.as_deref(), header.as_deref()) {
                match outcome {
                    Ok(decoded) => *bytes = Some(decoded.json.into()),
                    Err(_) if self.is_console => {}
                    Err(Error::Undecodable(reason)) => self.warn(&format!(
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
        Ok(shown)
    }

    fn annotations(&mut self, record: &Record) -> [Option<Annotation>; 2] {
        let [(_, key_header), (_, value_header)] = PARTS;
        [(&record.key, key_header), (&record.value, value_header)].map(|(bytes, header)| {
            Some(match self.decode(bytes.as_deref(), last_header(record, header).as_deref())? {
                Err(error) => Annotation { text: None, schema: json!({ "error": error.to_string() }) },
                Ok(Decoded { id, format, json }) => {
                    let schema = match id {
                        SchemaId::Number(id) => json!({ "id": id, "type": format }),
                        SchemaId::Guid(_) => json!({ "id": id.to_string(), "type": format }),
                    };
                    Annotation { text: Some(json), schema }
                }
            })
        })
    }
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
