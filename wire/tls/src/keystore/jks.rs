//! Reads the JKS format of Java's `keytool`. Integers are big-endian, and sizes are in bytes.
//!
//! ```text
//! file        = magic 4 | version 4 | entry count 4 | entry* | SHA-1 digest 20
//! entry       = tag 4 | alias | creation time 8 | (key entry or certificate)
//! key entry   = length 4 | EncryptedPrivateKeyInfo | certificate count 4 | certificate*
//! certificate = type (only in version 2) | length 4 | DER
//! alias, type = length 2 | text
//! ```

use rustls::pki_types::CertificateDer;
use sha1::{Digest as _, Sha1};

use super::{Keystore, StoredKey, WRONG_STORE_PASSWORD};

pub(super) const MAGIC: [u8; 4] = [0xfe, 0xed, 0xfe, 0xed];
const DIGEST_BYTES: usize = 20;
/// The constant that the digest of a file covers between the password and the contents.
const DIGEST_SEPARATOR: &[u8] = b"Mighty Aphrodite";
const KEY_TAG: u32 = 1;
const CERTIFICATE_TAG: u32 = 2;

pub(super) fn open(bytes: &[u8], password: Option<&str>) -> Result<Keystore, String> {
    let malformed = "the JKS file is truncated or corrupt";
    let (body, digest) = bytes.split_last_chunk::<DIGEST_BYTES>().ok_or(malformed)?;
    if password.is_some_and(|password| hash(password, &[DIGEST_SEPARATOR, body].concat()) != *digest) {
        return Err(WRONG_STORE_PASSWORD.to_owned());
    }
    Ok(decode(body).ok_or(malformed)?)
}

/// Decrypts the data of a key entry, or returns `None` if the password is wrong.
///
/// The data is a salt, the key XOR a chain of hashes that starts from the salt, and a hash of the key.
pub(super) fn decrypt_key(data: &[u8], password: &str) -> Option<Vec<u8>> {
    let (salt, rest) = data.split_first_chunk::<DIGEST_BYTES>()?;
    let (encrypted, digest) = rest.split_last_chunk::<DIGEST_BYTES>()?;
    let keystream = std::iter::successors(Some(hash(password, salt)), |block| Some(hash(password, block)));
    let key: Vec<u8> = encrypted.iter().zip(keystream.flatten()).map(|(byte, mask)| byte ^ mask).collect();
    (hash(password, &key) == *digest).then_some(key)
}

/// Returns the SHA-1 hash of the password in UTF-16, followed by `bytes`.
fn hash(password: &str, bytes: &[u8]) -> [u8; DIGEST_BYTES] {
    let password: Vec<u8> = password.encode_utf16().flat_map(u16::to_be_bytes).collect();
    Sha1::new_with_prefix(password).chain_update(bytes).finalize().into()
}

fn decode(body: &[u8]) -> Option<Keystore> {
    let mut reader = Reader(body.strip_prefix(&MAGIC)?);
    let version = reader.u32().filter(|version| matches!(version, 1 | 2))?;
    let mut store = Keystore { trusted: Vec::new(), chain: Vec::new(), key: None };
    for _ in 0..reader.u32()? {
        let (tag, _alias, _created) = (reader.u32()?, reader.text()?, reader.take(8)?);
        match tag {
            CERTIFICATE_TAG => store.trusted.push(reader.certificate(version)?),
            KEY_TAG => {
                let key = reader.bytes()?;
                let chain: Vec<_> =
                    (0..reader.u32()?).map(|_| reader.certificate(version)).collect::<Option<_>>()?;
                store.trusted.extend(chain.first().cloned());
                if store.key.is_none() {
                    (store.chain, store.key) = (chain, Some(StoredKey::Encrypted(key)));
                }
            }
            _ => return None,
        }
    }
    Some(store)
}

/// The unread part of a file. Each method returns `None` if the file ends too early.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        self.0.split_off(..len)
    }

    fn u32(&mut self) -> Option<u32> {
        Some(u32::from_be_bytes(self.take(4)?.try_into().ok()?))
    }

    fn text(&mut self) -> Option<&'a [u8]> {
        let len = u16::from_be_bytes(self.take(2)?.try_into().ok()?);
        self.take(len.into())
    }

    fn bytes(&mut self) -> Option<Vec<u8>> {
        let len = self.u32()?;
        Some(self.take(len as usize)?.to_vec())
    }

    fn certificate(&mut self, version: u32) -> Option<CertificateDer<'static>> {
        if version == 2 {
            self.text()?;
        }
        Some(self.bytes()?.into())
    }
}
