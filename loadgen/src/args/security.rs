//! TLS and SASL options.

use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;

use crate::client::{ClientCertificate, ClientError, Credentials, Mechanism, Secret, Security, Tls};

/// Encryption and authentication options.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct SecurityArgs {
    /// Use TLS and trust the system's root certificates.
    #[arg(long, help_heading = "Security")]
    tls: bool,
    /// Use TLS and trust the certificates in this PEM file.
    #[arg(long, help_heading = "Security", value_name = "FILE")]
    tls_ca: Option<PathBuf>,
    /// Client certificate chain (PEM), for brokers that require mutual TLS.
    #[arg(long, help_heading = "Security", value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// Private key of the client certificate (PEM), if it is in a separate file.
    #[arg(long, help_heading = "Security", value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Server name to verify in broker certificates, if it differs from the broker's host name.
    #[arg(long, help_heading = "Security", value_name = "NAME")]
    tls_name: Option<String>,
    /// SASL mechanism [default: SCRAM-SHA-256].
    #[arg(long, help_heading = "Security", value_name = "NAME", requires = "sasl_user")]
    sasl_mechanism: Option<Mechanism>,
    /// SASL user name.
    #[arg(long, help_heading = "Security", value_name = "USER", requires = "sasl_password_file")]
    sasl_user: Option<String>,
    /// File whose first line is the SASL password. A file is used because other users can read command lines.
    #[arg(long, help_heading = "Security", value_name = "FILE", requires = "sasl_user")]
    sasl_password_file: Option<PathBuf>,
}

impl SecurityArgs {
    /// Returns Kafka's name for the security protocol, such as `SASL_SSL`.
    pub(crate) fn protocol(&self) -> &'static str {
        match (self.uses_tls(), &self.sasl_user) {
            (false, None) => "PLAINTEXT",
            (true, None) => "SSL",
            (false, Some(_)) => "SASL_PLAINTEXT",
            (true, Some(_)) => "SASL_SSL",
        }
    }

    /// Loads the certificate, key and password files.
    pub(crate) fn load(&self) -> Result<Security, ClientError> {
        let client_cert = self.tls_cert.as_deref();
        let client_cert = client_cert
            .map(|chain| ClientCertificate { chain, key: self.tls_key.as_deref().unwrap_or(chain) });
        let tls =
            self.uses_tls().then(|| Tls::new(self.tls_ca.as_deref(), client_cert, self.tls_name.as_deref()));
        let mechanism = self.sasl_mechanism.unwrap_or(Mechanism::ScramSha256);
        let credentials = match (&self.sasl_user, self.sasl_password_file.as_deref()) {
            (Some(user), Some(file)) => {
                Some(Credentials { mechanism, user: user.clone(), password: read_password(file)? })
            }
            _ => None,
        };
        Ok(Security { tls: tls.transpose()?, sasl: credentials })
    }

    /// Returns these options as command-line arguments.
    pub(crate) fn to_args(&self) -> Vec<String> {
        let options = self.scenario_defaults().into_iter().filter_map(|(key, value)| Some((key, value?)));
        let to_arg = |(key, value): (&str, String)| match key {
            "tls" => "--tls".to_owned(),
            _ => format!("--{}={value}", key.replace('_', "-")),
        };
        options.map(to_arg).collect()
    }

    /// Returns these options as default settings for the parts of a scenario.
    pub(super) fn scenario_defaults(&self) -> [(&'static str, Option<String>); 8] {
        let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
        [
            ("tls", self.tls.then(|| true.to_string())),
            ("tls_ca", path(&self.tls_ca)),
            ("tls_cert", path(&self.tls_cert)),
            ("tls_key", path(&self.tls_key)),
            ("tls_name", self.tls_name.clone()),
            ("sasl_mechanism", self.sasl_mechanism.map(|mechanism| mechanism.name().to_owned())),
            ("sasl_user", self.sasl_user.clone()),
            ("sasl_password_file", path(&self.sasl_password_file)),
        ]
    }

    pub(crate) fn uses_tls(&self) -> bool {
        self.tls || self.tls_ca.is_some() || self.tls_cert.is_some() || self.tls_name.is_some()
    }
}

fn read_password(file: &Path) -> Result<Secret, ClientError> {
    let text = fs::read_to_string(file);
    let text = text
        .map_err(|cause| ClientError::Local { context: format!("cannot read {}", file.display()), cause })?;
    match text.lines().next() {
        Some(line) if !line.is_empty() => Ok(Secret::new(line.to_owned())),
        _ => Err(ClientError::Usage(format!(
            "the first line of {} is empty; expected a password",
            file.display()
        ))),
    }
}
