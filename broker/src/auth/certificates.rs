//! The certificate of a listener, its key, and whom it trusts. Their files are read again and again; what is new holds for connections from then
//! on, and what cannot be used leaves the old in place.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, ClientConnection, Connection, RootCertStore, ServerConfig, ServerConnection};
use wire::trust::{self, Names, ShortChains, Trust};

use super::aside::Aside;
use super::mapping_rules::MappingRules;
use super::{distinguished_name, pem};
use crate::config::security::{ClientAuth, Fault, Password, SecuritySettings};

/// See the module.
pub struct Certificates {
    settings: SecuritySettings,
    /// Other nodes are called with them.
    is_of_nodes: bool,
    rules: Arc<MappingRules>,
    /// Locked for a clone, once for each connection.
    in_use: Mutex<Arc<InUse>>,
}

struct InUse {
    texts: Texts,
    server: Arc<ServerConfig>,
    client: Option<Arc<ClientConfig>>,
    /// When all of the chain hold, in seconds since 1970.
    holds: Range<u64>,
}

#[derive(PartialEq, Eq)]
struct Texts {
    chain: Text,
    key: Text,
    trusted: Option<Text>,
}

/// PEM, and the setting that it is of.
#[derive(Clone, PartialEq, Eq)]
struct Text(&'static str, Vec<u8>);

impl Certificates {
    pub(super) fn open(settings: SecuritySettings, is_of_nodes: bool) -> Result<Self, Fault> {
        let rules = MappingRules::parse(&settings.mapping_rules)
            .map_err(|why| ("ssl.principal.mapping.rules", why))?;
        let in_use = Mutex::new(Arc::new(InUse::of(&settings, Texts::read(&settings)?, is_of_nodes)?));
        Ok(Self { settings, is_of_nodes, rules: rules.into(), in_use })
    }

    fn in_use(&self) -> Arc<InUse> {
        self.in_use.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Reads the files; whether they have changed.
    pub(super) fn renew(&self) -> Result<bool, Fault> {
        let (texts, old) = (Texts::read(&self.settings)?, self.in_use());
        if texts == old.texts {
            return Ok(false);
        }
        let new = InUse::of(&self.settings, texts, self.is_of_nodes)?;
        if new.seconds_left() == 0 && old.seconds_left() > 0 {
            return Err((new.texts.chain.0, "a certificate has expired, or does not hold yet".to_owned()));
        }
        *self.in_use.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(new);
        Ok(true)
    }

    /// Until the first of the chain expires; none before all hold.
    pub fn seconds_left(&self) -> u64 {
        self.in_use().seconds_left()
    }

    /// The end of who is called.
    pub fn answer(&self) -> io::Result<Connection> {
        Ok(ServerConnection::new(self.in_use().server.clone()).map_err(io::Error::other)?.into())
    }

    /// That of a node that calls another at `host:port`.
    pub fn call(&self, address: &str) -> io::Result<Connection> {
        let config = self.in_use().client.clone().ok_or(io::ErrorKind::Unsupported)?;
        Ok(ClientConnection::new(config, trust::name_of(address)?).map_err(io::Error::other)?.into())
    }

    /// The user whose certificate this is, or why it is nobody's. Who has it signed chooses its subject, which may take long to read.
    pub async fn user(&self, certificate: Vec<u8>, aside: &Aside) -> io::Result<String> {
        let rules = Arc::clone(&self.rules);
        let read = move || {
            let subject = distinguished_name::subject(&certificate)
                .ok_or("the subject of its certificate cannot be read")?;
            rules
                .apply(&subject)
                .ok_or_else(|| format!("none of ssl.principal.mapping.rules gives a name to {subject}"))
        };
        aside.call(read).await?.map_err(io::Error::other)
    }
}

/// What a client on this node believes of a listener: its own chain, and whom it trusts. Reads the files.
pub fn believed_of(
    settings: &SecuritySettings,
) -> Result<Vec<rustls::pki_types::CertificateDer<'static>>, Fault> {
    let Texts { chain, trusted, .. } = Texts::read(settings)?;
    let trusted = trusted.map_or_else(|| Ok(pem::of_system()), |text| text.parsed(pem::certificates))?;
    Ok([chain.parsed(pem::certificates)?, trusted].concat())
}

impl Texts {
    fn read(settings: &SecuritySettings) -> Result<Self, Fault> {
        for (name, kind) in [
            ("ssl.keystore.type", &settings.keystore_type),
            ("ssl.truststore.type", &settings.truststore_type),
        ] {
            if !kind.eq_ignore_ascii_case("PEM") {
                return Err((name, pem::CONVERT.to_owned()));
            }
        }
        let text = |(of_value, value): (_, &Option<Password>), (of_file, file): (_, &Option<String>)| match (
            value, file,
        ) {
            (Some(_), Some(_)) => Err((of_file, format!("{of_value} is set too"))),
            (Some(value), None) => Ok(Some(Text(of_value, value.0.clone().into_bytes()))),
            (None, Some(file)) => {
                Ok(Some(Text(of_file, pem::read(Path::new(file)).map_err(|why| (of_file, why))?)))
            }
            (None, None) => Ok(None),
        };
        let chain = text(
            ("ssl.keystore.certificate.chain", &settings.chain),
            ("ssl.keystore.location", &settings.keystore_file),
        )?;
        let chain = chain.ok_or((
            "ssl.keystore.location",
            "TLS needs a file with a certificate and its key, in PEM".to_owned(),
        ))?;
        let key =
            text(("ssl.keystore.key", &settings.private_key), ("ssl.key.location", &settings.key_file))?;
        let trusted = text(
            ("ssl.truststore.certificates", &settings.trusted),
            ("ssl.truststore.location", &settings.truststore_file),
        )?;
        Ok(Self { key: key.unwrap_or_else(|| chain.clone()), chain, trusted })
    }
}

impl Text {
    fn parsed<T>(&self, parse: fn(&[u8]) -> Result<T, String>) -> Result<T, Fault> {
        parse(&self.1).map_err(|why| (self.0, why))
    }
}

impl InUse {
    fn of(settings: &SecuritySettings, texts: Texts, is_of_nodes: bool) -> Result<Self, Fault> {
        let (chain, key) = (texts.chain.parsed(pem::certificates)?, texts.key.parsed(pem::key)?);
        let trusted = texts.trusted.as_ref().map(|text| text.parsed(pem::certificates)).transpose()?;
        let is_enabled = |name: &str| settings.tls_versions.iter().any(|each| each == name);
        let versions = [("TLSv1.3", &TLS13), ("TLSv1.2", &TLS12)].into_iter();
        let versions: Vec<_> =
            versions.filter_map(|(name, version)| is_enabled(name).then_some(version)).collect();
        let no_version = |_| {
            (
                "ssl.enabled.protocols",
                "it needs TLSv1.2 or TLSv1.3, and one of ssl.cipher.suites for that".to_owned(),
            )
        };
        let (provider, unusable) = (provider(settings), |error| (texts.chain.0, pem::explain(&error)));
        let mut server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&versions)
            .map_err(no_version)?
            .with_client_cert_verifier(verifier(settings.client_auth, trusted.as_deref(), &provider)?)
            .with_single_cert(chain.clone(), key.clone_key())
            .map_err(unusable)?;
        if settings.client_auth != ClientAuth::None {
            // A session that is resumed again and again would outlive its certificate.
            (server.session_storage, server.send_tls13_tickets) = (Arc::new(NoServerSessionStorage {}), 0);
        }
        let holds = chain.iter().try_fold(0..u64::MAX, |all, each| {
            trust::validity(each).map(|own| all.start.max(own.start)..all.end.min(own.end))
        });
        let holds = holds.ok_or((texts.chain.0, "the certificate cannot be read".to_owned()))?;
        let client = || {
            let names = if settings.identification.is_empty() { Names::Any } else { Names::Checked };
            let builder = ClientConfig::builder_with_provider(provider)
                .with_protocol_versions(&versions)
                .map_err(no_version)?;
            let builder = builder
                .dangerous()
                .with_custom_certificate_verifier(Trust::new(trusted.unwrap_or_else(pem::of_system), names));
            builder.with_client_auth_cert(chain, key).map(Arc::new).map_err(unusable)
        };
        let client = is_of_nodes.then(client).transpose()?;
        Ok(Self { texts, server: Arc::new(server), client, holds })
    }

    fn seconds_left(&self) -> u64 {
        let now = rustls::pki_types::UnixTime::now().as_secs();
        if self.holds.contains(&now) { self.holds.end - now } else { 0 }
    }
}

