//! Reads certificates and private keys in Kafka's formats: PEM, PKCS12 and JKS.
//!
//! The format is detected from the content, because Java also opens a PKCS12 file whose declared type is JKS.
//! Errors are messages for the operator. They never contain a password or a key.

mod encryption;
mod jks;
mod pem;
mod pkcs12;

use std::io::Read as _;
use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use wire_text::Text;

use crate::certificate::Certificate;
use crate::explain::REISSUE;
use crate::limits::KEYS_BYTES_MAX;
use crate::trust;

const JCEKS_MAGIC: [u8; 4] = [0xce; 4];
const DER_SEQUENCE_TAG: u8 = 0x30;
const NO_KEY: &str = "no private key found, or the key is malformed";
const WRONG_STORE_PASSWORD: &str = "the store password is wrong, or the file is corrupt";
const WRONG_KEY_PASSWORD: &str =
    "cannot decrypt the private key; its password is wrong or not set (ssl.key.password)";

/// The contents of a keystore or truststore.
pub struct Keystore {
    /// The certificates that are trusted if this is used as a truststore.
    trusted: Vec<CertificateDer<'static>>,
    /// The certificate chain of `key`, starting with its own certificate.
    chain: Vec<CertificateDer<'static>>,
    /// The first private key.
    key: Option<StoredKey>,
}

enum StoredKey {
    Plain(PrivateKeyDer<'static>),
    /// An `EncryptedPrivateKeyInfo` (RFC 5958).
    Encrypted(Vec<u8>),
}

/// Reads a file of at most [`KEYS_BYTES_MAX`] bytes.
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

/// Like [`read`], for a text file without comments, such as a token or a JWKS document.
pub fn read_text(path: &Path) -> Result<String, String> {
    Text::decode(&read(path)?).checked().map(String::from).map_err(|error| error.to_string())
}

/// Combines a certificate chain with its private key, for use by a TLS client or server. Unlike
/// `CertifiedKey::from_der`, this accepts version 1 certificates.
pub fn identity(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<Arc<SingleCertAndKey>, String> {
    let key = trust::provider().key_provider.load_private_key(key).map_err(|_| {
        format!(
            "the certificate's key is malformed, or is not RSA (2048 to 4096 bits), P-256, P-384 or Ed25519; \
             {REISSUE}"
        )
    })?;
    let certificate = chain.first().and_then(|first| Certificate::parse(first));
    if certificate.zip(key.public_key()).is_none_or(|(own, public)| own.public_key != public.as_ref()) {
        return Err("private key does not match the first certificate".to_owned());
    }
    Ok(Arc::new(CertifiedKey::new(chain, key).into()))
}

impl Keystore {
    /// Opens a store. As in Java, the integrity of a PKCS12 or JKS file is verified only if `password` is
    /// given. PEM has no store password.
    pub fn open(bytes: &[u8], password: Option<&str>) -> Result<Self, String> {
        let store = if bytes.starts_with(&jks::MAGIC) {
            jks::open(bytes, password)?
        } else if bytes.starts_with(&JCEKS_MAGIC) {
            return Err(
                "JCEKS is not supported; convert the file with `keytool -importkeystore -srckeystore \
                 FILE -srcstoretype JCEKS -destkeystore store.p12 -deststoretype PKCS12`"
                    .to_owned(),
            );
        } else if bytes.first() == Some(&DER_SEQUENCE_TAG) && str::from_utf8(bytes).is_err() {
            pkcs12::open(bytes, password)?
        } else {
            pem::open(bytes)?
        };
        if store.trusted.iter().chain(&store.chain).any(|der| Certificate::parse(der).is_none()) {
            return Err("a certificate is malformed".to_owned());
        }
        Ok(store)
    }

    /// Returns the certificates that a truststore trusts. Fails if there is none.
    ///
    /// As in Java, a key entry in a PKCS12 or JKS file contributes its own certificate but not its issuers.
    pub fn trusted(&self) -> Result<Vec<CertificateDer<'static>>, String> {
        if self.trusted.is_empty() {
            return Err("no PEM certificate found, and no certificate in PKCS12 or JKS format".to_owned());
        }
        Ok(self.trusted.clone())
    }

    /// Returns the certificate chain that a keystore presents. Fails if there is none.
    pub fn chain(&self) -> Result<Vec<CertificateDer<'static>>, String> {
        if self.chain.is_empty() {
            self.trusted()?;
            return Err("the store has certificates but no private key; is it a truststore?".to_owned());
        }
        Ok(self.chain.clone())
    }

    /// Returns the first private key, which is decrypted with `password` if necessary.
    pub fn private_key(&self, password: Option<&str>) -> Result<PrivateKeyDer<'static>, String> {
        match self.key.as_ref().ok_or(NO_KEY)? {
            StoredKey::Plain(key) => Ok(key.clone_key()),
            StoredKey::Encrypted(key) => {
                Ok(PrivatePkcs8KeyDer::from(encryption::decrypt_key(key, password.unwrap_or_default())?)
                    .into())
            }
        }
    }
}
