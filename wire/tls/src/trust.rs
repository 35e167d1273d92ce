//! Verifies the certificates of servers and clients.
//!
//! A peer is trusted in one of two ways:
//!
//! * Its own certificate is in the truststore. This trusts that one certificate.
//! * Its certificate chains to a CA certificate in the truststore. No other certificate may issue, and as in OpenSSL,
//!   neither may one that has expired.
//!
//! webpki builds and validates chains. It rejects two kinds of end-entity certificates that Java and OpenSSL
//! accept: version 1, and those with `CA:TRUE`. These are accepted if a CA in the truststore issued them
//! directly, because then there is no path to build.

use std::collections::BTreeSet;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::{
    CertificateDer, ServerName, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, TrustAnchor,
    UnixTime,
};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
};
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;

use crate::certificate::{Certificate, Extension, Purpose};
use crate::explain::Rejection;
use crate::limits::INTERMEDIATES_MAX;

/// Whether a server certificate must match the host name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostnameVerification {
    /// The certificate must match the host name.
    Enabled,
    /// Any name is accepted, as with an empty `ssl.endpoint.identification.algorithm`.
    Disabled,
}

/// A set of trusted certificates, from which the verifiers for servers and clients are made.
#[derive(Debug)]
pub struct TrustStore {
    trusted: Vec<CertificateDer<'static>>,
    /// The trusted certificates that may issue others, each with the time at which it expires, in Unix seconds.
    authorities: Vec<(TrustAnchor<'static>, u64)>,
    algorithms: WebPkiSupportedAlgorithms,
}

#[derive(Debug)]
struct ServerVerifier {
    store: TrustStore,
    hostname_verification: HostnameVerification,
}

#[derive(Debug)]
struct ClientVerifier {
    store: TrustStore,
    /// The acceptable issuers, by which a Java client selects its certificate.
    issuers: Vec<DistinguishedName>,
    is_required: bool,
}

/// Returns the crypto provider for all TLS connections.
#[expect(deprecated, reason = "ring lacks post-quantum key exchange, but aws-lc is a far larger build")]
pub fn provider() -> crypto::CryptoProvider {
    crypto::ring::default_provider()
}

/// Returns the system's root certificates, from `SSL_CERT_FILE` and `SSL_CERT_DIR` or the distribution's
/// default location.
pub fn system_roots() -> Vec<CertificateDer<'static>> {
    rustls_native_certs::load_native_certs().certs
}

/// Returns the TLS server name for a `host:port` address.
pub fn server_name(address: &str) -> std::io::Result<ServerName<'static>> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    ServerName::try_from(host.to_owned()).map_err(std::io::Error::other)
}

/// Returns a client configuration that trusts the given certificates, verifies host names and presents no certificate.
pub fn client_config(trusted: Vec<CertificateDer<'static>>) -> std::io::Result<Arc<rustls::ClientConfig>> {
    let builder = rustls::ClientConfig::builder_with_provider(provider().into());
    let builder = builder.with_safe_default_protocol_versions().map_err(std::io::Error::other)?;
    let verifier = TrustStore::new(trusted).server_verifier(HostnameVerification::Enabled);
    Ok(builder.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth().into())
}

