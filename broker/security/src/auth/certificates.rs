//! A listener's certificate chain, private key and trust store.
//!
//! The files are reloaded periodically. Changes apply to new connections, and invalid files leave the
//! previous configuration in place.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use broker_model::config::security::{ClientAuth, Password, SecuritySettings, SettingError};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, ClientConnection, Connection, RootCertStore, ServerConfig, ServerConnection};
use wire::trust::{self, ChainLimitVerifier, HostnameVerification, TrustStore};

use super::crypto_pool::CryptoPool;
use super::mapping_rules::MappingRules;
use super::{distinguished_name, pem};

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
    sources: PemSources,
    server: Arc<ServerConfig>,
    client: Option<Arc<ClientConfig>>,
    /// The period in which every certificate of the chain is valid, in Unix seconds.
    validity: Range<u64>,
}

#[derive(PartialEq, Eq)]
struct PemSources {
    chain: PemSource,
    key: PemSource,
    trusted: Option<PemSource>,
}

/// PEM data, with the name of the setting that it came from.
#[derive(Clone, PartialEq, Eq)]
struct PemSource(&'static str, Vec<u8>);

impl Certificates {
    pub(super) fn open(settings: SecuritySettings, is_inter_node: bool) -> Result<Self, SettingError> {
        let rules = MappingRules::parse(&settings.mapping_rules)
            .map_err(|reason| ("ssl.principal.mapping.rules", reason))?;
        let current =
            Mutex::new(Arc::new(TlsConfigs::build(&settings, PemSources::read(&settings)?, is_inter_node)?));
        Ok(Self { settings, is_inter_node, rules: rules.into(), current })
    }

    fn current(&self) -> Arc<TlsConfigs> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Reloads the files and returns whether they have changed.
    pub(super) fn reload(&self) -> Result<bool, SettingError> {
        let (sources, old) = (PemSources::read(&self.settings)?, self.current());
        if sources == old.sources {
            return Ok(false);
        }
        let new = TlsConfigs::build(&self.settings, sources, self.is_inter_node)?;
        if new.seconds_until_expiry() == 0 && old.seconds_until_expiry() > 0 {
            return Err((new.sources.chain.0, "a certificate has expired or is not yet valid".to_owned()));
        }
        *self.current.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(new);
        Ok(true)
    }

    /// Returns the seconds until the first certificate of the chain expires, or 0 if any of them is not
    /// currently valid.
    pub fn seconds_until_expiry(&self) -> u64 {
        self.current().seconds_until_expiry()
    }

    /// Creates the server side of a TLS connection.
    pub fn server_connection(&self) -> io::Result<Connection> {
        Ok(ServerConnection::new(self.current().server.clone()).map_err(io::Error::other)?.into())
    }

    /// Creates the client side of a TLS connection to the node at `address` (`host:port`).
    pub fn client_connection(&self, address: &str) -> io::Result<Connection> {
        let config = self.current().client.clone().ok_or(io::ErrorKind::Unsupported)?;
        Ok(ClientConnection::new(config, trust::server_name(address)?).map_err(io::Error::other)?.into())
    }

    /// Maps a client certificate to a user name. This runs on the crypto thread, because the requester of a
    /// certificate chooses its subject, which can be slow to parse.
    pub async fn user_name(&self, certificate: Vec<u8>, crypto_pool: &CryptoPool) -> io::Result<String> {
        let rules = Arc::clone(&self.rules);
        let read = move || {
            let subject = distinguished_name::subject(&certificate)
                .ok_or("failed to parse the subject of the client certificate")?;
            rules.apply(&subject).ok_or_else(|| {
                format!("no rule in ssl.principal.mapping.rules matches the subject {subject}")
            })
        };
        crypto_pool.run(read).await?.map_err(io::Error::other)
    }
}

/// Returns the certificates that a local client should trust for a listener: the listener's own chain and its
/// trust store. Reads the files.
pub fn trusted_for_listener(
    settings: &SecuritySettings,
) -> Result<Vec<rustls::pki_types::CertificateDer<'static>>, SettingError> {
    let PemSources { chain, trusted, .. } = PemSources::read(settings)?;
    let trusted =
        trusted.map_or_else(|| Ok(pem::system_roots()), |text| text.parse_with(pem::certificates))?;
    Ok([chain.parse_with(pem::certificates)?, trusted].concat())
}

impl PemSources {
    fn read(settings: &SecuritySettings) -> Result<Self, SettingError> {
        for (name, kind) in [
            ("ssl.keystore.type", &settings.keystore_type),
            ("ssl.truststore.type", &settings.truststore_type),
        ] {
            if !kind.eq_ignore_ascii_case("PEM") {
                return Err((name, pem::PEM_REQUIRED.to_owned()));
            }
        }
        let load = |(value_setting, value): (_, &Option<Password>),
                    (file_setting, file): (_, &Option<String>)| match (value, file) {
            (Some(_), Some(_)) => {
                Err((file_setting, format!("{value_setting} is also set; use only one of the two")))
            }
            (Some(value), None) => Ok(Some(PemSource(value_setting, value.0.clone().into_bytes()))),
            (None, Some(file)) => Ok(Some(PemSource(
                file_setting,
                pem::read(Path::new(file)).map_err(|reason| (file_setting, reason))?,
            ))),
            (None, None) => Ok(None),
        };
        let chain = load(
            ("ssl.keystore.certificate.chain", &settings.chain),
            ("ssl.keystore.location", &settings.keystore_file),
        )?;
        let chain = chain.ok_or((
            "ssl.keystore.location",
            "TLS requires a PEM file with a certificate and its private key".to_owned(),
        ))?;
        let key =
            load(("ssl.keystore.key", &settings.private_key), ("ssl.key.location", &settings.key_file))?;
        let trusted = load(
            ("ssl.truststore.certificates", &settings.trusted),
            ("ssl.truststore.location", &settings.truststore_file),
        )?;
        Ok(Self { key: key.unwrap_or_else(|| chain.clone()), chain, trusted })
    }
}

