//! Turns TLS errors into messages that say what to do.

use std::io;
use std::sync::Arc;

use rustls::{AlertDescription, CertificateError, Error, OtherError};

/// The command that issues a certificate which Corelane, Java and OpenSSL all accept.
pub(crate) const REISSUE: &str = "reissue it with `openssl req -x509 -newkey rsa:2048 -sha256 -nodes -days \
     365 -subj /CN=NAME -addext subjectAltName=DNS:HOST -addext basicConstraints=CA:FALSE -CA ca.crt -CAkey \
     ca.key -keyout new.key -out new.crt`";

/// A reason for rejecting a peer's certificate that rustls has no error for.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Rejection {
    #[error(
        "peer certificate is not signed by a trusted CA: its issuer is in the truststore, but is not a CA \
         certificate. If the issuer is meant to be a CA, renew it with `openssl x509 -in ca.crt -signkey \
         ca.key -days 3650 -clrext -extfile <(echo basicConstraints=critical,CA:TRUE) -out new-ca.crt`"
    )]
    IssuerIsNotCa,
    #[error(
        "peer certificate is not signed by a trusted CA: its CA certificate in the truststore has expired. Renew \
         that with `openssl x509 -in ca.crt -signkey ca.key -days 3650 -out new-ca.crt`"
    )]
    IssuerExpired,
    #[error(
        "peer certificate is not signed by a trusted CA: a version 1 or CA:TRUE certificate must be issued \
         directly by a CA in the truststore that has no name constraints. Add its issuer to the truststore, \
         or {REISSUE}"
    )]
    NotIssuedDirectly,
    #[error("peer certificate is signed with an unsupported algorithm, such as SHA-1 or DSA; {REISSUE}")]
    SignatureAlgorithm,
    #[error(
        "peer's handshake signature is invalid. If its certificate has an RSA key of fewer than 2048 bits, \
         {REISSUE}"
    )]
    HandshakeSignature,
    #[error(
        "peer certificate is not valid for name {0}: it has no subjectAltName, and its common name does not \
         apply; {REISSUE}"
    )]
    NoSubjectAltName(String),
}

impl From<Rejection> for Error {
    fn from(rejection: Rejection) -> Self {
        CertificateError::Other(OtherError(Arc::new(rejection))).into()
    }
}

/// Replaces a TLS error inside `error` with an explanation. Other errors are returned unchanged.
pub fn explain_io_error(error: io::Error) -> io::Error {
    let explanation = error.get_ref().and_then(|inner| inner.downcast_ref()).map(explain);
    explanation.map_or(error, |explanation| io::Error::new(io::ErrorKind::InvalidData, explanation))
}

/// Returns whether `error` means that the peer's certificate has an unknown issuer, so that another
/// truststore would help.
pub fn is_untrusted(error: &io::Error) -> bool {
    matches!(
        error.get_ref().and_then(|inner| inner.downcast_ref()),
        Some(Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature))
    )
}

/// Returns an actionable message for a TLS error about the peer or a certificate.
pub fn explain(error: &Error) -> String {
    let text = error.to_string();
    let explanation = match error {
        Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
            "peer certificate is not signed by a trusted CA"
        }
        Error::InvalidCertificate(CertificateError::BadSignature) => {
            "peer certificate is not signed by a trusted CA, or the CA's RSA key has fewer than 2048 bits"
        }
        Error::InvalidCertificate(CertificateError::Other(OtherError(other))) if other.is::<Rejection>() => {
            return other.to_string();
        }
        Error::InvalidMessage(_) => "peer is not using TLS",
        Error::NoCertificatesPresented => {
            "peer sent no certificate, but ssl.client.auth=required. A client also sends none if its issuer \
             is not trusted, or if its key is not RSA, P-256, P-384 or Ed25519"
        }
        Error::AlertReceived(AlertDescription::CertificateRequired) => "peer requires a client certificate",
        Error::AlertReceived(
            AlertDescription::UnknownCA
            | AlertDescription::BadCertificate
            | AlertDescription::CertificateUnknown,
        ) => "peer does not trust our certificate, or it is not valid for this host name",
        _ if text.contains("UnsupportedSignatureAlgorithm") => {
            return Rejection::SignatureAlgorithm.to_string();
        }
        _ if text.contains("CriticalExtension") => {
            return format!("peer certificate has an unsupported critical extension; {REISSUE}");
        }
        _ => return text,
    };
    explanation.to_owned()
}
