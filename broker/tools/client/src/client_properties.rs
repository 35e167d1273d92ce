//! Merges a Kafka client properties file (`--command-config`) with the TLS options of a command.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use broker_config::security::{self, SecuritySettings, SettingError};
use broker_security::auth::tls_settings;
use rustls::ClientConfig;
use wire_properties::jaas::{JaasEntry, LoginModule};
use wire_tls::keystore;

use crate::args::SecurityArgs;
use crate::error::CliError;

/// The security properties of a command, under Kafka's names.
pub struct ClientProperties {
    values: BTreeMap<String, String>,
    file: Option<PathBuf>,
    /// Whether connections use TLS.
    pub uses_tls: bool,
    pub(crate) uses_sasl: bool,
}

impl ClientProperties {
    /// Reads the properties file, if any, and applies the TLS options to it.
    pub fn load(args: &SecurityArgs) -> Result<Self, CliError> {
        if args.tls_key.is_some() && args.tls_cert.is_none() {
            return Err(CliError::Usage("--tls-key requires --tls-cert".to_owned()));
        }
        let mut loaded = Self {
            values: BTreeMap::new(),
            file: args.command_config.clone(),
            uses_tls: args.tls || args.tls_ca.is_some() || args.tls_cert.is_some(),
            uses_sasl: false,
        };
        loaded.read_file().map_err(|reason| loaded.file_error(&reason))?;
        for (file, name, superseded) in [
            (&args.tls_ca, "ssl.truststore.location", &["ssl.truststore.certificates"][..]),
            (
                &args.tls_cert,
                "ssl.keystore.location",
                &["ssl.keystore.certificate.chain", "ssl.keystore.key", "ssl.key.location"],
            ),
            (&args.tls_key, "ssl.key.location", &[]),
        ] {
            if let Some(file) = file {
                loaded.values.retain(|key, _| !superseded.contains(&key.as_str()));
                loaded.values.insert(name.to_owned(), file.display().to_string());
            }
        }
        Ok(loaded)
    }

    fn read_file(&mut self) -> Result<(), String> {
        let Some(file) = &self.file else { return Ok(()) };
        let text = String::from_utf8(keystore::read(file)?).map_err(|_| "the file is not valid UTF-8")?;
        let entries = wire_properties::parse(&text).map_err(|error| error.to_string())?;
        self.values = entries.into_iter().map(|entry| (entry.key, entry.value.trim().to_owned())).collect();
        if let Some(key) =
            self.values.keys().find(|key| key.starts_with("ssl.") && security::is_unknown_setting(key))
        {
            return Err(format!("unknown security setting {key}; use the names of Kafka's Java client"));
        }
        let protocol = self.values.get("security.protocol").map(|protocol| protocol.to_ascii_uppercase());
        match protocol.as_deref().unwrap_or("PLAINTEXT") {
            "PLAINTEXT" => {}
            "SSL" => self.uses_tls = true,
            "SASL_PLAINTEXT" => self.uses_sasl = true,
            "SASL_SSL" => (self.uses_tls, self.uses_sasl) = (true, true),
            _ => {
                return Err("security.protocol must be PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL".to_owned());
            }
        }
        Ok(())
    }

    /// Makes [`Self::tls_config`] accept a trusted certificate whatever host it names.
    pub fn disable_hostname_verification(&mut self) {
        self.values.insert("ssl.endpoint.identification.algorithm".to_owned(), String::new());
    }

    /// Builds the TLS configuration, reading the keystore and the truststore.
    pub fn tls_config(&self) -> Result<Arc<ClientConfig>, CliError> {
        SecuritySettings::from_properties(&self.values)
            .and_then(|settings| tls_settings::client_config(&settings))
            .map_err(|error| self.setting_error(error))
    }

    /// Returns the value of `sasl.mechanism`.
    pub fn mechanism(&self) -> Result<Option<&str>, CliError> {
        match self.values.get("sasl.mechanism").map(String::as_str) {
            known @ (None | Some("SCRAM-SHA-256" | "SCRAM-SHA-512" | "PLAIN" | "OAUTHBEARER")) => Ok(known),
            Some(other) => Err(self.file_error(&format!("the SASL mechanism {other} is not supported"))),
        }
    }

    /// Returns the user name and the password in `sasl.jaas.config`.
    pub fn login(&self) -> Result<(String, String), CliError> {
        let entry = SecuritySettings::from_properties(&self.values)
            .and_then(|settings| {
                settings
                    .jaas
                    .as_ref()
                    .map(|text| {
                        JaasEntry::parse(&text.0).map_err(|error| ("sasl.jaas.config", error.to_string()))
                    })
                    .transpose()
            })
            .map_err(|error| self.setting_error(error))?;
        let login = entry
            .filter(|entry| matches!(entry.module, LoginModule::Plain | LoginModule::Scram))
            .and_then(|mut entry| entry.options.remove("username").zip(entry.options.remove("password")));
        login.ok_or_else(|| {
            self.file_error(
                "sasl.jaas.config must have a username and a password; to use an OAuth token, pass \
                 --sasl-user and --sasl-password-file",
            )
        })
    }

    fn setting_error(&self, (name, reason): SettingError) -> CliError {
        match self.values.get(name).filter(|_| name.ends_with(".location")) {
            Some(file) => CliError::Usage(format!("cannot use {file}: {reason}")),
            None => self.file_error(&format!("{name}: {reason}")),
        }
    }

    fn file_error(&self, reason: &str) -> CliError {
        CliError::Usage(format!("cannot use {}: {reason}", self.file.clone().unwrap_or_default().display()))
    }
}