fn provider(settings: &SecuritySettings) -> Arc<CryptoProvider> {
    let (mut provider, wanted) = (trust::provider(), &settings.cipher_suites);
    let is_wanted = |name: &str| wanted.contains(&name.replace("TLS13_", "TLS_"));
    provider.cipher_suites.retain(|each| wanted.is_empty() || each.suite().as_str().is_some_and(is_wanted));
    Arc::new(provider)
}

fn verifier(
    asked: ClientAuth,
    trusted: Option<&[CertificateDer<'static>]>,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, Fault> {
    let mut roots = RootCertStore::empty();
    if let (_, broken @ 1..) = roots.add_parsable_certificates(trusted.into_iter().flatten().cloned()) {
        return Err(("ssl.truststore.location", format!("{broken} of its certificates cannot be read")));
    }
    let builder = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
    let built = match asked {
        ClientAuth::None => return Ok(WebPkiClientVerifier::no_client_auth()),
        ClientAuth::Requested => builder.allow_unauthenticated().build(),
        ClientAuth::Required => builder.build(),
    };
    // Never those of the system: they vouch for anybody.
    built.map(|inner| Arc::new(ShortChains(inner)) as _).map_err(|_| {
        (
            "ssl.client.auth",
            "it needs the certificates that vouch for clients, in ssl.truststore.location".to_owned(),
        )
    })
}
