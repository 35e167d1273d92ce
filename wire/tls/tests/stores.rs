//! Tests certificate verification and the keystore formats with files from OpenSSL and keytool.
#![allow(clippy::unwrap_used, reason = "tests should panic on unexpected errors")]

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{
    ClientConfig, ClientConnection, Connection, ServerConfig, ServerConnection, SupportedProtocolVersion,
};
use wire_tls::explain::explain;
use wire_tls::keystore::{self, Keystore};
use wire_tls::trust::{self, HostnameVerification, TrustStore};

const HOST: &str = "broker.example.com";
const STORE_PASSWORD: Option<&str> = Some("store-secret");

fn file(name: &str) -> Vec<u8> {
    keystore::read(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures").join(name)).unwrap()
}

fn key(name: &str) -> PrivateKeyDer<'static> {
    PrivateKeyDer::from_pem_slice(&file(name)).unwrap()
}

/// Returns the certificates with these space-separated names.
fn certificates(names: &str) -> Vec<CertificateDer<'static>> {
    let all = String::from_utf8(file("certificates.pem")).unwrap();
    let find = |name| all.split_once(&format!("name: {name}\n")).unwrap().1.as_bytes();
    names.split(' ').map(|name| CertificateDer::from_pem_slice(find(name)).unwrap()).collect()
}

/// Returns a time `years` after the fixtures became valid, which they are for 100 years.
fn time(years: i64) -> UnixTime {
    let newest = certificates("no-host-by-constrained");
    let start = wire_tls::certificate::Certificate::parse(&newest[0]).unwrap().validity().unwrap().start;
    UnixTime::since_unix_epoch(Duration::from_secs(start.saturating_add_signed(years * 365 * 86_400)))
}

fn verify_client(trusted: &str, chain: &str, now: UnixTime) -> Result<(), String> {
    let (verifier, chain) =
        (TrustStore::new(certificates(trusted)).client_verifier(true), certificates(chain));
    verifier.verify_client_cert(&chain[0], &chain[1..], now).map(drop).map_err(|error| explain(&error))
}

fn verify_server(trusted: &str, chain: &str, host: &str, now: UnixTime) -> Result<(), String> {
    let verifier = TrustStore::new(certificates(trusted)).server_verifier(HostnameVerification::Enabled);
    let chain = certificates(chain);
    let verified = verifier.verify_server_cert(&chain[0], &chain[1..], &host.try_into().unwrap(), &[], now);
    verified.map(drop).map_err(|error| explain(&error))
}

/// Asserts the outcome for both a client and a server: success, or an error that contains the given text.
#[track_caller]
fn assert_outcome(trusted: &str, chain: &str, expected: Result<(), &str>) {
    for outcome in [verify_client(trusted, chain, time(1)), verify_server(trusted, chain, HOST, time(1))] {
        let is_expected = match expected {
            Ok(()) => outcome.is_ok(),
            Err(text) => outcome.as_ref().is_err_and(|error| error.contains(text)),
        };
        assert!(is_expected, "{chain} with the truststore {trusted}: {outcome:?}");
    }
}

#[test]
fn only_ca_certificates_may_issue() {
    for version in ["v1", "v3"] {
        assert_outcome("leaf ca", &format!("{version}-by-ca"), Ok(()));
        assert_outcome("ca", &format!("{version}-by-same-name same-name"), Err("not signed by a trusted CA"));
        for issuer in ["leaf", "bare", "v1-root", "no-signing"] {
            let issued = format!("{version}-by-{issuer}");
            assert_outcome(issuer, &issued, Err("is not a CA certificate"));
            assert_outcome(
                &format!("ca {issuer}"),
                &format!("{issued} {issuer}"),
                Err("is not a CA certificate"),
            );
        }
        let chain = format!("{version}-by-no-signing-intermediate no-signing-intermediate");
        assert_outcome("ca", &chain, Err("not signed by a trusted CA"));
    }
}

#[test]
fn listed_certificate_is_trusted_as_itself() {
    for name in ["self-signed", "v1-by-ca", "v3-by-ca", "v3-sha1"] {
        assert_outcome(name, name, Ok(()));
    }
    assert_outcome("v3-by-ca", "ca-flag", Err("not signed by a trusted CA"));
    for chain in ["self-signed", "v1-by-ca ca"] {
        assert_eq!(
            verify_client("leaf", chain, time(1)).unwrap_err(),
            "peer certificate is not signed by a trusted CA"
        );
    }
}

