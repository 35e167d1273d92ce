//! Whom the calling end of TLS believes: a node that calls another, the command line and loadgen. And how long a chain either end looks at.

use std::collections::BTreeSet;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};
use x509_cert::Certificate;
use x509_cert::der::Decode as _;

use crate::limits::INTERMEDIATES_MAX;

/// Whether a certificate must have the name that is called.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Names {
    /// It must.
    Checked,
    /// An empty `ssl.endpoint.identification.algorithm`.
    Any,
}

/// A certificate is believed if one of the trusted ones vouches for it or, as by OpenSSL and Java, if it is one of them.
#[derive(Debug)]
pub struct Trust {
    trusted: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
    names: Names,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Trust {
    /// In these.
    pub fn new(trusted: Vec<CertificateDer<'static>>, names: Names) -> Arc<Self> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted.iter().cloned());
        let algorithms = provider().signature_verification_algorithms;
        Arc::new(Self { trusted, roots, names, algorithms })
    }
}

/// The cryptography of all TLS.
#[expect(deprecated, reason = "ring has no post-quantum key exchange: decision 0026")]
pub fn provider() -> crypto::CryptoProvider {
    crypto::ring::default_provider()
}

/// The host of `host:port`.
pub fn name_of(address: &str) -> std::io::Result<ServerName<'static>> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    ServerName::try_from(host.to_owned()).map_err(std::io::Error::other)
}

/// From when until when a certificate holds, in seconds since 1970.
pub fn validity(certificate: &[u8]) -> Option<std::ops::Range<u64>> {
    let validity = Certificate::from_der(certificate).ok()?.tbs_certificate.validity;
    Some(validity.not_before.to_unix_duration().as_secs()..validity.not_after.to_unix_duration().as_secs())
}

impl ServerCertVerifier for Trust {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        check_length(between)?;
        let parsed = ParsedCertificate::try_from(own)?;
        if !(self.trusted.contains(own) && validity(own).is_some_and(|times| times.contains(&now.as_secs())))
        {
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &self.roots,
                between,
                now,
                self.algorithms.all,
            )?;
        }
        if self.names == Names::Checked {
            verify_server_name(&parsed, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, own, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, own, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Nine that name each other, among thousands of a byte, have taken 13 seconds.
fn check_length(between: &[CertificateDer<'_>]) -> Result<(), Error> {
    if between.len() > INTERMEDIATES_MAX {
        return Err(Error::General(format!(
            "it has more than {INTERMEDIATES_MAX} certificates behind its own"
        )));
    }
    // Five with the name of the authority make hundreds of paths, each with a signature to check. One may be cross-signed.
    // The store only reads their names, as bytes: to decode a stranger's may take half a second.
    let mut store = RootCertStore::empty();
    store.add_parsable_certificates(between.iter().cloned());
    let names: BTreeSet<&[u8]> = store.roots.iter().map(|each| each.subject.as_ref()).collect();
    if between.len() > names.len() + 1 {
        Err(Error::General("the certificates behind its own repeat their names".to_owned()))
    } else {
        Ok(())
    }
}

/// Judges clients as another does, but for long chains.
#[derive(Debug)]
pub struct ShortChains(pub Arc<dyn ClientCertVerifier>);

impl ClientCertVerifier for ShortChains {
    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        check_length(between)?;
        self.0.verify_client_cert(own, between, now)
    }

    fn client_auth_mandatory(&self) -> bool {
        self.0.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls12_signature(message, own, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, own, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}
