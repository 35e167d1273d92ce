//! The PKCS12 format (RFC 7292). The `pkcs12` crate supplies the structures and the key derivation.

use cms::content_info::ContentInfo;
use cms::encrypted_data::EncryptedData;
use hmac::digest::core_api::BlockSizeUser;
use hmac::digest::{Digest, FixedOutputReset};
use hmac::{Mac as _, SimpleHmac};
use pkcs12::cert_type::CertBag;
use pkcs12::kdf::{Pkcs12KeyType, derive_key_utf8};
use pkcs12::mac_data::MacData;
use pkcs12::pfx::Pfx;
use pkcs12::safe_bag::{SafeBag, SafeContents};
use pkcs12::{PKCS_12_CERT_BAG_OID, PKCS_12_KEY_BAG_OID, PKCS_12_PKCS8_KEY_BAG_OID};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use sha1::Sha1;
use sha2::{Sha256, Sha384, Sha512};
use x509_cert::der::oid::db::rfc5911::ID_ENCRYPTED_DATA;
use x509_cert::der::oid::db::rfc5912::{ID_SHA_1, ID_SHA_256, ID_SHA_384, ID_SHA_512};
use x509_cert::der::{self, Any, AnyRef, Decode as _};
use x509_cert::spki::ObjectIdentifier;

use super::{Keystore, StoredKey, WRONG_STORE_PASSWORD, encryption};
use crate::certificate::Certificate;

/// The attribute that links a key to its certificate.
const LOCAL_KEY_ID: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.1.9.21");
/// The attribute with which Java marks a trusted certificate entry.
const TRUSTED_KEY_USAGE: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.16.840.1.113894.746875.1.1");

const CONVERT: &str = "rewrite it with `keytool -importkeystore -srckeystore FILE -destkeystore store.p12 \
     -deststoretype PKCS12`";

pub(super) fn open(bytes: &[u8], password: Option<&str>) -> Result<Keystore, String> {
    let file = Pfx::from_der(bytes).map_err(malformed)?;
    let contents = file.auth_safe.content.value();
    if let Some((mac, password)) = file.mac_data.as_ref().zip(password) {
        verify_integrity(mac, contents, password)?;
    }
    let mut bags = Vec::new();
    for part in Vec::<ContentInfo>::from_der(contents).map_err(malformed)? {
        bags.extend(read_bags(&part, password.unwrap_or_default())?);
    }
    assemble(&bags).map_err(malformed)
}

fn malformed(_: der::Error) -> String {
    format!("the file is not PKCS12 in DER encoding, or is truncated; if Java can read it, {CONVERT}")
}

fn verify_integrity(mac: &MacData, contents: &[u8], password: &str) -> Result<(), String> {
    let verified = match mac.mac.algorithm.oid {
        ID_SHA_1 => verify_hmac::<Sha1>(mac, contents, password),
        ID_SHA_256 => verify_hmac::<Sha256>(mac, contents, password),
        ID_SHA_384 => verify_hmac::<Sha384>(mac, contents, password),
        ID_SHA_512 => verify_hmac::<Sha512>(mac, contents, password),
        other => return Err(format!("the file's integrity algorithm {other} is not supported; {CONVERT}")),
    };
    Ok(verified.ok_or(WRONG_STORE_PASSWORD)?)
}

fn verify_hmac<D: Digest + FixedOutputReset + BlockSizeUser>(
    mac: &MacData,
    contents: &[u8],
    password: &str,
) -> Option<()> {
    let (salt, key_bytes) = (mac.mac_salt.as_bytes(), <D as Digest>::output_size());
    let key = derive_key_utf8::<D>(password, salt, Pkcs12KeyType::Mac, mac.iterations, key_bytes).ok()?;
    let hmac = SimpleHmac::<D>::new_from_slice(&key).ok()?.chain_update(contents);
    hmac.verify_slice(mac.mac.digest.as_bytes()).ok()
}

fn read_bags(part: &ContentInfo, password: &str) -> Result<SafeContents, String> {
    if part.content_type != ID_ENCRYPTED_DATA {
        return SafeContents::from_der(part.content.value()).map_err(malformed);
    }
    let info = part.content.decode_as::<EncryptedData>().map_err(malformed)?.enc_content_info;
    let Some(data) = &info.encrypted_content else { return Ok(Vec::new()) };
    encryption::decrypt(&info.content_enc_alg, data.as_bytes(), password)?
        .and_then(|bags| SafeContents::from_der(&bags).ok())
        .ok_or_else(|| "cannot decrypt the certificates; the store password is wrong or not set (CLI commands read it from --command-config)".to_owned())
}

fn assemble(bags: &[SafeBag]) -> der::Result<Keystore> {
    let mut certificates = Vec::new();
    let mut first_key = None;
    for bag in bags {
        let value = AnyRef::from_der(&bag.bag_value)?.value();
        let key = match bag.bag_id {
            PKCS_12_KEY_BAG_OID => StoredKey::Plain(PrivatePkcs8KeyDer::from(value.to_vec()).into()),
            PKCS_12_PKCS8_KEY_BAG_OID => StoredKey::Encrypted(value.to_vec()),
            PKCS_12_CERT_BAG_OID => {
                certificates.push((bag, CertBag::from_der(value)?.cert_value.into_bytes().into()));
                continue;
            }
            _ => continue,
        };
        first_key.get_or_insert((attribute(bag, LOCAL_KEY_ID), key));
    }
    // OpenSSL does not mark the certificates of a file without keys as trusted, but they have no other use.
    let is_trusted = |bag: &SafeBag| {
        first_key.is_none() || attribute(bag, TRUSTED_KEY_USAGE).or(attribute(bag, LOCAL_KEY_ID)).is_some()
    };
    let trusted = certificates
        .iter()
        .filter(|(bag, _)| is_trusted(bag))
        .map(|(_, der)| CertificateDer::clone(der))
        .collect();
    let Some((key_id, key)) = first_key else {
        return Ok(Keystore { trusted, chain: Vec::new(), key: None });
    };
    let own = certificates.iter().position(|(bag, _)| attribute(bag, LOCAL_KEY_ID) == key_id);
    let chain = build_chain(own, certificates.into_iter().map(|(_, der)| der).collect());
    Ok(Keystore { trusted, chain, key: Some(key) })
}

fn attribute(bag: &SafeBag, id: ObjectIdentifier) -> Option<&Any> {
    bag.bag_attributes.as_ref()?.iter().find(|attribute| attribute.oid == id)?.values.get(0)
}

/// Returns the certificate at index `own`, followed by its issuers. A PKCS12 file has no order.
fn build_chain(own: Option<usize>, mut others: Vec<CertificateDer<'static>>) -> Vec<CertificateDer<'static>> {
    let (mut chain, mut next) = (Vec::new(), own);
    while let Some(index) = next {
        let current = others.remove(index);
        next = Certificate::parse(&current).filter(|own| own.issuer != own.subject).and_then(|own| {
            others
                .iter()
                .position(|der| Certificate::parse(der).is_some_and(|other| other.subject == own.issuer))
        });
        chain.push(current);
    }
    chain
}
