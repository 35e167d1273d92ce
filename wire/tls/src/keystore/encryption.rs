//! Selects the password-based encryption scheme of a private key or of a part of a PKCS12 file.
//!
//! PBES2 (RFC 8018) is the default since OpenSSL 3 and Java 12. Older versions use the 3DES and RC2 schemes
//! of RFC 7292.

use cbc::cipher::block_padding::Pkcs7;
use cbc::cipher::{BlockCipher, BlockDecryptMut, KeyInit, KeyIvInit as _};
use des::{TdesEde2, TdesEde3};
use pkcs5::pbes2::{self, PBES2_OID};
use pkcs12::kdf::{Pkcs12KeyType, derive_key_utf8};
use pkcs12::pbe_params::{EncryptedPrivateKeyInfo, Pkcs12PbeParams};
use rc2::Rc2;
use sha1::Sha1;
use x509_cert::der::{AnyRef, Decode as _};
use x509_cert::spki::{AlgorithmIdentifierOwned, ObjectIdentifier};

use super::{NO_KEY, WRONG_KEY_PASSWORD, jks};

const JKS_KEY_PROTECTOR: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.6.1.4.1.42.2.17.1.1");

/// Decrypts an `EncryptedPrivateKeyInfo` and returns the PKCS#8 key.
pub(super) fn decrypt_key(key: &[u8], password: &str) -> Result<Vec<u8>, String> {
    let info = EncryptedPrivateKeyInfo::from_der(key).map_err(|_| NO_KEY)?;
    let decrypted = if info.encryption_algorithm.oid == JKS_KEY_PROTECTOR {
        jks::decrypt_key(info.encrypted_data.as_bytes(), password)
    } else {
        decrypt(&info.encryption_algorithm, info.encrypted_data.as_bytes(), password)?
    };
    // A wrong password sometimes produces valid padding.
    Ok(decrypted.filter(|key| AnyRef::from_der(key).is_ok()).ok_or(WRONG_KEY_PASSWORD)?)
}

/// Decrypts `data`. Returns `None` if the password is wrong, and an error if the scheme is not supported.
pub(super) fn decrypt(
    scheme: &AlgorithmIdentifierOwned,
    data: &[u8],
    password: &str,
) -> Result<Option<Vec<u8>>, String> {
    let unsupported = || {
        format!(
            "the encryption scheme {} is not supported; encrypt a PEM key again with `openssl pkcs8 -topk8 \
             -v2 aes256 -in key.pem -out new-key.pem`, or a keystore with `keytool -importkeystore \
             -srckeystore FILE -destkeystore store.p12 -deststoretype PKCS12`",
            scheme.oid
        )
    };
    let parameters = scheme.parameters.as_ref().ok_or_else(unsupported)?;
    if scheme.oid == PBES2_OID {
        let parameters = pbes2::Parameters::try_from(AnyRef::from(parameters)).map_err(|_| unsupported())?;
        return Ok(parameters.decrypt(password, data).ok());
    }
    let parameters = parameters.decode_as().map_err(|_| unsupported())?;
    let cipher = Pkcs12Cipher { parameters, password };
    match scheme.oid {
        pkcs12::PKCS_12_PBE_WITH_SHAAND3_KEY_TRIPLE_DES_CBC => Ok(cipher.decrypt::<TdesEde3>(24, data)),
        pkcs12::PKCS_12_PBE_WITH_SHAAND2_KEY_TRIPLE_DES_CBC => Ok(cipher.decrypt::<TdesEde2>(16, data)),
        pkcs12::PKCS_12_PBE_WITH_SHAAND128_BIT_RC2_CBC => Ok(cipher.decrypt::<Rc2>(16, data)),
        pkcs12::PKCS_12_PBEWITH_SHAAND40_BIT_RC2_CBC => Ok(cipher.decrypt::<Rc2>(5, data)),
        _ => Err(unsupported()),
    }
}

/// The inputs of a scheme from RFC 7292, appendix C.
struct Pkcs12Cipher<'a> {
    parameters: Pkcs12PbeParams,
    password: &'a str,
}

impl Pkcs12Cipher<'_> {
    fn decrypt<C: BlockCipher + BlockDecryptMut + KeyInit>(
        &self,
        key_bytes: usize,
        data: &[u8],
    ) -> Option<Vec<u8>> {
        let Pkcs12PbeParams { salt, iterations } = &self.parameters;
        let derive = |kind, bytes| {
            derive_key_utf8::<Sha1>(self.password, salt.as_bytes(), kind, *iterations, bytes).ok()
        };
        let key = derive(Pkcs12KeyType::EncryptionKey, key_bytes)?;
        let iv = derive(Pkcs12KeyType::Iv, C::block_size())?;
        cbc::Decryptor::<C>::new_from_slices(&key, &iv).ok()?.decrypt_padded_vec_mut::<Pkcs7>(data).ok()
    }
}
