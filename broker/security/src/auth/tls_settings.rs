//! Applies Kafka's `ssl.*` settings. They mean the same for a listener, for the JWKS endpoint and in the
//! properties file of a client.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use broker_config::security::{Password, SecuritySettings, SettingError, is_unknown_setting};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use rustls::sign::SingleCertAndKey;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, ConfigBuilder, ConfigSide, SupportedCipherSuite, WantsVerifier, WantsVersions};
use wire_tls::keystore::{self, Keystore};
use wire_tls::trust::{self, HostnameVerification, TrustStore};

/// The undecoded contents of the stores, which reveal whether a file has changed.
#[derive(PartialEq, Eq)]
pub(super) struct Sources {
    chain: Option<Source>,
    key: Option<Source>,
    trusted: Option<Source>,
}

/// The contents of a file or an inline value, with the name of the setting that it came from.
#[derive(PartialEq, Eq)]
struct Source {
    setting: &'static str,
    bytes: Vec<u8>,
}

/// The decoded keystore and truststore. Each is `None` if it is not configured.
pub(super) struct Stores {
    pub(super) identity: Option<Identity>,
    pub(super) trusted: Option<Vec<CertificateDer<'static>>>,
}

/// A certificate chain and its private key.
pub(super) struct Identity {
    /// The setting that the chain came from.
    pub(super) setting: &'static str,
    pub(super) chain: Vec<CertificateDer<'static>>,
    pub(super) signer: Arc<SingleCertAndKey>,
}

/// Builds the configuration of a TLS client, reading the files that `settings` names. Without a truststore,
/// it trusts the system's root certificates.
pub fn client_config(settings: &SecuritySettings) -> Result<Arc<ClientConfig>, SettingError> {
    Sources::read(settings)?.decode(settings)?.client_config(settings)
}

/// Like [`client_config`], for the `ssl.*` entries among a client's properties.
pub fn client_config_from(properties: &BTreeMap<String, String>) -> Result<Arc<ClientConfig>, SettingError> {
    client_config(&SecuritySettings::from_properties(properties)?)
}

/// Fails if a client's properties have an unknown `ssl.*` entry, which may be a misspelled restriction.
pub fn check_client_properties(properties: &BTreeMap<String, String>) -> Result<(), String> {
    match properties.keys().find(|key| key.starts_with("ssl.") && is_unknown_setting(key)) {
        Some(key) => Err(format!("unknown security setting {key}; use the names of Kafka's Java client")),
        None => Ok(()),
    }
}

impl Sources {
    pub(super) fn read(settings: &SecuritySettings) -> Result<Self, SettingError> {
        check_implementations(settings)?;
        let load = |(value_setting, value): (_, &Option<Password>),
                    (file_setting, file): (_, &Option<String>)| match (value, file) {
            (Some(_), Some(_)) => {
                Err((file_setting, format!("{value_setting} is also set; use only one of the two")))
            }
            (Some(value), None) => {
                Ok(Some(Source { setting: value_setting, bytes: value.0.clone().into_bytes() }))
            }
            (None, Some(file)) => {
                let bytes = keystore::read(Path::new(file)).map_err(|reason| (file_setting, reason))?;
                Ok(Some(Source { setting: file_setting, bytes }))
            }
            (None, None) => Ok(None),
        };
        Ok(Self {
            chain: load(
                ("ssl.keystore.certificate.chain", &settings.chain),
                ("ssl.keystore.location", &settings.keystore_file),
            )?,
            key: load(("ssl.keystore.key", &settings.private_key), ("ssl.key.location", &settings.key_file))?,
            trusted: load(
                ("ssl.truststore.certificates", &settings.trusted),
                ("ssl.truststore.location", &settings.truststore_file),
            )?,
        })
    }

    pub(super) fn decode(&self, settings: &SecuritySettings) -> Result<Stores, SettingError> {
        let trusted = self.trusted.as_ref().map(|source| {
            source.open(text(settings.truststore_password.as_ref()))?.trusted().map_err(source.blame())
        });
        let identity = self.chain.as_ref().map(|source| self.decode_identity(source, settings));
        Ok(Stores { identity: identity.transpose()?, trusted: trusted.transpose()? })
    }

    fn decode_identity(
        &self,
        source: &Source,
        settings: &SecuritySettings,
    ) -> Result<Identity, SettingError> {
        let store_password = text(settings.keystore_password.as_ref());
        let key_password = text(settings.key_password.as_ref()).or(store_password);
        let store = source.open(store_password)?;
        let chain = store.chain().map_err(source.blame())?;
        let key = match &self.key {
            Some(source) => source.open(store_password)?.private_key(key_password).map_err(source.blame()),
            None => store.private_key(key_password).map_err(source.blame()),
        };
        let signer = keystore::identity(chain.clone(), key?).map_err(source.blame())?;
        Ok(Identity { setting: source.setting, chain, signer })
    }
}

