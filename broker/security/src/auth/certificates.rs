//! A listener's certificate chain, private key and trust store.
//!
//! The files are reloaded periodically. Changes apply to new connections, and invalid files leave the
//! previous configuration in place.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, Once, PoisonError};

use broker_config::security::{ClientAuth, SecuritySettings, SettingError};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::{ClientConfig, ClientConnection, Connection, ServerConfig, ServerConnection};
use tracing::warn;
use wire_tls::certificate::Certificate;
use wire_tls::trust::{self, TrustStore};

use super::crypto_pool::CryptoPool;
use super::distinguished_name;
use super::fingerprints::Digest;
use super::mapping_rules::MappingRules;
use super::tls_settings::{self, Sources};

/// The reloadable TLS configuration of one listener.
pub struct Certificates {
    settings: SecuritySettings,
    /// Whether this is the inter-node listener, whose certificate is also used to connect to other nodes.
    is_inter_node: bool,
    rules: Arc<MappingRules>,
    /// The current configuration. The lock is held only to clone the `Arc`, once per connection.
    current: Mutex<Arc<TlsConfigs>>,
}

struct TlsConfigs {
    sources: Sources,
    server: Arc<ServerConfig>,
    client: Option<Arc<ClientConfig>>,
    /// The setting that `chain` came from.
    chain_setting: &'static str,
    chain: Vec<CertificateDer<'static>>,
    trusted: Option<Vec<CertificateDer<'static>>>,
    /// Covers `trusted`, in any order, if the listener requests client certificates.
    client_truststore_digest: Option<Digest>,
    /// The period in which every certificate of the chain is valid, in Unix seconds.
    validity: Range<u64>,
    /// When the CAs expire by which the listener verifies its peers, in Unix seconds.
    authority_expiries: Vec<u64>,
    /// The subjects of those that had expired when the files were read.
    expired_authorities: Vec<String>,
}

impl Certificates {
    /// Reads the files that `settings` names. With `is_inter_node`, it also builds a client configuration.
    pub fn open(settings: SecuritySettings, is_inter_node: bool) -> Result<Self, SettingError> {
        let rules = MappingRules::parse(&settings.mapping_rules)
            .map_err(|reason| ("ssl.principal.mapping.rules", reason))?;
        let current =
            Mutex::new(Arc::new(TlsConfigs::build(&settings, Sources::read(&settings)?, is_inter_node)?));
        Ok(Self { settings, is_inter_node, rules: rules.into(), current })
    }

    fn current(&self) -> Arc<TlsConfigs> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Reloads the files and returns whether they have changed.
    pub fn reload(&self) -> Result<bool, SettingError> {
        let (sources, old) = (Sources::read(&self.settings)?, self.current());
        if sources == old.sources {
            return Ok(false);
        }
        let new = TlsConfigs::build(&self.settings, sources, self.is_inter_node)?;
        if new.seconds_until_expiry() == 0 && old.seconds_until_expiry() > 0 {
            return Err((new.chain_setting, "a certificate has expired or is not yet valid".to_owned()));
        }
        for subject in &new.expired_authorities {
            warn!(subject, "ignoring an expired CA certificate in the truststore");
        }
        *self.current.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(new);
        Ok(true)
    }

    /// Returns the seconds until the next certificate of the chain or trusted CA expires, or 0 if any certificate of the
    /// chain is not currently valid.
    pub fn seconds_until_expiry(&self) -> u64 {
        self.current().seconds_until_expiry()
    }

    /// Returns the subjects of the CAs in the truststore that had expired when it was read.
    pub(super) fn expired_authorities(&self) -> Vec<String> {
        self.current().expired_authorities.clone()
    }

    pub(super) fn client_truststore_digest(&self) -> Option<Digest> {
        self.current().client_truststore_digest
    }

    /// Returns the configuration for accepting a new connection.
    pub fn server_config(&self) -> Arc<ServerConfig> {
        self.current().server.clone()
    }

    /// Creates the server side of a TLS connection.
    pub fn server_connection(&self) -> io::Result<Connection> {
        Ok(ServerConnection::new(self.server_config()).map_err(io::Error::other)?.into())
    }

    /// Creates the client side of a TLS connection to the node at `address` (`host:port`).
    pub fn client_connection(&self, address: &str) -> io::Result<Connection> {
        let config = self.current().client.clone().ok_or(io::ErrorKind::Unsupported)?;
        Ok(ClientConnection::new(config, trust::server_name(address)?).map_err(io::Error::other)?.into())
    }