#[test]
fn version_1_certificate_needs_a_trusted_issuer_without_name_constraints() {
    assert_outcome("ca", "v3-by-intermediate intermediate", Ok(()));
    assert_outcome("ca", "v1-by-intermediate intermediate", Err("Add its issuer to the truststore"));
    assert_outcome("intermediate", "v1-by-intermediate", Ok(()));
    assert_outcome("constrained", "v1-by-constrained", Err("no name constraints"));
    assert_outcome("constrained", "v3-by-constrained", Err("NameConstraintViolation"));
}

#[test]
fn end_entity_with_ca_flag_is_checked_like_any_other() {
    assert_outcome("ca", "ca-flag", Ok(()));
    assert_outcome("ca", "ca-flag-critical", Err("critical extension"));
    assert!(verify_server("ca", "ca-flag-server-only", HOST, time(1)).is_ok());
    assert!(verify_client("ca", "ca-flag-server-only", time(1)).is_err());
}

#[test]
fn sha1_signature_is_rejected_with_the_command_that_reissues() {
    assert_outcome("ca", "v1-sha1", Err("openssl req"));
    assert_outcome("ca", "v3-sha1", Err("openssl req"));
}

#[test]
fn validity_period_applies_to_every_kind_of_certificate() {
    for (trusted, name) in [("ca", "v1-by-ca"), ("ca", "v3-by-ca"), ("ca", "ca-flag"), ("leaf", "leaf")] {
        let outcomes = [-1, 1, 101].map(|years| verify_client(trusted, name, time(years)).is_ok());
        assert_eq!(outcomes, [false, true, false], "{name}");
    }
}

#[test]
fn expired_ca_issues_nothing_until_it_is_renewed() {
    for name in ["v1-by-short-lived", "v3-by-short-lived"] {
        assert_outcome("short-lived", name, Err("in the truststore has expired"));
        assert_outcome("ca short-lived", &format!("{name} short-lived"), Err("expired"));
        assert_outcome("short-lived renewed", name, Ok(()));
    }
    assert_outcome("short-lived ca", "v3-by-ca", Ok(()));
}

#[test]
fn common_name_counts_only_without_alternative_names_and_name_constraints() {
    for (trusted, chain, host, is_accepted) in [
        ("ca", "v1-by-ca", "BROKER.example.com", true),
        ("ca", "v1-by-ca", "other.example.com", false),
        ("ca", "v1-by-ca", "127.0.0.1", false),
        ("ca", "wildcard intermediate", HOST, true),
        ("ca", "wildcard intermediate", "a.broker.example.com", false),
        ("ca", "other-host", HOST, false),
        ("constrained", "no-host-by-constrained", HOST, false),
    ] {
        let outcome = verify_server(trusted, chain, host, time(1));
        assert_eq!(outcome.is_ok(), is_accepted, "{chain} as {host}: {outcome:?}");
        assert!(outcome.err().is_none_or(|error| error.contains("not valid for name")), "{chain}");
    }
}

#[derive(Debug)]
struct FixedTime;

impl rustls::time_provider::TimeProvider for FixedTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(time(1))
    }
}

/// Runs a handshake in which both sides present the certificate `name` and sign with the given key files.
fn handshake(name: &str, keys: [&str; 2], version: &'static SupportedProtocolVersion) -> Result<(), String> {
    let [client_identity, server_identity] = keys.map(|file| {
        let signer = trust::provider().key_provider.load_private_key(key(file)).unwrap();
        Arc::new(SingleCertAndKey::from(CertifiedKey::new(certificates(name), signer)))
    });
    let store = || TrustStore::new(certificates("ca self-signed"));
    let client = ClientConfig::builder_with_details(trust::provider().into(), Arc::new(FixedTime))
        .with_protocol_versions(&[version])
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(store().server_verifier(HostnameVerification::Enabled))
        .with_client_cert_resolver(client_identity);
    let server = ServerConfig::builder_with_details(trust::provider().into(), Arc::new(FixedTime))
        .with_protocol_versions(&[version])
        .unwrap()
        .with_client_cert_verifier(store().client_verifier(true))
        .with_cert_resolver(server_identity);
    let mut sender =
        Connection::from(ClientConnection::new(client.into(), HOST.try_into().unwrap()).unwrap());
    let mut receiver = Connection::from(ServerConnection::new(server.into()).unwrap());
    while sender.is_handshaking() || receiver.is_handshaking() {
        let mut records = Vec::new();
        assert!(sender.write_tls(&mut records).unwrap() > 0);
        assert_eq!(receiver.read_tls(&mut &records[..]).unwrap(), records.len());
        receiver.process_new_packets().map_err(|error| explain(&error))?;
        std::mem::swap(&mut sender, &mut receiver);
    }
    Ok(())
}

