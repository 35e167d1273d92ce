//! Certificates and keys from PEM (RFC 7468), and what is wrong with them in words that say what to do.

use std::io::{self, Read as _};
use std::path::Path;

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{AlertDescription, CertificateError, Error};

use crate::limits::KEYS_BYTES_MAX;

/// Those of `SSL_CERT_FILE` and `SSL_CERT_DIR`, or where the distribution keeps them.
pub fn of_system() -> Vec<CertificateDer<'static>> {
    rustls_native_certs::load_native_certs().certs
}

/// What is said of Java's stores.
pub const CONVERT: &str = "only PEM is read. From JKS: `keytool -importkeystore -srckeystore store.jks -destkeystore store.p12 \
    -deststoretype pkcs12`; from PKCS12: `openssl pkcs12 -in store.p12 -out store.pem -nodes`";

/// A file of certificates or keys.
pub fn read(path: &Path) -> Result<Vec<u8>, String> {
    // A pipe would keep its reader for ever.
    if !path.metadata().map_err(|error| error.to_string())?.is_file() {
        return Err("it is no file".to_owned());
    }
    let mut bytes = Vec::new();
    let count =
        std::fs::File::open(path).and_then(|file| file.take(KEYS_BYTES_MAX + 1).read_to_end(&mut bytes));
    if count.map_err(|error| error.to_string())? as u64 > KEYS_BYTES_MAX {
        return Err(format!("it has more than {KEYS_BYTES_MAX} bytes"));
    }
    Ok(bytes)
}

/// One at least, in their order.
pub fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(in_lines(pem)?.as_bytes()).collect();
    all.ok().filter(|all| !all.is_empty()).ok_or_else(|| "it has no certificate, or a broken one".to_owned())
}

/// The first.
pub fn key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    let text = in_lines(pem)?;
    if text.contains("ENCRYPTED PRIVATE KEY") || text.contains("4,ENCRYPTED") {
        return Err("the key has a password; take it off with `openssl pkey -in key.pem -out open-key.pem`"
            .to_owned());
    }
    PrivateKeyDer::from_pem_slice(text.as_bytes())
        .map_err(|_| "it has no private key, or a broken one".to_owned())
}

/// In the value of a setting lines are joined, with spaces or without.
fn in_lines(pem: &[u8]) -> Result<String, String> {
    let text = String::from_utf8_lossy(pem);
    if !text.contains("-----BEGIN ") {
        return Err(CONVERT.to_owned());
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

/// The same error, explained if it is one of TLS.
pub fn in_words(error: io::Error) -> io::Error {
    let words = error.get_ref().and_then(|inner| inner.downcast_ref()).map(explain);
    words.map_or(error, |words| io::Error::new(io::ErrorKind::InvalidData, words))
}

/// Of the other end, or of a certificate.
pub fn explain(error: &Error) -> String {
    let text = error.to_string();
    let words = match error {
        Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {
            "no certificate that is trusted here vouches for its own"
        }
        Error::InvalidMessage(_) => "it does not speak TLS",
        Error::NoCertificatesPresented => "it has no certificate, and ssl.client.auth=required",
        Error::InconsistentKeys(_) => "the key is not that of the first certificate",
        Error::AlertReceived(AlertDescription::CertificateRequired) => "it wants a certificate of this end",
        Error::AlertReceived(
            AlertDescription::UnknownCA
            | AlertDescription::BadCertificate
            | AlertDescription::CertificateUnknown,
        ) => "it does not trust the certificate of this end, or not for this name",
        _ if text.contains("UnsupportedCertVersion") => {
            "its certificate is of X.509 version 1: sign it with any extension, such as subjectAltName"
        }
        _ if text.contains("CaUsedAsEndEntity") => {
            "its certificate is that of an authority: make it with basicConstraints=CA:FALSE"
        }
        _ => return text,
    };
    words.to_owned()
}
