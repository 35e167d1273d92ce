//! Loads certificates and keys from PEM (RFC 7468), and turns TLS errors into actionable messages.

use std::io::{self, Read as _};
use std::path::Path;

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{AlertDescription, CertificateError, Error};

use crate::limits::KEYS_BYTES_MAX;

/// Returns the system's root certificates, from `SSL_CERT_FILE` and `SSL_CERT_DIR` or the distribution's
/// default location.
pub fn system_roots() -> Vec<CertificateDer<'static>> {
    rustls_native_certs::load_native_certs().certs
}

/// The error message for Java key stores, with instructions for converting them.
pub const PEM_REQUIRED: &str = "only PEM is supported. To convert from JKS: `keytool -importkeystore -srckeystore store.jks \
 -destkeystore store.p12 -deststoretype pkcs12`; from PKCS12: `openssl pkcs12 -in store.p12 -out \
 store.pem -nodes`";

/// Reads a certificate or key file of at most [`KEYS_BYTES_MAX`] bytes.
pub fn read(path: &Path) -> Result<Vec<u8>, String> {
    // Reading from a pipe could block forever.
    if !path.metadata().map_err(|error| error.to_string())?.is_file() {
        return Err("not a regular file".to_owned());
    }
    let mut bytes = Vec::new();
    let count =
        std::fs::File::open(path).and_then(|file| file.take(KEYS_BYTES_MAX + 1).read_to_end(&mut bytes));
    if count.map_err(|error| error.to_string())? as u64 > KEYS_BYTES_MAX {
        return Err(format!("file is larger than {KEYS_BYTES_MAX} bytes"));
    }
    Ok(bytes)
}

/// Parses all certificates in order. Fails if there is none.
pub fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let certificates: Result<Vec<_>, _> =
        CertificateDer::pem_slice_iter(normalize(pem)?.as_bytes()).collect();
    certificates
        .ok()
        .filter(|certificates| !certificates.is_empty())
        .ok_or_else(|| "no certificate found, or a certificate is malformed".to_owned())
}

/// Parses the first private key.
pub fn key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    let text = normalize(pem)?;
    if text.contains("ENCRYPTED PRIVATE KEY") || text.contains("4,ENCRYPTED") {
        return Err("encrypted keys are not supported; decrypt the key with `openssl pkey -in key.pem -out \
         open-key.pem`"
            .to_owned());
    }
    PrivateKeyDer::from_pem_slice(text.as_bytes())
        .map_err(|_| "no private key found, or the key is malformed".to_owned())
}

/// Restores the line structure of PEM data. In a setting's value, the lines are joined with or without
/// spaces.
fn normalize(pem: &[u8]) -> Result<String, String> {
    let text = String::from_utf8_lossy(pem);
    if !text.contains("-----BEGIN ") {
        return Err(PEM_REQUIRED.to_owned());
    }
    let line = |part: &str| {
        if part.starts_with("BEGIN ") || part.starts_with("END ") {
            format!("\n-----{part}-----\n")
        } else {
            part.split_whitespace().collect()
        }
    };
    Ok(text.split("-----").map(line).collect())
}

/// Replaces a TLS error inside `error` with an explanation. Other errors are returned unchanged.
pub fn explain_io_error(error: io::Error) -> io::Error {
    let explanation = error.get_ref().and_then(|inner| inner.downcast_ref()).map(explain);
    explanation.map_or(error, |explanation| io::Error::new(io::ErrorKind::InvalidData, explanation))
}

/// Returns an actionable message for a TLS error about the peer or a certificate.
pub fn explain(error: &Error) -> String {
    let text = error.to_string();
    let explanation = match error {
        Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {
            "peer certificate is not signed by a trusted CA"
        }
        Error::InvalidMessage(_) => "peer is not using TLS",
        Error::NoCertificatesPresented => "peer sent no certificate, but ssl.client.auth=required",
        Error::InconsistentKeys(_) => "private key does not match the first certificate",
        Error::AlertReceived(AlertDescription::CertificateRequired) => "peer requires a client certificate",
        Error::AlertReceived(
            AlertDescription::UnknownCA
            | AlertDescription::BadCertificate
            | AlertDescription::CertificateUnknown,
        ) => "peer does not trust our certificate, or it is not valid for this host name",
        _ if text.contains("UnsupportedCertVersion") => {
            "certificate is X.509 version 1; reissue it with any extension, such as subjectAltName"
        }
        _ if text.contains("CaUsedAsEndEntity") => {
            "certificate is a CA certificate; reissue it with basicConstraints=CA:FALSE"
        }
        _ => return text,
    };
    explanation.to_owned()
}