#[test]
fn peer_must_hold_the_key_of_its_certificate() {
    for version in [&TLS12, &TLS13] {
        for name in ["v1-by-ca", "v3-by-ca", "self-signed"] {
            assert_eq!(handshake(name, ["leaf.key"; 2], version), Ok(()));
            for keys in [["other.key", "leaf.key"], ["leaf.key", "other.key"]] {
                assert!(handshake(name, keys, version).unwrap_err().contains("handshake signature"));
            }
        }
    }
    assert!(keystore::identity(certificates("v1-by-ca"), key("leaf.key")).is_ok());
    assert!(keystore::identity(certificates("v1-by-ca"), key("other.key")).is_err());
}

#[test]
fn keystores_yield_their_key_and_an_ordered_chain() {
    for name in ["aes.p12", "rc2.p12", "unencrypted.p12", "keytool.p12", "keytool.jks"] {
        let store = Keystore::open(&file(name), STORE_PASSWORD).unwrap();
        let key_password = if name == "keytool.jks" { Some("key-s\u{e9}cret") } else { STORE_PASSWORD };
        let chain = store.chain().unwrap();
        assert!(chain == certificates("v3-by-intermediate intermediate ca"), "{name}");
        keystore::identity(chain, store.private_key(key_password).unwrap()).unwrap();
        assert_eq!(store.private_key(Some("wrong")).is_ok(), name == "unencrypted.p12");
        assert!(store.trusted().unwrap() == certificates("v3-by-intermediate"), "{name}");
        let error = Keystore::open(&file(name), Some("wrong")).err().unwrap();
        assert!(error.contains("store password is wrong"), "{name}: {error}");
    }
}

#[test]
fn truststores_need_a_password_only_if_they_are_encrypted() {
    for (name, password) in [
        ("trust.jks", STORE_PASSWORD),
        ("trust.jks", None),
        ("trust.pkcs12", STORE_PASSWORD),
        ("no-password.p12", None),
    ] {
        let store = Keystore::open(&file(name), password).unwrap();
        assert!(store.trusted().unwrap() == certificates("ca"), "{name}");
        assert!(store.chain().unwrap_err().contains("no private key"));
    }
    assert!(Keystore::open(&file("trust.pkcs12"), None).err().unwrap().contains("not set"));
}

#[test]
fn encrypted_pem_keys_are_decrypted() {
    for name in ["aes.key", "3des.key"] {
        let inline = String::from_utf8(file(name)).unwrap().replace('\n', " ");
        let store = Keystore::open(inline.as_bytes(), None).unwrap();
        keystore::identity(certificates("v3-by-ca"), store.private_key(Some("key-secret")).unwrap()).unwrap();
        assert!(store.private_key(None).unwrap_err().contains("password is wrong or not set"));
    }
    assert!(Keystore::open(&file("traditional.key"), None).err().unwrap().contains("openssl pkcs8"));
}

#[test]
fn truncated_or_modified_stores_are_rejected() {
    for name in ["aes.p12", "keytool.jks"] {
        let mut bytes = file(name);
        for length in 0..bytes.len() {
            assert!(Keystore::open(&bytes[..length], None).and_then(|store| store.chain()).is_err());
        }
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        assert!(Keystore::open(&bytes, STORE_PASSWORD).is_err());
    }
}

#[test]
fn huge_lengths_in_an_unverified_jks_file_are_rejected() {
    let intact = file("keytool.jks");
    let chain = Keystore::open(&intact, None).unwrap().chain().unwrap();
    let certificate_at = intact.windows(chain[0].len()).position(|bytes| bytes == &chain[0][..]).unwrap();
    // The entry count, the certificate count, and the length of the first certificate, whose type is "X.509".
    for at in [8, certificate_at - 15, certificate_at - 4] {
        let mut bytes = intact.clone();
        bytes[at..at + 4].fill(0xff);
        assert!(Keystore::open(&bytes, None).err().unwrap().contains("truncated or corrupt"), "{at}");
    }
}

#[test]
fn pem_is_read_as_it_was_saved() {
    let text = String::from_utf8([file("certificates.pem"), file("leaf.key")].concat()).unwrap();
    let contents = |bytes: &[u8]| {
        let store = Keystore::open(bytes, None)?;
        Ok::<_, String>((store.chain()?, store.private_key(None)?))
    };
    let clean = contents(text.as_bytes()).unwrap();
    let utf16: Vec<u8> = text.replace('\n', "\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (start, rest) in [(&b"\xff\xfe"[..], &utf16[..]), (b"\xef\xbb\xbfZ\xfcrich\n", text.as_bytes())] {
        assert_eq!(contents(&[start, rest].concat()).unwrap(), clean);
    }
    assert!(contents(&utf16).unwrap_err().contains("UTF-16 without a byte order mark"));
}
