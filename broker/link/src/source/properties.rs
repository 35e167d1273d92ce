//! Reads a link's Kafka client properties file. Every new connection reads it again, so credentials can be rotated.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use broker_config::security::{self, SecuritySettings, SettingError};
use broker_security::auth::tls_settings;
use rustls::ClientConfig;
use wire::scram::Hash;
use wire_properties::jaas::JaasEntry;

/// How to secure the connections to a source. It does not implement `Debug`, because it holds a password.
#[derive(Default)]
pub(super) struct Security {
    pub(super) tls: Option<Arc<ClientConfig>>,
    pub(super) login: Option<Login>,
}

/// SASL credentials.
#[derive(Clone)]
pub(super) struct Login {
    /// The hash function for SCRAM, or `None` for PLAIN.
    pub(super) scram: Option<Hash>,
    pub(super) user: String,
    pub(super) password: String,
}

impl Security {
    /// Reads `file`, or else that name with `.properties` appended, for a link to `bootstrap`. This call blocks.
    pub(super) fn load(file: &Path, bootstrap: &str) -> Result<Self, String> {
        let suffixed = format!("{}.properties", file.display());
        let bytes = wire_tls::keystore::read(if file.is_file() { file } else { Path::new(&suffixed) })?;
        let text = String::from_utf8(bytes).map_err(|_| "the file is not valid UTF-8")?;
        let entries = wire_properties::parse(&text).map_err(|error| error.to_string())?;
        let values: BTreeMap<_, _> =
            entries.into_iter().map(|entry| (entry.key, entry.value.trim().to_owned())).collect();
        if let Some(key) =
            values.keys().find(|key| key.starts_with("ssl.") && security::is_unknown_setting(key))
        {
            return Err(format!("unknown security setting {key}; use the names of Kafka's Java client"));
        }
        // Otherwise a user who may create links could have the credentials sent to a server of their own.
        if let Some(allowed) = values.get("bootstrap.servers")
            && !bootstrap.split(',').all(|server| allowed.split(',').any(|entry| entry.trim() == server))
        {
            return Err("--from names a server that is not in the file's bootstrap.servers".to_owned());
        }
        let protocol = values.get("security.protocol").map(|protocol| protocol.to_ascii_uppercase());
        let (uses_tls, uses_sasl) = match protocol.as_deref() {
            Some("PLAINTEXT") => (false, false),
            Some("SSL") => (true, false),
            Some("SASL_PLAINTEXT") => (false, true),
            Some("SASL_SSL") => (true, true),
            _ => {
                return Err("security.protocol must be PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL".to_owned());
            }
        };
        let settings = SecuritySettings::from_properties(&values).map_err(describe)?;
        Ok(Self {
            tls: uses_tls.then(|| tls_settings::client_config(&settings)).transpose().map_err(describe)?,
            login: uses_sasl.then(|| login(&values, &settings)).transpose()?,
        })
    }
}

fn login(values: &BTreeMap<String, String>, settings: &SecuritySettings) -> Result<Login, String> {
    let mechanism = values.get("sasl.mechanism").map_or("", String::as_str);
    let scram = Hash::from_name(mechanism);
    if scram.is_none() && mechanism != "PLAIN" {
        return Err("sasl.mechanism must be PLAIN, SCRAM-SHA-256 or SCRAM-SHA-512".to_owned());
    }
    let entry = settings
        .jaas
        .as_ref()
        .map(|text| JaasEntry::parse(&text.0).map_err(|error| ("sasl.jaas.config", error.to_string())))
        .transpose()
        .map_err(describe)?;
    let (user, password) = entry
        .and_then(|mut entry| entry.options.remove("username").zip(entry.options.remove("password")))
        .ok_or("sasl.jaas.config must have a username and a password")?;
    Ok(Login { scram, user, password })
}

fn describe((name, reason): SettingError) -> String {
    format!("{name}: {reason}")
}
