//! TLS and SASL options.

use std::path::{Path, PathBuf};

use clap::Args;
use wire_client::properties::{Login, Properties};
use wire_client::sasl::{Credentials, Mechanism};
use wire_tls::keystore;

use crate::client::{ClientCertificate, ClientError, Security, Tls};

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
    /// SASL mechanism: PLAIN, SCRAM-SHA-256, SCRAM-SHA-512 or OAUTHBEARER [default: SCRAM-SHA-256].
    #[arg(long, help_heading = "Security", value_name = "NAME", requires = "sasl_user")]
    sasl_mechanism: Option<Mechanism>,
    /// SASL user name.
    #[arg(long, help_heading = "Security", value_name = "USER", requires = "sasl_password_file")]
    sasl_user: Option<String>,
    /// File whose first line is the SASL password or OAuth token. A file is used because other users can read
    /// command lines.
    #[arg(long, help_heading = "Security", value_name = "FILE", requires = "sasl_user")]
    sasl_password_file: Option<PathBuf>,
    /// Kafka client properties file with the sasl.* settings, such as an OAuth token endpoint. TLS still needs the
    /// options above.
    #[arg(long, help_heading = "Security", value_name = "FILE")]
    #[arg(conflicts_with_all = ["sasl_user", "sasl_mechanism", "sasl_password_file"])]
    sasl_config: Option<PathBuf>,
}

impl SecurityArgs {
    /// Loads the certificate, key and password files.
    pub(crate) fn load(&self) -> Result<Security, ClientError> {
        let client_cert = self.tls_cert.as_deref();
        let client_cert = client_cert
            .map(|chain| ClientCertificate { chain, key: self.tls_key.as_deref().unwrap_or(chain) });
        let tls =
            self.uses_tls().then(|| Tls::new(self.tls_ca.as_deref(), client_cert, self.tls_name.as_deref()));
        let mechanism = self.sasl_mechanism.unwrap_or(Mechanism::DEFAULT);
        let login = match (&self.sasl_user, self.sasl_password_file.as_deref()) {
            (Some(user), Some(file)) => {
                Some(Login::Fixed(Credentials::new(mechanism, user, &read_password(file)?)))
            }
            _ => self.sasl_config.as_deref().map(|file| read_login(file, self.uses_tls())).transpose()?,
        };
        Ok(Security { tls: tls.transpose()?, sasl: login })
    }

    /// Returns these options as default settings for the parts of a scenario.
    pub(super) fn scenario_defaults(&self) -> [(&'static str, Option<String>); 9] {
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
            ("sasl_config", path(&self.sasl_config)),
        ]
    }

    fn uses_tls(&self) -> bool {
        self.tls || self.tls_ca.is_some() || self.tls_cert.is_some() || self.tls_name.is_some()
    }
}

fn read_login(file: &Path, uses_tls: bool) -> Result<Login, ClientError> {
    let login = keystore::read(file).and_then(|content| {
        let properties = Properties::parse(&content)?;
        if properties.protocol()?.unwrap_or_default().uses_tls && !uses_tls {
            return Err("its security.protocol requires TLS; pass --tls or --tls-ca".to_owned());
        }
        properties.login(properties.mechanism()?.unwrap_or(Mechanism::DEFAULT))
    });
    login.map_err(|reason| ClientError::Usage(format!("cannot use {}: {reason}", file.display())))
}

fn read_password(file: &Path) -> Result<String, ClientError> {
    wire_text::read_password(file)
        .map_err(|error| ClientError::Usage(format!("cannot read {}: {error}", file.display())))
}
