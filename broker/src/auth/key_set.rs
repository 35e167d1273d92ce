//! The public keys of whoever signs tokens (RFC 7517), from a file or by HTTP. Those that were read last hold while no others can be had.

use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use reactor::SideThread;
use ring::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey};
use serde_json::Value;
use tracing::warn;
use ureq::tls::{Certificate, RootCerts, TlsConfig};

use super::pem;
use crate::limits::{
    ASIDE_CALLS_MAX, KEYS_BYTES_MAX, KEYS_FETCHED_EVERY_MIN, KEYS_FETCHED_WITHIN, KEYS_TRIED_MAX,
};

/// Nothing else waits for a server that is slow.
static THREAD: SideThread = SideThread::new("key-sets", ASIDE_CALLS_MAX);

/// Where they come from.
pub struct KeySource {
    url: String,
    fetched_every: Duration,
    keys: Mutex<Arc<KeySet>>,
    /// When that was tried last, and whether it gave keys. Locked while it is tried.
    tried: Mutex<Option<(Instant, bool)>>,
}

/// Those for signatures.
#[derive(Default)]
pub struct KeySet(Vec<Value>);

impl KeySource {
    /// A file must be there. A server need not: a broker starts while that is down.
    pub(super) fn open(url: &str, fetched_every: Duration) -> Result<Self, String> {
        let keys = match url.split_once(':') {
            Some(("file", _)) => fetch(url)?,
            Some((_, rest)) if rest.contains('@') => return Err("clients can read this setting: it must have no password".to_owned()),
            Some(("https" | "http", _)) => KeySet::default(),
            _ => return Err("OAUTHBEARER needs the keys that sign tokens, at an address that begins with https:, http: or file:".to_owned()),
        };
        Ok(Self {
            url: url.to_owned(),
            fetched_every,
            keys: Mutex::new(keys.into()),
            tried: Mutex::default(),
        })
    }

    /// As they are now.
    pub fn keys(&self) -> Arc<KeySet> {
        lock(&self.keys).clone()
    }

    /// A token is signed by none of them: fetches them, unless that has just been done.
    pub async fn miss(self: Arc<Self>) {
        let fetching = THREAD.call(move || {
            self.fetch_after(KEYS_FETCHED_EVERY_MIN);
            Ok(())
        });
        // With so many waiting, it is being done.
        let _ = fetching.await;
    }

    /// Fetches them if it is time. Blocks.
    pub(super) fn renew(&self) {
        self.fetch_after(if self.url.starts_with("file:") { Duration::ZERO } else { self.fetched_every });
    }

    fn fetch_after(&self, age: Duration) {
        let mut tried = lock(&self.tried);
        if tried.is_some_and(|(at, gave_keys)| {
            at.elapsed() < if gave_keys { age } else { KEYS_FETCHED_EVERY_MIN }
        }) {
            return;
        }
        let fetched = fetch(&self.url);
        *tried = Some((Instant::now(), fetched.is_ok()));
        match fetched {
            Ok(keys) => *lock(&self.keys) = keys.into(),
            Err(reason) => warn!(reason, "the keys that sign tokens cannot be fetched"),
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn fetch(url: &str) -> Result<KeySet, String> {
    if let Some(path) = url.strip_prefix("file:") {
        return KeySet::parse(&pem::read(Path::new(path))?);
    }
    let roots: Vec<_> = pem::of_system().iter().map(|each| Certificate::from_der(each).to_owned()).collect();
    let provider = Arc::new(wire::trust::provider());
    let tls = TlsConfig::builder()
        .root_certs(RootCerts::new_with_certs(&roots))
        .unversioned_rustls_crypto_provider(provider);
    let config = ureq::Agent::config_builder().tls_config(tls.build()).https_only(url.starts_with("https:"));
    let answer = config.timeout_global(Some(KEYS_FETCHED_WITHIN)).build().new_agent().get(url).call();
    let body =
        answer.and_then(|mut answer| answer.body_mut().with_config().limit(KEYS_BYTES_MAX).read_to_vec());
    KeySet::parse(&body.map_err(|error| error.to_string())?)
}

impl KeySet {
    pub(super) fn parse(json: &[u8]) -> Result<Self, String> {
        let set: Value = serde_json::from_slice(json).unwrap_or_default();
        let all = set["keys"].as_array().ok_or("it is no JSON with a list of keys")?;
        Ok(Self(all.iter().filter(|key| key["use"].is_null() || key["use"] == "sig").cloned().collect()))
    }

    /// Whether one of them has made this signature, of a token with this header.
    pub(super) fn has_signed(&self, header: &Value, message: &[u8], signature: &[u8]) -> bool {
        let is_meant = |key: &&Value| header["kid"].is_null() || key["kid"] == header["kid"];
        let mut meant = self.0.iter().filter(is_meant).take(KEYS_TRIED_MAX);
        let algorithm = header["alg"].as_str().unwrap_or_default();
        meant.any(|key| {
            (key["alg"].is_null() || key["alg"] == algorithm)
                && verify(key, algorithm, message, signature).is_some()
        })
    }
}

/// RFC 7518 and 8037; never `none`, and never a secret that is shared.
fn verify(key: &Value, algorithm: &str, message: &[u8], signed: &[u8]) -> Option<()> {
    let part = |name: &str| URL_SAFE_NO_PAD.decode(key[name].as_str()?.trim_end_matches('=')).ok();
    let number = |name| Some(part(name)?.into_iter().skip_while(|byte| *byte == 0).collect::<Vec<_>>());
    let rsa =
        |kind| RsaPublicKeyComponents { n: number("n")?, e: number("e")? }.verify(kind, message, signed).ok();
    let curve = |kind| {
        UnparsedPublicKey::new(kind, [vec![4], part("x")?, part("y")?].concat()).verify(message, signed).ok()
    };
    match (algorithm, key["kty"].as_str()?, key["crv"].as_str()) {
        ("RS256", "RSA", _) => rsa(&signature::RSA_PKCS1_2048_8192_SHA256),
        ("RS384", "RSA", _) => rsa(&signature::RSA_PKCS1_2048_8192_SHA384),
        ("RS512", "RSA", _) => rsa(&signature::RSA_PKCS1_2048_8192_SHA512),
        ("PS256", "RSA", _) => rsa(&signature::RSA_PSS_2048_8192_SHA256),
        ("PS384", "RSA", _) => rsa(&signature::RSA_PSS_2048_8192_SHA384),
        ("PS512", "RSA", _) => rsa(&signature::RSA_PSS_2048_8192_SHA512),
        ("ES256", "EC", Some("P-256")) => curve(&signature::ECDSA_P256_SHA256_FIXED),
        ("ES384", "EC", Some("P-384")) => curve(&signature::ECDSA_P384_SHA384_FIXED),
        ("EdDSA", "OKP", Some("Ed25519")) => {
            UnparsedPublicKey::new(&signature::ED25519, part("x")?).verify(message, signed).ok()
        }
        _ => None,
    }
}