    /// Returns the certificates that a local client of this listener should trust: the listener's own chain,
    /// and its truststore or else the system's root certificates. Reading the latter blocks.
    pub fn trusted_by_local_client(&self) -> Vec<CertificateDer<'static>> {
        let current = self.current();
        [current.chain.clone(), current.trusted.clone().unwrap_or_else(trust::system_roots)].concat()
    }

    /// Maps a client certificate to a user name. This runs on the crypto thread, because the requester of a
    /// certificate chooses its subject, which can be slow to parse.
    pub async fn user_name(&self, certificate: Vec<u8>, crypto_pool: &CryptoPool) -> io::Result<String> {
        static CA_WARNING: Once = Once::new();
        let rules = Arc::clone(&self.rules);
        let read = move || {
            let subject = distinguished_name::subject(&certificate)
                .ok_or("failed to parse the subject of the client certificate")?;
            if Certificate::parse(&certificate).is_some_and(|parsed| parsed.may_issue()) {
                CA_WARNING.call_once(|| {
                    warn!(subject, "client authenticated with a CA certificate and can impersonate any user");
                });
            }
            rules.apply(&subject).ok_or_else(|| {
                format!("no rule in ssl.principal.mapping.rules matches the subject {subject}")
            })
        };
        crypto_pool.run(read).await?.map_err(io::Error::other)
    }
}

impl TlsConfigs {
    fn build(
        settings: &SecuritySettings,
        sources: Sources,
        is_inter_node: bool,
    ) -> Result<Self, SettingError> {
        let stores = sources.decode(settings)?;
        let client = is_inter_node.then(|| stores.client_config(settings)).transpose()?;
        let identity = stores.identity.ok_or((
            "ssl.keystore.location",
            "TLS requires a PEM file, or a PKCS12 or JKS keystore, with a certificate and its private key"
                .to_owned(),
        ))?;
        let builder = tls_settings::builder(settings, ServerConfig::builder_with_provider)?;
        let builder = match (settings.client_auth, &stores.trusted) {
            (ClientAuth::None, _) => builder.with_no_client_auth(),
            // Never fall back to the system's root certificates, which would let anyone with a public
            // certificate authenticate.
            (_, None) => {
                let reason = "requires the CA certificates for clients in ssl.truststore.location";
                return Err(("ssl.client.auth", reason.to_owned()));
            }
            (client_auth, Some(trusted)) => builder.with_client_cert_verifier(
                TrustStore::new(trusted.clone()).client_verifier(client_auth == ClientAuth::Required),
            ),
        };
        let mut server = builder.with_cert_resolver(identity.signer);
        if settings.client_auth != ClientAuth::None {
            // Disable resumption, because a repeatedly resumed session could outlive its client certificate.
            (server.session_storage, server.send_tls13_tickets) = (Arc::new(NoServerSessionStorage {}), 0);
        }
        let validity = identity.chain.iter().try_fold(0..u64::MAX, |common, certificate| {
            let period = Certificate::parse(certificate)?.validity()?;
            Some(common.start.max(period.start)..common.end.min(period.end))
        });
        let verifies_peers = is_inter_node || settings.client_auth != ClientAuth::None;
        let (authority_expiries, expired_authorities) = match &stores.trusted {
            Some(trusted) if verifies_peers => check_authorities(trusted)?,
            _ => Default::default(),
        };
        let for_clients = stores.trusted.as_ref().filter(|_| settings.client_auth != ClientAuth::None);
        let client_truststore_digest = for_clients
            .map(|trusted| Digest::of(trusted.iter().map(AsRef::as_ref).collect::<BTreeSet<&[u8]>>()));
        Ok(Self {
            sources,
            client_truststore_digest,
            authority_expiries,
            expired_authorities,
            server: Arc::new(server),
            client,
            chain_setting: identity.setting,
            chain: identity.chain,
            trusted: stores.trusted,
            validity: validity.ok_or((identity.setting, "failed to parse the certificate".to_owned()))?,
        })
    }

    fn seconds_until_expiry(&self) -> u64 {
        let now = UnixTime::now().as_secs();
        let later = self.authority_expiries.iter().copied().filter(|expires_at| *expires_at > now);
        if self.validity.contains(&now) { later.fold(self.validity.end, u64::min) - now } else { 0 }
    }
}

/// Returns when the CAs of a truststore expire, and the subjects of the ones that have.
///
/// # Errors
/// Fails if all certificates have expired, so that no peer could connect.
fn check_authorities(trusted: &[CertificateDer<'_>]) -> Result<(Vec<u64>, Vec<String>), SettingError> {
    let now = UnixTime::now().as_secs();
    let certificates: Vec<_> = trusted.iter().filter_map(|der| Certificate::parse(der)).collect();
    if certificates.iter().map(Certificate::expires_at).max().is_some_and(|last| last < now) {
        let reason = "every certificate has expired, so no peer would be trusted. Renew a CA with `openssl x509 -in \
                      ca.crt -signkey ca.key -days 3650 -out new-ca.crt`";
        return Err(("ssl.truststore.location", reason.to_owned()));
    }
    let authorities = certificates.iter().filter(|certificate| certificate.may_issue());
    let expired = authorities.clone().filter(|authority| authority.expires_at() < now);
    let subjects = expired.map(|authority| authority.subject().unwrap_or_default().to_string()).collect();
    Ok((authorities.map(Certificate::expires_at).collect(), subjects))
}
