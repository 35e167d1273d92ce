//! Client configuration: the bootstrap server, TLS and SASL.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use wire::trust::{self, HostnameVerification, TrustStore};

use super::error::ClientError;
use super::sasl::Credentials;

/// Everything needed to connect to a cluster.
#[derive(Clone, Debug)]
pub(crate) struct ConnectConfig {
    /// The bootstrap server, as `host:port`.
    pub(crate) bootstrap: String,
    /// Timeout for each response and for each wait for a partition leader.
    pub(crate) timeout: Duration,
    pub(crate) security: Security,
}

/// The security settings used by all connections to a cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Security {
    pub(crate) tls: Option<Tls>,
    pub(crate) sasl: Option<Credentials>,
}

/// Client settings for TLS 1.2 or 1.3.
#[derive(Clone, Debug)]
pub(crate) struct Tls {
    pub(crate) config: Arc<ClientConfig>,
    /// The server name to verify. If `None`, the broker's host name is used.
    pub(crate) name: Option<ServerName<'static>>,
}

/// Paths of the client's certificate chain and private key, both in PEM format.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClientCertificate<'p> {
    pub(crate) chain: &'p Path,
    pub(crate) key: &'p Path,
}

impl Tls {
    /// Builds a configuration that trusts the certificates in the PEM file `ca`, or the system's root
    /// certificates if it is `None`.
    pub(crate) fn new(
        ca: Option<&Path>,
        client_cert: Option<ClientCertificate<'_>>,
        name: Option<&str>,
    ) -> Result<Self, ClientError> {
        let trusted =
            ca.map_or_else(|| Ok(rustls_native_certs::load_native_certs().certs), load_certificates)?;
        let builder = ClientConfig::builder_with_provider(trust::provider().into());
        let builder = builder.with_safe_default_protocol_versions();
        let builder =
            builder.map_err(|error| ClientError::Usage(format!("cannot configure TLS: {error}")))?;
        let builder = builder
            .dangerous()
            .with_custom_certificate_verifier(TrustStore::new(trusted, HostnameVerification::Enabled));
        let config = match client_cert {
            None => builder.with_no_client_auth(),
            Some(ClientCertificate { chain, key }) => {
                let private_key =
                    PrivateKeyDer::from_pem_file(key).map_err(|error| invalid_file(key, &error))?;
                let built = builder.with_client_auth_cert(load_certificates(chain)?, private_key);
                built.map_err(|error| invalid_file(chain, &error))?
            }
        };
        let parse = |name: &str| {
            ServerName::try_from(name.to_owned()).map_err(|_| {
                ClientError::Usage(format!("invalid --tls-name {name}: expected a DNS name or an IP address"))
            })
        };
        Ok(Self { config: Arc::new(config), name: name.map(parse).transpose()? })
    }
}

fn load_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, ClientError> {
    let pem_items = CertificateDer::pem_file_iter(path).map_err(|error| invalid_file(path, &error))?;
    let all: Result<Vec<_>, _> = pem_items.collect();
    let all = all.map_err(|error| invalid_file(path, &error))?;
    if all.is_empty() { Err(invalid_file(path, &"no PEM certificate found")) } else { Ok(all) }
}

fn invalid_file(path: &Path, reason: &dyn std::fmt::Display) -> ClientError {
    ClientError::Usage(format!("cannot use {}: {reason}", path.display()))
}
