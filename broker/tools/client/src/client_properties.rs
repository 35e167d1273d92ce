//! Merges a Kafka client properties file (`--command-config`) with the TLS options of a command.

use std::path::PathBuf;
use std::sync::Arc;

use broker_config::security::SettingError;
use broker_security::auth::tls_settings;
use rustls::ClientConfig;
use wire_client::properties::{Login, Properties};
use wire_client::sasl::Mechanism;
use wire_tls::keystore;

use crate::args::SecurityArgs;
use crate::error::CliError;

/// The security properties of a command, under Kafka's names.
pub struct ClientProperties {
    properties: Properties,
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
            properties: Properties::default(),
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
                loaded.properties.values.retain(|key, _| !superseded.contains(&key.as_str()));
                loaded.properties.values.insert(name.to_owned(), file.display().to_string());
            }
        }
        Ok(loaded)
    }

    fn read_file(&mut self) -> Result<(), String> {
        let Some(file) = &self.file else { return Ok(()) };
        self.properties = Properties::parse(&keystore::read(file)?)?;
        tls_settings::check_client_properties(&self.properties.values)?;
        let protocol = self.properties.protocol()?.unwrap_or_default();
        self.uses_tls |= protocol.uses_tls;
        self.uses_sasl = protocol.uses_sasl;
        Ok(())
    }

    /// Makes [`Self::tls_config`] accept a trusted certificate whatever host it names.
    pub fn disable_hostname_verification(&mut self) {
        self.properties.values.insert("ssl.endpoint.identification.algorithm".to_owned(), String::new());
    }

    /// Builds the TLS configuration, reading the keystore and the truststore.
    pub fn tls_config(&self) -> Result<Arc<ClientConfig>, CliError> {
        tls_settings::client_config_from(&self.properties.values).map_err(|error| self.setting_error(error))
    }

    /// Returns the mechanism that `--sasl-mechanism` or else `sasl.mechanism` selects.
    pub fn mechanism(&self, args: &SecurityArgs) -> Result<Mechanism, CliError> {
        if let Some(name) = &args.sasl_mechanism {
            return name.parse().map_err(CliError::Usage);
        }
        Ok(self
            .properties
            .mechanism()
            .map_err(|reason| self.file_error(&reason))?
            .unwrap_or(Mechanism::DEFAULT))
    }

    /// Returns the login that the file has for `mechanism`.
    pub fn login(&self, mechanism: Mechanism) -> Result<Login, CliError> {
        let hint = match mechanism {
            Mechanism::OAuthBearer => {
                "; to use a token that you have, pass --sasl-user and --sasl-password-file"
            }
            _ => "",
        };
        self.properties.login(mechanism).map_err(|reason| self.file_error(&format!("{reason}{hint}")))
    }

    fn setting_error(&self, (name, reason): SettingError) -> CliError {
        match self.properties.values.get(name).filter(|_| name.ends_with(".location")) {
            Some(file) => CliError::Usage(format!("cannot use {file}: {reason}")),
            None => self.file_error(&format!("{name}: {reason}")),
        }
    }

    fn file_error(&self, reason: &str) -> CliError {
        CliError::Usage(format!("cannot use {}: {reason}", self.file.clone().unwrap_or_default().display()))
    }
}
