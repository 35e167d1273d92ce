//! The PEM format (RFC 7468).

use base64::prelude::{BASE64_STANDARD, Engine as _};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use wire_text::Text;

use super::{Keystore, StoredKey};

/// Reads all certificates in order, and the first private key.
pub(super) fn open(bytes: &[u8]) -> Result<Keystore, String> {
    let file = Text::decode(bytes);
    let text = normalize(file.unchecked());
    if text.contains("4,ENCRYPTED") {
        return Err(
            "as in Kafka, an encrypted key must be in PKCS#8 format; convert it with `openssl pkcs8 \
             -topk8 -v2 aes256 -in key.pem -out new-key.pem`"
                .to_owned(),
        );
    }
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(text.as_bytes())
        .collect::<Result<_, _>>()
        .map_err(|_| "no private key or certificate can be read, because the PEM data is malformed")?;
    let key = match text.split_once("-----BEGIN ENCRYPTED PRIVATE KEY-----\n") {
        Some((_, rest)) => {
            rest.lines().next().and_then(|body| BASE64_STANDARD.decode(body).ok()).map(StoredKey::Encrypted)
        }
        None => PrivateKeyDer::from_pem_slice(text.as_bytes()).ok().map(StoredKey::Plain),
    };
    // Text outside of the boundaries is a comment, but it can explain why no boundary was found.
    if certificates.is_empty() && key.is_none() {
        file.checked().map_err(|error| format!("not a PKCS12 or JKS file, and not PEM: {error}"))?;
    }
    Ok(Keystore { trusted: certificates.clone(), chain: certificates, key })
}

/// Puts each boundary and each body on one line. In a setting's value, the lines are joined with or without
/// spaces.
fn normalize(text: &str) -> String {
    let line = |part: &str| {
        if part.starts_with("BEGIN ") || part.starts_with("END ") {
            format!("\n-----{part}-----\n")
        } else {
            part.split_whitespace().collect()
        }
    };
    text.split("-----").map(line).collect()
}
