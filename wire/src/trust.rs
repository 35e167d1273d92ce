//! TLS certificate verification.
//!
//! This module verifies server certificates for outgoing connections (between nodes, from the CLI and from
//! loadgen), and limits the length of certificate chains on both sides.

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

/// Whether a server certificate must match the host name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostnameVerification {
    /// The certificate must match the host name.
    Enabled,
    /// Any name is accepted, as with an empty `ssl.endpoint.identification.algorithm`.
    Disabled,
}

/// Accepts a server certificate that chains to a trusted certificate or, as in OpenSSL and Java, is itself
/// trusted.
#[derive(Debug)]
pub struct TrustStore {
    trusted: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
    hostname_verification: HostnameVerification,
    algorithms: WebPkiSupportedAlgorithms,
}

impl TrustStore {
    /// Creates a verifier that trusts the given certificates.
    pub fn new(
        trusted: Vec<CertificateDer<'static>>,
        hostname_verification: HostnameVerification,
    ) -> Arc<Self> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted.iter().cloned());
        let algorithms = provider().signature_verification_algorithms;
        Arc::new(Self { trusted, roots, hostname_verification, algorithms })
    }
}

/// Returns the crypto provider for all TLS connections.
#[expect(deprecated, reason = "ring has no post-quantum key exchange: decision 0026")]
pub fn provider() -> crypto::CryptoProvider {
    crypto::ring::default_provider()
}

/// Returns the TLS server name for a `host:port` address.
pub fn server_name(address: &str) -> std::io::Result<ServerName<'static>> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    ServerName::try_from(host.to_owned()).map_err(std::io::Error::other)
}

/// Returns the validity period of a DER certificate in seconds since the Unix epoch, or `None` if it cannot
/// be parsed.
pub fn validity(certificate: &[u8]) -> Option<std::ops::Range<u64>> {
    let validity = Certificate::from_der(certificate).ok()?.tbs_certificate.validity;
    Some(validity.not_before.to_unix_duration().as_secs()..validity.not_after.to_unix_duration().as_secs())
}

impl ServerCertVerifier for TrustStore {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        check_chain(intermediates)?;
        let parsed = ParsedCertificate::try_from(end_entity)?;
        if !(self.trusted.contains(end_entity)
            && validity(end_entity).is_some_and(|times| times.contains(&now.as_secs())))
        {
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &self.roots,
                intermediates,
                now,
                self.algorithms.all,
            )?;
        }
        if self.hostname_verification == HostnameVerification::Enabled {
            verify_server_name(&parsed, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        end_entity: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, end_entity, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        end_entity: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, end_entity, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Rejects chains that are too expensive to validate. Nine certificates that name each other, among thousands
/// of one-byte entries, have taken 13 seconds.
fn check_chain(intermediates: &[CertificateDer<'_>]) -> Result<(), Error> {
    if intermediates.len() > INTERMEDIATES_MAX {
        return Err(Error::General(format!(
            "certificate chain has more than {INTERMEDIATES_MAX} intermediate certificates"
        )));
    }
    // Five certificates with the CA's subject produce hundreds of paths, each with a signature to verify.
    // Allow one duplicate for cross-signing. The store reads subjects as raw bytes, whereas fully decoding an
    // untrusted certificate can take half a second.
    let mut store = RootCertStore::empty();
    store.add_parsable_certificates(intermediates.iter().cloned());
    let subjects: BTreeSet<&[u8]> = store.roots.iter().map(|anchor| anchor.subject.as_ref()).collect();
    if intermediates.len() > subjects.len() + 1 {
        Err(Error::General("certificate chain has too many intermediates with the same subject".to_owned()))
    } else {
        Ok(())
    }
}

/// Wraps a client certificate verifier and rejects chains that are too expensive to validate.
#[derive(Debug)]
pub struct ChainLimitVerifier(pub Arc<dyn ClientCertVerifier>);

impl ClientCertVerifier for ChainLimitVerifier {
    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        check_chain(intermediates)?;
        self.0.verify_client_cert(end_entity, intermediates, now)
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
        end_entity: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls12_signature(message, end_entity, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        end_entity: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, end_entity, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}