impl TrustStore {
    /// Creates a truststore with the given certificates. Malformed ones are skipped.
    pub fn new(trusted: Vec<CertificateDer<'static>>) -> Self {
        let authority = |der: CertificateDer<'_>| {
            let anchor = webpki::anchor_from_trusted_cert(&der).ok()?.to_owned();
            Some((anchor, Certificate::parse(&der)?.expires_at()))
        };
        let authorities = issuers_among(&trusted).filter_map(authority).collect();
        let algorithms = provider().signature_verification_algorithms;
        Self { trusted, authorities, algorithms }
    }

    /// Returns a verifier for the certificates of servers.
    pub fn server_verifier(self, hostname_verification: HostnameVerification) -> Arc<dyn ServerCertVerifier> {
        Arc::new(ServerVerifier { store: self, hostname_verification })
    }

    /// Returns a verifier for the certificates of clients. Unless `is_required` is set, it also admits
    /// clients that present none.
    pub fn client_verifier(self, is_required: bool) -> Arc<dyn ClientCertVerifier> {
        let issuers: BTreeSet<&[u8]> = parse_all(&self.trusted)
            .map(|trusted| if trusted.may_issue() { trusted.subject } else { trusted.issuer })
            .collect();
        let issuers = issuers.into_iter().map(|name| name.to_vec().into()).collect();
        Arc::new(ClientVerifier { store: self, issuers, is_required })
    }

    /// Returns the CAs that have not expired. webpki does not check the validity of trust anchors.
    fn authorities_at(&self, now: UnixTime) -> RootCertStore {
        let current = self.authorities.iter().filter(|(_, expires_at)| now.as_secs() <= *expires_at);
        current.map(|(anchor, _)| anchor.clone()).collect()
    }

    /// Verifies that the peer's certificate is trusted and currently valid. `validate_chain` runs webpki with
    /// the given intermediates.
    fn verify<'a>(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'a>],
        purpose: Purpose,
        now: UnixTime,
        validate_chain: impl FnOnce(&[CertificateDer<'a>]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        check_chain(intermediates)?;
        let certificate = parse(end_entity)?;
        if self.trusted.contains(end_entity) {
            return check_validity(&certificate, now);
        }
        let verified = if certificate.is_version_1 || certificate.has_ca_flag() {
            self.verify_directly_issued(end_entity, purpose, now)
        } else {
            validate_chain(&issuers_among(intermediates).collect::<Vec<_>>())
        };
        if verified != Err(CertificateError::UnknownIssuer.into())
            || certificate.issuer == certificate.subject
        {
            return verified;
        }
        let issuers: Vec<&[u8]> =
            parse_all(intermediates).map(|other| other.issuer).chain([certificate.issuer]).collect();
        let mut named =
            parse_all(&self.trusted).filter(|trusted| issuers.contains(&trusted.subject)).peekable();
        if named.peek().is_some() && named.all(|trusted| trusted.expires_at() < now.as_secs()) {
            return Err(Rejection::IssuerExpired.into());
        }
        let is_issuer = |other: &Certificate<'_>| other.subject == certificate.issuer;
        let is_intermediate_issuer = |other| is_issuer(&other) && other.issuer != other.subject;
        match parse_all(&self.trusted).find(is_issuer) {
            Some(issuer) if !issuer.may_issue() => Err(Rejection::IssuerIsNotCa.into()),
            issuer
                if (certificate.is_version_1 || certificate.has_ca_flag())
                    && (issuer.is_some() || parse_all(intermediates).any(is_intermediate_issuer)) =>
            {
                Err(Rejection::NotIssuedDirectly.into())
            }
            _ => verified,
        }
    }

    /// Verifies a certificate against the CAs in the truststore, without building a path. CAs with name
    /// constraints are excluded, because only webpki can evaluate those.
    fn verify_directly_issued(
        &self,
        end_entity: &CertificateDer<'_>,
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<(), Error> {
        let certificate = parse(end_entity)?;
        if !certificate.is_version_1 {
            // This rejects duplicate extensions and unknown critical ones.
            ParsedCertificate::try_from(end_entity)?;
        }
        let issuers: Vec<_> = parse_all(&self.trusted)
            .filter(|trusted| trusted.subject == certificate.issuer && now.as_secs() <= trusted.expires_at())
            .filter(|issuer| issuer.may_issue() && !has_name_constraints(issuer))
            .collect();
        let algorithms: Vec<_> = (self.algorithms.all.iter().copied())
            .filter(|algorithm| algorithm.signature_alg_id().as_ref() == certificate.signature_algorithm)
            .collect();
        let has_signed = |issuer: &Certificate<'_>| {
            is_signed_by(issuer, &algorithms, certificate.signed, certificate.signature)
        };
        if issuers.is_empty() {
            Err(CertificateError::UnknownIssuer.into())
        } else if algorithms.is_empty() {
            Err(Rejection::SignatureAlgorithm.into())
        } else if !issuers.iter().any(has_signed) {
            Err(CertificateError::BadSignature.into())
        } else if !certificate.allows(purpose) {
            Err(CertificateError::InvalidPurpose.into())
        } else {
            check_validity(&certificate, now)
        }
    }

    /// Checks the name of a server whose certificate has been verified.
    ///
    /// As in Java and OpenSSL, the common name stands in for a missing `subjectAltName`. webpki does not
    /// apply name constraints to the common name, so it counts only if no possible issuer has any.
    fn verify_name(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
    ) -> Result<(), Error> {
        let certificate = parse(end_entity)?;
        if certificate.extension(Extension::SubjectAltName).is_some() {
            return verify_server_name(&ParsedCertificate::try_from(end_entity)?, name);
        }
        let issuers: Vec<&[u8]> =
            parse_all(intermediates).map(|other| other.issuer).chain([certificate.issuer]).collect();
        let is_constrained = parse_all(intermediates)
            .chain(parse_all(&self.trusted).filter(|trusted| issuers.contains(&trusted.subject)))
            .any(|issuer| has_name_constraints(&issuer));
        match name {
            ServerName::DnsName(host) if !is_constrained && has_common_name(&certificate, host.as_ref()) => {
                Ok(())
            }
            _ => Err(Rejection::NoSubjectAltName(name.to_str().into_owned()).into()),
        }
    }

    /// Verifies the peer's proof that it holds the private key, in TLS 1.2.
    fn verify_tls12_signature(
        &self,
        message: &[u8],
        end_entity: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        // Unlike for TLS 1.3, rustls has no function that takes a bare public key.
        let scheme = self.algorithms.mapping.iter().find(|(scheme, _)| *scheme == signed.scheme);
        let algorithms = scheme.map_or(&[][..], |(_, algorithms)| algorithms);
        if is_signed_by(&parse(end_entity)?, algorithms, message, signed.signature()) {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(Rejection::HandshakeSignature.into())
        }
    }

    /// Verifies the peer's proof that it holds the private key, in TLS 1.3.
    fn verify_tls13_signature(
        &self,
        message: &[u8],
        end_entity: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = SubjectPublicKeyInfoDer::from(parse(end_entity)?.public_key);
        crypto::verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
            .map_err(|_| Rejection::HandshakeSignature.into())
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.store.verify(end_entity, intermediates, Purpose::Server, now, |intermediates| {
            let parsed = ParsedCertificate::try_from(end_entity)?;
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &self.store.authorities_at(now),
                intermediates,
                now,
                self.store.algorithms.all,
            )
        })?;
        if self.hostname_verification == HostnameVerification::Enabled {
            self.store.verify_name(end_entity, intermediates, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        end_entity: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.store.verify_tls12_signature(message, end_entity, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        end_entity: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.store.verify_tls13_signature(message, end_entity, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.store.algorithms.supported_schemes()
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.store.verify(end_entity, intermediates, Purpose::Client, now, |intermediates| {
            let authorities = self.store.authorities_at(now).into();
            // This fails if there is no authority.
            let chains = WebPkiClientVerifier::builder_with_provider(authorities, provider().into()).build();
            let chains = chains.map_err(|_| CertificateError::UnknownIssuer)?;
            chains.verify_client_cert(end_entity, intermediates, now).map(drop)
        })?;
        Ok(ClientCertVerified::assertion())
    }

    fn client_auth_mandatory(&self) -> bool {
        self.is_required
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.issuers
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        end_entity: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.store.verify_tls12_signature(message, end_entity, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        end_entity: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.store.verify_tls13_signature(message, end_entity, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.store.algorithms.supported_schemes()
    }
}

fn parse<'a>(der: &'a CertificateDer<'_>) -> Result<Certificate<'a>, Error> {
    Ok(Certificate::parse(der).ok_or(CertificateError::BadEncoding)?)
}

fn parse_all<'a>(all: &'a [CertificateDer<'_>]) -> impl Iterator<Item = Certificate<'a>> {
    all.iter().filter_map(|der| Certificate::parse(der))
}

/// Returns the certificates that may issue others. webpki itself treats every trust anchor as a CA, and does
/// not check the key usage of intermediates.
fn issuers_among<'a>(all: &[CertificateDer<'a>]) -> impl Iterator<Item = CertificateDer<'a>> {
    all.iter().filter(|der| Certificate::parse(der).is_some_and(|parsed| parsed.may_issue())).cloned()
}

fn has_name_constraints(certificate: &Certificate<'_>) -> bool {
    certificate.extension(Extension::NameConstraints).is_some()
}

/// Returns whether the most specific common name is `host`, or a wildcard for its first label.
fn has_common_name(certificate: &Certificate<'_>, host: &str) -> bool {
    let Some(subject) = certificate.subject() else { return false };
    let attribute =
        subject.0.iter().rev().flat_map(|name| name.0.iter()).find(|part| part.oid == COMMON_NAME);
    attribute.is_some_and(|attribute| match (attribute.value.value(), host.split_once('.')) {
        ([b'*', b'.', domain @ ..], Some((_, rest))) => {
            rest.contains('.') && domain.eq_ignore_ascii_case(rest.as_bytes())
        }
        (name, _) => name.eq_ignore_ascii_case(host.as_bytes()),
    })
}

/// Returns whether the key of `signer` verifies the signature with one of the algorithms. webpki skips those
/// that do not fit the type of the key.
fn is_signed_by(
    signer: &Certificate<'_>,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    let key = SubjectPublicKeyInfoDer::from(signer.public_key);
    webpki::RawPublicKeyEntity::try_from(&key).is_ok_and(|key| {
        algorithms.iter().any(|algorithm| key.verify_signature(*algorithm, message, signature).is_ok())
    })
}

fn check_validity(certificate: &Certificate<'_>, now: UnixTime) -> Result<(), Error> {
    match certificate.validity().ok_or(CertificateError::BadEncoding)? {
        period if now.as_secs() < period.start => Err(CertificateError::NotValidYet.into()),
        period if now.as_secs() > period.end => Err(CertificateError::Expired.into()),
        _ => Ok(()),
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
