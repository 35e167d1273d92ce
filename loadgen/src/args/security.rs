//! TLS and SASL.

use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;

use crate::client::{ClientError, Login, Mechanism, OwnCertificate, Secret, Security, Tls};

/// How connections are protected, and who logs in.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct SecurityArgs {
    /// Speak TLS, and trust the certificates of the system.
    #[arg(long, help_heading = "Security")]
    tls: bool,
    /// Speak TLS, and trust those in this PEM file.
    #[arg(long, help_heading = "Security", value_name = "FILE")]
    tls_ca: Option<PathBuf>,
    /// Our own certificate and those that vouch for it (PEM), for brokers that ask for one.
    #[arg(long, help_heading = "Security", value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// Its private key (PEM), if that is in another file.
    #[arg(long, help_heading = "Security", value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// The name that brokers' certificates must have, where it is not the host that is connected to.
    #[arg(long, help_heading = "Security", value_name = "NAME")]
    tls_name: Option<String>,
    /// How to log in [default: SCRAM-SHA-256].
    #[arg(long, help_heading = "Security", value_name = "NAME", requires = "sasl_user")]
    sasl_mechanism: Option<Mechanism>,
    /// Log in as this user.
    #[arg(long, help_heading = "Security", value_name = "USER", requires = "sasl_password_file")]
    sasl_user: Option<String>,
    /// A file whose first line is the password: what stands on a command line others can read.
    #[arg(long, help_heading = "Security", value_name = "FILE", requires = "sasl_user")]
    sasl_password_file: Option<PathBuf>,
}

impl SecurityArgs {
    /// The security protocol, as brokers call it.
    pub(crate) fn protocol(&self) -> &'static str {
        match (self.speaks_tls(), &self.sasl_user) {
            (false, None) => "PLAINTEXT",
            (true, None) => "SSL",
            (false, Some(_)) => "SASL_PLAINTEXT",
            (true, Some(_)) => "SASL_SSL",
        }
    }

    /// Reads the files.
    pub(crate) fn read(&self) -> Result<Security, ClientError> {
        let own = self.tls_cert.as_deref();
        let own = own.map(|chain| OwnCertificate { chain, key: self.tls_key.as_deref().unwrap_or(chain) });
        let tls = self.speaks_tls().then(|| Tls::new(self.tls_ca.as_deref(), own, self.tls_name.as_deref()));
        let mechanism = self.sasl_mechanism.unwrap_or(Mechanism::ScramSha256);
        let login = match (&self.sasl_user, self.sasl_password_file.as_deref()) {
            (Some(user), Some(file)) => {
                Some(Login { mechanism, user: user.clone(), password: password(file)? })
            }
            _ => None,
        };
        Ok(Security { tls: tls.transpose()?, login })
    }

    /// What it says, as words of a command line.
    pub(crate) fn words(&self) -> Vec<String> {
        let given = self.given().into_iter().filter_map(|(key, value)| Some((key, value?)));
        let word = |(key, value): (&str, String)| match key {
            "tls" => "--tls".to_owned(),
            _ => format!("--{}={value}", key.replace('_', "-")),
        };
        given.map(word).collect()
    }

    /// What it says, as settings of a scenario's parts.
    pub(super) fn given(&self) -> [(&'static str, Option<String>); 8] {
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

    fn speaks_tls(&self) -> bool {
        self.tls || self.tls_ca.is_some() || self.tls_cert.is_some() || self.tls_name.is_some()
    }
}

fn password(file: &Path) -> Result<Secret, ClientError> {
    let text = fs::read_to_string(file);
    let text =
        text.map_err(|cause| ClientError::Local { what: format!("cannot read {}", file.display()), cause })?;
    match text.lines().next() {
        Some(line) if !line.is_empty() => Ok(Secret::new(line.to_owned())),
        _ => Err(ClientError::Usage(format!("{} has no password in its first line", file.display()))),
    }
}
