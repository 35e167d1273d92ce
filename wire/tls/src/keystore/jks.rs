//! The JKS format of Java's `keytool`.
//!
//! The `jks` crate decodes the entries and decrypts keys. Its `KeyStore` type is not used, because it checks
//! the password only after decoding, encodes non-ASCII passwords wrongly, and loses the order of the entries.

use jks::Entry;
use jks::common::WHITENER_MESSAGE;
use jks::decoder::Decoder;
use rustls::pki_types::CertificateDer;
use sha1::{Digest as _, Sha1};

use super::{Keystore, StoredKey, WRONG_STORE_PASSWORD};

const DIGEST_BYTES: usize = 20;

pub(super) fn open(bytes: &[u8], password: Option<&str>) -> Result<Keystore, String> {
    let malformed = "the JKS file is truncated or corrupt";
    let (body, digest) = bytes.split_last_chunk::<DIGEST_BYTES>().ok_or(malformed)?;
    if let Some(password) = password {
        let expected = Sha1::digest([&utf16(password), WHITENER_MESSAGE, body].concat());
        if expected[..] != digest[..] {
            return Err(WRONG_STORE_PASSWORD.to_owned());
        }
    }
    Ok(decode(body).map_err(|_| malformed)?)
}

/// Decrypts a key that is protected by the JKS algorithm. `key` must be a valid `EncryptedPrivateKeyInfo`.
pub(super) fn decrypt_key(key: &[u8], password: &str) -> Option<Vec<u8>> {
    jks::keyprotector::decrypt(key, &utf16(password), <[u8]>::to_vec).ok()
}

fn decode(mut body: &[u8]) -> jks::Result<Keystore> {
    let mut decoder = Decoder::new(&mut body);
    let (_magic, version, count) = (decoder.read_u32()?, decoder.read_u32()?, decoder.read_u32()?);
    let mut store = Keystore { trusted: Vec::new(), chain: Vec::new(), key: None };
    for _ in 0..count {
        match decoder.read_entry(version)?.1 {
            Entry::TrustedCertificate(entry) => store.trusted.push(entry.certificate.content.into()),
            Entry::PrivateKey(entry) => {
                let chain: Vec<CertificateDer<'_>> =
                    entry.certificate_chain.into_iter().map(|item| item.content.into()).collect();
                store.trusted.extend(chain.first().cloned());
                if store.key.is_none() {
                    (store.chain, store.key) = (chain, Some(StoredKey::Encrypted(entry.private_key)));
                }
            }
        }
    }
    Ok(store)
}

fn utf16(password: &str) -> Vec<u8> {
    password.encode_utf16().flat_map(u16::to_be_bytes).collect()
}
