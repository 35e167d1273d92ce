//! The public keys that verify OAuth tokens, as a JSON Web Key Set (RFC 7517) from a file or an HTTP
//! endpoint. The last keys that were loaded stay in use if a refresh fails.
//!
//! A provider can sign for all its tenants with the same keys, so keys from a discovery document keep its issuer.

use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use broker_config::security::{SecuritySettings, is_discovery_url};
use reactor::BlockingThread;
use ring::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey};
use serde_json::Value;
use tracing::warn;
use wire_tls::explain::explain_io_error;
use wire_tls::limits::KEYS_BYTES_MAX;
use wire_tls::{https, keystore};

use super::tls_settings;
use crate::limits::{CRYPTO_QUEUE_MAX, JWKS_FETCH_INTERVAL_MIN, JWKS_FETCH_TIMEOUT, KEYS_TRIED_MAX};

/// A dedicated thread, so that a slow JWKS endpoint delays nothing else.
static THREAD: BlockingThread = BlockingThread::new("jwks", CRYPTO_QUEUE_MAX);

const ISSUER_UNKNOWN: &str = "these keys may also sign the tokens of other tenants; set \
    sasl.oauthbearer.expected.issuer (auth_oauth2.issuer in rabbitmq.conf) to the iss claim of your tokens, or accept \
    any issuer with sasl.oauthbearer.allow.unverified.issuer=true";

/// A JWKS location and its cached keys.
pub struct KeySource {
    url: String,
    /// Whether the keys are only valid for the issuer in the discovery document at `url`.
    discovers_issuer: bool,
    /// The TLS settings for the endpoint. Its truststore is read again for each fetch.
    tls: SecuritySettings,
    refresh_interval: Duration,
    keys: Mutex<Arc<KeySet>>,
    /// When a fetch was last attempted, and whether it succeeded. The lock is held during a fetch.
    last_attempt: Mutex<Option<(Instant, bool)>>,
}

/// The keys of a JWKS that may be used to verify signatures.
#[derive(Default)]
pub struct KeySet {
    keys: Vec<Value>,
    /// The issuer that a token must name, if the discovery document determines it.
    pub(super) issuer: Option<String>,
}

impl KeySource {
    /// Opens a key source. A file must exist. An HTTP endpoint is not contacted yet, so the broker can start
    /// while it is down. With `needs_issuer`, it must serve a discovery document.
    pub(super) fn open(
        url: &str,
        needs_issuer: bool,
        tls: SecuritySettings,
        refresh_interval: Duration,
    ) -> Result<Self, String> {
        let keys = match url.split_once(':') {
            Some(("file", _)) => fetch(url, false, &tls)?,
            Some((_, rest)) if rest.contains('@') => {
                return Err(
                    "the URL must not contain credentials, because clients can read this setting".to_owned()
                );
            }
            Some(("https" | "http", _)) if needs_issuer && !is_discovery_url(url) => {
                return Err(ISSUER_UNKNOWN.to_owned());
            }
            Some(("https" | "http", _)) => KeySet::default(),
            _ => {
                return Err(
                    "OAUTHBEARER requires a JWKS URL that starts with https:, http: or file:".to_owned()
                );
            }
        };
        Ok(Self {
            url: url.to_owned(),
            discovers_issuer: needs_issuer,
            tls,
            refresh_interval,
            keys: Mutex::new(keys.into()),
            last_attempt: Mutex::default(),
        })
    }

    /// Returns the cached keys.
    pub fn keys(&self) -> Arc<KeySet> {
        lock(&self.keys).clone()
    }

    /// Refetches the keys after a token matched none of them, unless they were fetched very recently.
    pub async fn refresh_on_miss(self: Arc<Self>) {
        let fetching = THREAD.call(move || {
            self.fetch_if_older_than(JWKS_FETCH_INTERVAL_MIN);
            Ok(())
        });
        // If the queue is full, a fetch is already pending.
        let _ = fetching.await;
    }

    /// Refetches the keys if they are due. Blocks the calling thread.
    pub(super) fn refresh(&self) {
        self.fetch_if_older_than(if self.url.starts_with("file:") {
            Duration::ZERO
        } else {
            self.refresh_interval
        });
    }

    fn fetch_if_older_than(&self, age: Duration) {
        let mut last_attempt = lock(&self.last_attempt);
        if last_attempt.is_some_and(|(at, succeeded)| {
            at.elapsed() < if succeeded { age } else { JWKS_FETCH_INTERVAL_MIN }
        }) {
            return;
        }
        let fetched = fetch(&self.url, self.discovers_issuer, &self.tls);
        *last_attempt = Some((Instant::now(), fetched.is_ok()));
        match fetched {
            Ok(keys) => *lock(&self.keys) = keys.into(),
            Err(reason) => warn!(reason, "failed to fetch token signing keys"),
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn fetch(url: &str, discovers_issuer: bool, tls: &SecuritySettings) -> Result<KeySet, String> {
    if let Some(path) = url.strip_prefix("file:") {
        return KeySet::parse(keystore::read_text(Path::new(path))?.as_bytes());
    }
    let body = download(url, tls, url.starts_with("https:"))?;
    // An OpenID Connect discovery document names the URL of the keys.
    let document: Value = serde_json::from_slice(&body).unwrap_or_default();
    let keys = match document["jwks_uri"].as_str() {
        Some(keys_url) => KeySet::parse(&download(keys_url, tls, url.starts_with("https:"))?)?,
        None => KeySet::parse(&body)?,
    };
    let missing = "the discovery document names no issuer; set sasl.oauthbearer.expected.issuer";
    let issuer = discovers_issuer.then(|| document["issuer"].as_str().ok_or(missing)).transpose()?;
    Ok(KeySet { issuer: issuer.map(str::to_owned), ..keys })
}

fn download(url: &str, tls: &SecuritySettings, requires_https: bool) -> Result<Vec<u8>, String> {
    let tls = tls_settings::client_config(tls).map_err(|(setting, reason)| format!("{setting}: {reason}"))?;
    let config = ureq::Agent::config_builder().https_only(requires_https);
    let agent = https::agent(config.timeout_global(Some(JWKS_FETCH_TIMEOUT)).build(), Some(tls));
    let body = (agent.get(url).call())
        .and_then(|mut response| response.body_mut().with_config().limit(KEYS_BYTES_MAX).read_to_vec());
    body.map_err(|error| explain_io_error(error.into_io()).to_string())
}

impl KeySet {
    pub(super) fn parse(json: &[u8]) -> Result<Self, String> {
        let set: Value = serde_json::from_slice(json).unwrap_or_default();
        let keys = set["keys"].as_array().ok_or("expected a JSON object with a keys array")?;
        let signing = keys.iter().filter(|key| key["use"].is_null() || key["use"] == "sig");
        Ok(Self { keys: signing.cloned().collect(), issuer: None })
    }

    /// Returns whether one of the keys verifies `signature` over `message`, for a token with this header.
    pub(super) fn verifies(&self, header: &Value, message: &[u8], signature: &[u8]) -> bool {
        let matches_key_id = |key: &&Value| header["kid"].is_null() || key["kid"] == header["kid"];
        let mut candidates = self.keys.iter().filter(matches_key_id).take(KEYS_TRIED_MAX);
        let algorithm = header["alg"].as_str().unwrap_or_default();
        candidates.any(|key| {
            (key["alg"].is_null() || key["alg"] == algorithm)
                && verify(key, algorithm, message, signature).is_some()
        })
    }
}

/// Verifies a signature according to RFC 7518 and RFC 8037. The `none` algorithm and shared-secret algorithms
/// are never accepted.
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