impl PemSource {
    fn parse_with<T>(&self, parse: fn(&[u8]) -> Result<T, String>) -> Result<T, SettingError> {
        parse(&self.1).map_err(|reason| (self.0, reason))
    }
}

impl TlsConfigs {
    fn build(
        settings: &SecuritySettings,
        sources: PemSources,
        is_inter_node: bool,
    ) -> Result<Self, SettingError> {
        let (chain, key) = (sources.chain.parse_with(pem::certificates)?, sources.key.parse_with(pem::key)?);
        let trusted = sources.trusted.as_ref().map(|text| text.parse_with(pem::certificates)).transpose()?;
        let is_enabled = |name: &str| settings.tls_versions.iter().any(|enabled| enabled == name);
        let versions = [("TLSv1.3", &TLS13), ("TLSv1.2", &TLS12)].into_iter();
        let versions: Vec<_> =
            versions.filter_map(|(name, version)| is_enabled(name).then_some(version)).collect();
        let no_version = |_| {
            (
                "ssl.enabled.protocols",
                "must include TLSv1.2 or TLSv1.3, and ssl.cipher.suites must include a suite for that \
                 version"
                    .to_owned(),
            )
        };
        let (provider, unusable) = (provider(settings), |error| (sources.chain.0, pem::explain(&error)));
        let mut server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&versions)
            .map_err(no_version)?
            .with_client_cert_verifier(verifier(settings.client_auth, trusted.as_deref(), &provider)?)
            .with_single_cert(chain.clone(), key.clone_key())
            .map_err(unusable)?;
        if settings.client_auth != ClientAuth::None {
            // Disable resumption, because a repeatedly resumed session could outlive its client certificate.
            (server.session_storage, server.send_tls13_tickets) = (Arc::new(NoServerSessionStorage {}), 0);
        }
        let validity = chain.iter().try_fold(0..u64::MAX, |common, certificate| {
            trust::validity(certificate)
                .map(|period| common.start.max(period.start)..common.end.min(period.end))
        });
        let validity = validity.ok_or((sources.chain.0, "failed to parse the certificate".to_owned()))?;
        let client = || {
            let names = if settings.identification.is_empty() {
                HostnameVerification::Disabled
            } else {
                HostnameVerification::Enabled
            };
            let builder = ClientConfig::builder_with_provider(provider)
                .with_protocol_versions(&versions)
                .map_err(no_version)?;
            let builder = builder.dangerous().with_custom_certificate_verifier(TrustStore::new(
                trusted.unwrap_or_else(pem::system_roots),
                names,
            ));
            builder.with_client_auth_cert(chain, key).map(Arc::new).map_err(unusable)
        };
        let client = is_inter_node.then(client).transpose()?;
        Ok(Self { sources, server: Arc::new(server), client, validity })
    }

    fn seconds_until_expiry(&self) -> u64 {
        let now = rustls::pki_types::UnixTime::now().as_secs();
        if self.validity.contains(&now) { self.validity.end - now } else { 0 }
    }
}

fn provider(settings: &SecuritySettings) -> Arc<CryptoProvider> {
    let (mut provider, configured) = (trust::provider(), &settings.cipher_suites);
    let is_configured = |name: &str| configured.contains(&name.replace("TLS13_", "TLS_"));
    provider
        .cipher_suites
        .retain(|suite| configured.is_empty() || suite.suite().as_str().is_some_and(is_configured));
    Arc::new(provider)
}

fn verifier(
    client_auth: ClientAuth,
    trusted: Option<&[CertificateDer<'static>]>,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, SettingError> {
    let mut roots = RootCertStore::empty();
    if let (_, invalid @ 1..) = roots.add_parsable_certificates(trusted.into_iter().flatten().cloned()) {
        return Err(("ssl.truststore.location", format!("failed to parse {invalid} of the certificates")));
    }
    let builder = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
    let built = match client_auth {
        ClientAuth::None => return Ok(WebPkiClientVerifier::no_client_auth()),
        ClientAuth::Requested => builder.allow_unauthenticated().build(),
        ClientAuth::Required => builder.build(),
    };
    // Never fall back to the system's root certificates, which would let anyone with a public certificate
    // authenticate.
    built.map(|inner| Arc::new(ChainLimitVerifier(inner)) as _).map_err(|_| {
        ("ssl.client.auth", "requires the CA certificates for clients in ssl.truststore.location".to_owned())
    })
}