impl Source {
    fn open(&self, password: Option<&str>) -> Result<Keystore, SettingError> {
        Keystore::open(&self.bytes, password).map_err(self.blame())
    }

    /// Returns a function that attributes an error to this source's setting.
    fn blame(&self) -> impl FnOnce(String) -> SettingError {
        |reason| (self.setting, reason)
    }
}

impl Stores {
    pub(super) fn client_config(
        &self,
        settings: &SecuritySettings,
    ) -> Result<Arc<ClientConfig>, SettingError> {
        let names = if settings.identification.is_empty() {
            HostnameVerification::Disabled
        } else {
            HostnameVerification::Enabled
        };
        let store = TrustStore::new(self.trusted.clone().unwrap_or_else(trust::system_roots));
        let builder = builder(settings, ClientConfig::builder_with_provider)?
            .dangerous()
            .with_custom_certificate_verifier(store.server_verifier(names));
        Ok(Arc::new(match &self.identity {
            Some(identity) => builder.with_client_cert_resolver(identity.signer.clone()),
            None => builder.with_no_client_auth(),
        }))
    }
}

/// Starts a client or server configuration with the enabled TLS versions and cipher suites.
pub(super) fn builder<S: ConfigSide>(
    settings: &SecuritySettings,
    with_provider: fn(Arc<CryptoProvider>) -> ConfigBuilder<S, WantsVersions>,
) -> Result<ConfigBuilder<S, WantsVerifier>, SettingError> {
    let (mut provider, suites) = (trust::provider(), &settings.cipher_suites);
    provider.cipher_suites.retain(|suite| suites.is_empty() || suites.contains(&iana_name(*suite)));
    if provider.cipher_suites.is_empty() {
        let supported: Vec<_> = trust::provider().cipher_suites.into_iter().map(iana_name).collect();
        return Err(("ssl.cipher.suites", format!("must include one of {}", supported.join(", "))));
    }
    let is_enabled = |name: &str| settings.tls_versions.iter().any(|enabled| enabled == name);
    let versions = [("TLSv1.3", &TLS13), ("TLSv1.2", &TLS12)].into_iter();
    let versions: Vec<_> =
        versions.filter_map(|(name, version)| is_enabled(name).then_some(version)).collect();
    with_provider(provider.into()).with_protocol_versions(&versions).map_err(|_| {
        let reason =
            "must include TLSv1.2 or TLSv1.3, and ssl.cipher.suites must include a suite for that version";
        ("ssl.enabled.protocols", reason.to_owned())
    })
}

/// Returns the configured TLS versions and cipher suites that are not implemented.
pub(super) fn unsupported_protocols(settings: &SecuritySettings) -> Vec<&str> {
    let suites: Vec<_> = trust::provider().cipher_suites.into_iter().map(iana_name).collect();
    let versions =
        settings.tls_versions.iter().filter(|name| !matches!(name.as_str(), "TLSv1.2" | "TLSv1.3"));
    let unsupported_suites = settings.cipher_suites.iter().filter(|name| !suites.contains(name));
    versions.chain(unsupported_suites).map(String::as_str).collect()
}

fn iana_name(suite: SupportedCipherSuite) -> String {
    suite.suite().as_str().unwrap_or_default().replace("TLS13_", "TLS_")
}

/// Rejects settings that select a Java implementation other than the standard one.
fn check_implementations(settings: &SecuritySettings) -> Result<(), SettingError> {
    const STORE_TYPES: &[&str] = &["PEM", "PKCS12", "JKS"];
    const MANAGERS: &[&str] = &["PKIX", "SunX509", "NewSunX509"];
    const ENGINE: &str = "org.apache.kafka.common.security.ssl.DefaultSslEngineFactory";
    for (name, value, standard) in [
        ("ssl.keystore.type", &settings.keystore_type, STORE_TYPES),
        ("ssl.truststore.type", &settings.truststore_type, STORE_TYPES),
        ("ssl.keymanager.algorithm", &settings.key_manager, MANAGERS),
        ("ssl.trustmanager.algorithm", &settings.trust_manager, MANAGERS),
        ("ssl.provider", &settings.tls_provider, &["SunJSSE"]),
        ("ssl.engine.factory.class", &settings.engine_factory, &[ENGINE]),
    ] {
        if value.as_ref().is_some_and(|value| !standard.iter().any(|known| known.eq_ignore_ascii_case(value)))
        {
            return Err((name, format!("this value is not supported; allowed: {}", standard.join(", "))));
        }
    }
    Ok(())
}

fn text(password: Option<&Password>) -> Option<&str> {
    password.map(|password| password.0.as_str())
}
