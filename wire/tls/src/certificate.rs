//! A view of the fields of an X.509 certificate (RFC 5280).
//!
//! webpki does not read version 1 certificates or expose extensions, and `x509-cert` can take half a second
//! to decode a hostile name. This view only splits the DER encoding, which takes linear time.

use std::ops::Range;

use x509_cert::der::asn1::{AnyRef, BitStringRef, OctetStringRef};
use x509_cert::der::{Decode as _, Reader as _};
use x509_cert::ext::pkix::BasicConstraints;
use x509_cert::name::Name;
use x509_cert::time::Validity;

/// The encoding of the `version` field of a version 3 certificate. Version 1 omits the field.
const VERSION_3: &[u8] = &[0xa0, 3, 2, 1, 2];
const INTEGER_TAG: u8 = 2;
const EXTENSIONS_TAG: u8 = 0xa3;
/// The `keyCertSign` bit in the first byte of the key usage extension.
const KEY_CERT_SIGN: u8 = 0x04;

/// A standard extension, identified by the last number of its OID, 2.5.29.N.
#[derive(Clone, Copy)]
pub(crate) enum Extension {
    KeyUsage = 15,
    SubjectAltName = 17,
    BasicConstraints = 19,
    NameConstraints = 30,
    ExtendedKeyUsage = 37,
}

/// The side of a TLS connection that presents a certificate, as the last number of its key purpose OID,
/// 1.3.6.1.5.5.7.3.N.
#[derive(Clone, Copy)]
pub(crate) enum Purpose {
    Server = 1,
    Client = 2,
}

/// A version 1 or version 3 certificate. Parsing verifies nothing.
pub struct Certificate<'a> {
    /// The bytes that the issuer signed.
    pub(crate) signed: &'a [u8],
    /// The contents of the signature's `AlgorithmIdentifier`.
    pub(crate) signature_algorithm: &'a [u8],
    pub(crate) signature: &'a [u8],
    pub(crate) is_version_1: bool,
    pub(crate) issuer: &'a [u8],
    pub(crate) subject: &'a [u8],
    /// The `SubjectPublicKeyInfo`.
    pub(crate) public_key: &'a [u8],
    validity: &'a [u8],
    /// The encoded OID and the value of each extension.
    extensions: Vec<(&'a [u8], &'a [u8])>,
}

impl<'a> Certificate<'a> {
    /// Splits a DER certificate into its fields. Returns `None` if it is malformed.
    pub fn parse(der: &'a [u8]) -> Option<Self> {
        let [signed, algorithm, signature] = elements(der)?[..] else { return None };
        let fields = elements(signed)?;
        let (is_version_1, fields) = match fields.strip_prefix(&[VERSION_3]) {
            Some(rest) => (false, rest),
            None => (true, &fields[..]),
        };
        let [serial, signed_algorithm, issuer, validity, subject, public_key, ref optional @ ..] = *fields
        else {
            return None;
        };
        if serial[0] != INTEGER_TAG || signed_algorithm != algorithm || is_version_1 && !optional.is_empty() {
            return None;
        }
        let extensions = match optional.iter().find(|field| field[0] == EXTENSIONS_TAG) {
            Some(field) => elements(contents(field)?)?,
            None => Vec::new(),
        };
        let extension = |der| match elements(der)?[..] {
            [id, value] | [id, _, value] => Some((id, OctetStringRef::from_der(value).ok()?.as_bytes())),
            _ => None,
        };
        Some(Self {
            signed,
            signature_algorithm: contents(algorithm)?,
            signature: BitStringRef::from_der(signature).ok()?.as_bytes()?,
            is_version_1,
            issuer,
            subject,
            public_key,
            validity,
            extensions: extensions.into_iter().map(extension).collect::<Option<_>>()?,
        })
    }

    /// Decodes the subject. This can be slow, so call it only after the certificate has been verified.
    pub fn subject(&self) -> Option<Name> {
        Name::from_der(self.subject).ok()
    }

    /// Returns the validity period in seconds since the Unix epoch.
    pub fn validity(&self) -> Option<Range<u64>> {
        let Validity { not_before, not_after } = Validity::from_der(self.validity).ok()?;
        Some(not_before.to_unix_duration().as_secs()..not_after.to_unix_duration().as_secs())
    }

    /// Returns the end of the validity period in seconds since the Unix epoch, or 0 if it is malformed.
    pub fn expires_at(&self) -> u64 {
        self.validity().map_or(0, |period| period.end)
    }

    /// Returns whether this certificate may issue others: it has `CA:TRUE`, and its key usage, if it has one,
    /// includes signing certificates.
    pub fn may_issue(&self) -> bool {
        let signs_certificates = |usage| {
            let first_byte = BitStringRef::from_der(usage).ok().and_then(|bits| bits.raw_bytes().first());
            first_byte.is_some_and(|byte| byte & KEY_CERT_SIGN != 0)
        };
        self.has_ca_flag() && self.extension(Extension::KeyUsage).is_none_or(signs_certificates)
    }

    pub(crate) fn has_ca_flag(&self) -> bool {
        self.extension(Extension::BasicConstraints)
            .is_some_and(|value| BasicConstraints::from_der(value).is_ok_and(|constraints| constraints.ca))
    }

    /// Returns whether the extended key usage, if there is one, includes `purpose`.
    pub(crate) fn allows(&self, purpose: Purpose) -> bool {
        let id = [6, 8, 0x2b, 6, 1, 5, 5, 7, 3, purpose as u8];
        self.extension(Extension::ExtendedKeyUsage)
            .is_none_or(|value| elements(value).is_some_and(|ids| ids.contains(&&id[..])))
    }

    pub(crate) fn extension(&self, extension: Extension) -> Option<&'a [u8]> {
        let wanted = [6, 3, 0x55, 0x1d, extension as u8];
        self.extensions.iter().find(|(id, _)| *id == wanted).map(|(_, value)| *value)
    }
}

/// Splits a DER sequence into its elements, each with its tag and length.
fn elements(der: &[u8]) -> Option<Vec<&[u8]>> {
    let elements = AnyRef::from_der(der).ok()?.sequence(|reader| {
        std::iter::from_fn(|| (!reader.is_finished()).then(|| reader.tlv_bytes())).collect()
    });
    elements.ok()
}

/// Removes the tag and length of a DER element.
fn contents(der: &[u8]) -> Option<&[u8]> {
    AnyRef::from_der(der).ok().map(AnyRef::value)
}
