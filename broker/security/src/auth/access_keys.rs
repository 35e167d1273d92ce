//! The access keys with which RocketMQ clients sign their requests.
//!
//! Verifying an HMAC needs the secret itself, which a SCRAM credential does not yield. The secrets therefore come from a
//! file on each node, and never enter the metadata or its backups.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use broker_config::rocketmq::read_credentials;
use ring::hmac;
use subtle::ConstantTimeEq as _;

use crate::limits::SIGNED_BYTES_PER_STEP;

use super::fingerprints::Digest;

/// The reloadable contents of `rocketmq.credentials.file`.
pub struct AccessKeys {
    path: PathBuf,
    /// The lock is held only to clone or replace the `Arc`. A connection keeps its [`SecretKey`], so that valid requests
    /// do not take it.
    current: Mutex<Arc<Secrets>>,
}

struct Secrets {
    generation: u64,
    by_user: BTreeMap<String, String>,
    digest: Digest,
}

/// The key that verifies the signatures of one user.
pub struct SecretKey {
    key: hmac::Key,
    is_known: bool,
}

impl AccessKeys {
    /// Reads the file. The error is the reason, without the path.
    pub(super) fn open(path: &str) -> Result<Self, String> {
        let path = PathBuf::from(path);
        let secrets = Secrets::new(0, read_credentials(&path)?);
        Ok(Self { path, current: Mutex::new(Arc::new(secrets)) })
    }

    /// Reads the file again, and returns whether it has changed. A failure keeps the previous secrets.
    pub(super) fn reload(&self) -> Result<bool, String> {
        let (by_user, old) = (read_credentials(&self.path)?, self.current());
        let has_changed = by_user != old.by_user;
        if has_changed {
            let new = Arc::new(Secrets::new(old.generation + 1, by_user));
            *self.current.lock().unwrap_or_else(PoisonError::into_inner) = new;
        }
        Ok(has_changed)
    }

    /// Returns the number of changes since startup.
    pub fn generation(&self) -> u64 {
        self.current().generation
    }

    /// Returns whether `user` is an access key.
    pub fn contains(&self, user: &str) -> bool {
        self.current().by_user.contains_key(user)
    }

    /// Returns the access keys in order.
    pub fn users(&self) -> Vec<String> {
        self.current().by_user.keys().cloned().collect()
    }

    /// Returns the secret key of `user`. An unknown user gets one that takes the usual time to reject every signature.
    pub fn secret_of(&self, user: &str) -> SecretKey {
        SecretKey::new(self.current().by_user.get(user).map(String::as_str))
    }

    /// Returns the secret key of `user` as text, for a proxy that verifies signatures itself.
    pub fn reveal(&self, user: &str) -> Option<String> {
        self.current().by_user.get(user).cloned()
    }

    pub(super) fn digest(&self) -> Digest {
        self.current().digest
    }

    fn current(&self) -> Arc<Secrets> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Secrets {
    fn new(generation: u64, by_user: BTreeMap<String, String>) -> Self {
        let digest =
            Digest::of(by_user.iter().flat_map(|(user, secret)| [user.as_bytes(), secret.as_bytes()]));
        Self { generation, by_user, digest }
    }
}

impl SecretKey {
    fn new(secret: Option<&str>) -> Self {
        let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret.unwrap_or_default().as_bytes());
        Self { key, is_known: secret.is_some() }
    }

    /// Returns whether `signature` is the HMAC-SHA1 (RFC 2104) of the concatenated `parts`, in Base64. Yields during
    /// long parts.
    pub async fn verifies(&self, parts: &[&[u8]], signature: &str) -> bool {
        let mut state = hmac::Context::with_key(&self.key);
        for part in parts {
            for step in part.chunks(SIGNED_BYTES_PER_STEP) {
                state.update(step);
                if step.len() == SIGNED_BYTES_PER_STEP {
                    reactor::yield_if_needed().await;
                }
            }
        }
        bool::from(STANDARD.encode(state.sign()).as_bytes().ct_eq(signature.as_bytes())) && self.is_known
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_secret_of_a_known_user_verifies() {
        let run = || async {
            // Test case 2 of RFC 2202.
            let (key, signature) = (SecretKey::new(Some("Jefe")), "7/zfauXrL6LSdBbV8YTfnCWafHk=");
            let parts = ["what do ya want ", "for nothing?"].map(str::as_bytes);
            assert!(key.verifies(&parts, signature).await);
            assert!(!key.verifies(&parts[..1], signature).await && !key.verifies(&parts, "").await);
            let with_empty_secret = "+9sdGxiqbAgyS31ktx+3Y3BpDh0=";
            assert!(SecretKey::new(Some("")).verifies(&[], with_empty_secret).await);
            assert!(!SecretKey::new(None).verifies(&[], with_empty_secret).await);
        };
        reactor::Builder::new("test").run(run).unwrap();
    }
}
