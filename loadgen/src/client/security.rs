//! Client configuration: the bootstrap server, TLS and SASL.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use wire_client::properties::Login;
use wire_tls::keystore::{self, Keystore};
use wire_tls::trust::{self, HostnameVerification, TrustStore};

use super::error::ClientError;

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
    pub(crate) sasl: Option<Login>,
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
        let trusted = ca.map_or_else(|| Ok(trust::system_roots()), |ca| load(ca, Keystore::trusted))?;
        let builder = ClientConfig::builder_with_provider(trust::provider().into());
        let builder = builder.with_safe_default_protocol_versions();
        let builder =
            builder.map_err(|error| ClientError::Usage(format!("cannot configure TLS: {error}")))?;
        let builder = builder.dangerous().with_custom_certificate_verifier(
            TrustStore::new(trusted).server_verifier(HostnameVerification::Enabled),
        );
        let config = match client_cert {
            None => builder.with_no_client_auth(),
            Some(ClientCertificate { chain, key }) => {
                let private_key = load(key, |store| store.private_key(None))?;
                let identity = keystore::identity(load(chain, Keystore::chain)?, private_key);
                builder.with_client_cert_resolver(identity.map_err(|error| invalid_file(chain, &error))?)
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

fn load<T>(path: &Path, extract: fn(&Keystore) -> Result<T, String>) -> Result<T, ClientError> {
    let store = keystore::read(path).and_then(|bytes| Keystore::open(&bytes, None));
    store.and_then(|store| extract(&store)).map_err(|reason| invalid_file(path, &reason))
}

fn invalid_file(path: &Path, reason: &dyn std::fmt::Display) -> ClientError {
    ClientError::Usage(format!("cannot use {}: {reason}", path.display()))
}
