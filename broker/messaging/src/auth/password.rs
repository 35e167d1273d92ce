//! Verifies passwords against SCRAM credentials, and against hashes imported from RabbitMQ.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeSet;
use std::io;
use std::rc::Rc;

use broker_security::auth::crypto_pool::CryptoPool;
use broker_security::limits::CRYPTO_JOBS_PER_SHARD;
use reactor::resource::{ClientKey, FairSemaphore};
use ring::{digest, hmac};
use subtle::ConstantTimeEq as _;
use wire::scram::Credential;

use crate::limits::VERIFIED_PASSWORDS_MAX;

/// The length of the salt at the start of a RabbitMQ password hash.
const IMPORTED_SALT_BYTES: usize = 4;
const SHA256_ALGORITHM: &str = "rabbit_password_hashing_sha256";

/// The passwords that a shard has verified. Verifying one takes milliseconds, and every management request has one.
///
/// An entry is a keyed hash of a credential and its password, so it cannot match after the credential has changed.
pub(crate) struct PasswordCache {
    key: OnceCell<hmac::Key>,
    /// The wrong and the correct passwords. A fleet with an outdated password repeats it without end, and guesses must
    /// not displace the correct ones.
    verified: RefCell<[BTreeSet<Entry>; 2]>,
    /// Logins wait here rather than in the crypto pool, so that each can use the results of those before it.
    turns: Rc<FairSemaphore>,
}

type Entry = [u8; digest::SHA256_OUTPUT_LEN];

impl Default for PasswordCache {
    fn default() -> Self {
        Self {
            key: OnceCell::new(),
            verified: RefCell::default(),
            turns: FairSemaphore::new(CRYPTO_JOBS_PER_SHARD),
        }
    }
}

impl PasswordCache {
    /// Returns whether the credential was derived from `password`.
    ///
    /// # Errors
    /// Fails if the crypto thread or the kernel's random numbers are unavailable.
    pub(super) async fn verify(
        &self,
        pool: &CryptoPool,
        credential: &Credential,
        password: &[u8],
    ) -> io::Result<bool> {
        let Some(text) = str::from_utf8(password).ok().filter(|text| !text.is_empty()) else {
            return Ok(false);
        };
        let hash = || {
            let (credential, text) = (credential.clone(), text.to_owned());
            pool.run(move || credential.verify_password(&text))
        };
        self.get_or_compute(self.entry(credential, password)?, hash).await
    }

    async fn get_or_compute<F: Future<Output = io::Result<bool>>>(
        &self,
        entry: Entry,
        hash: impl FnOnce() -> F,
    ) -> io::Result<bool> {
        let cached = || {
            [true, false]
                .into_iter()
                .find(|matches| self.verified.borrow()[usize::from(*matches)].contains(&entry))
        };
        if let Some(matches) = cached() {
            return Ok(matches);
        }
        let _turn = self.turns.acquire(ClientKey::current()).await;
        if let Some(matches) = cached() {
            return Ok(matches);
        }
        let matches = hash().await?;
        let entries = &mut self.verified.borrow_mut()[usize::from(matches)];
        if entries.len() >= VERIFIED_PASSWORDS_MAX {
            entries.clear();
        }
        entries.insert(entry);
        Ok(matches)
    }

    fn entry(&self, credential: &Credential, password: &[u8]) -> io::Result<Entry> {
        let key = if let Some(key) = self.key.get() {
            key
        } else {
            let secret = reactor::blocking::random_bytes::<32>()?;
            self.key.get_or_init(|| hmac::Key::new(hmac::HMAC_SHA256, &secret))
        };
        let mut signing = hmac::Context::with_key(key);
        signing.update(&password.len().to_be_bytes());
        signing.update(password);
        signing.update(&credential.stored_key);
        // The decoys of unknown users differ only in their salts. If they shared an entry, timing would reveal them.
        signing.update(&credential.salt);
        signing.sign().as_ref().try_into().map_err(io::Error::other)
    }
}

/// Hashes a password as RabbitMQ does, and returns the name of the algorithm with the hash.
pub(crate) fn rabbitmq_hash(password: &str) -> io::Result<(String, Vec<u8>)> {
    let salt = &reactor::blocking::random_bytes::<IMPORTED_SALT_BYTES>()?[..];
    let hash = digest::digest(&digest::SHA256, &[salt, password.as_bytes()].concat());
    Ok((SHA256_ALGORITHM.to_owned(), [salt, hash.as_ref()].concat()))
}

/// Returns whether `password` matches a RabbitMQ hash, which is a salt followed by the digest of the salt and the
/// password. As in RabbitMQ, an empty password never matches. Neither does a hash of the obsolete MD5 algorithm.
pub(super) fn matches_imported_hash(algorithm: &str, hash: &[u8], password: &[u8]) -> bool {
    let algorithm = match algorithm {
        SHA256_ALGORITHM => &digest::SHA256,
        "rabbit_password_hashing_sha512" => &digest::SHA512,
        _ => return false,
    };
    let Some((salt, expected)) = hash.split_at_checked(IMPORTED_SALT_BYTES) else { return false };
    let actual = digest::digest(algorithm, &[salt, password].concat());
    !password.is_empty() && bool::from(actual.as_ref().ct_eq(expected))
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;

    use broker_config::ids::ShardId;
    use wire::scram::Hash;

    use super::*;

    #[test]
    fn imported_hash_matches_only_its_password_and_algorithm() {
        let sha256 = "rabbit_password_hashing_sha256";
        let hash = b"\x90\x8d\xc6\x0a\xa5\xb9\x24\xb3\x09\x6b\x88\x97\xd6\x5a\x3b\x5f\x80\xfa\
                     \x5d\xb6\x2a\x94\xb8\x31\x22\xcd\xf4\xf8\xfe\xad\x10\xd5\x15\xd8\xf3\x91";
        assert!(matches_imported_hash(sha256, hash, b"test12"));
        assert!(!matches_imported_hash(sha256, hash, b"test13"));
        assert!(!matches_imported_hash("rabbit_password_hashing_sha512", hash, b"test12"));
        for length in 0..hash.len() {
            assert!(!matches_imported_hash(sha256, &hash[..length], b"test12"));
        }
    }

    #[test]
    fn cached_password_does_not_match_a_changed_credential() {
        let credential = |password| {
            let salted = Hash::Sha256.salt_password(password, b"salt", NonZeroU32::MIN);
            Credential::new(Hash::Sha256, b"salt", NonZeroU32::MIN, &salted)
        };
        let run = move || async move {
            let (cache, pool) = (PasswordCache::default(), CryptoPool::for_shard(ShardId(0)));
            let (old, new) = (credential("old"), credential("new"));
            for _ in 0..2 {
                assert!(cache.verify(&pool, &old, b"old").await.unwrap());
                assert!(!cache.verify(&pool, &old, b"new").await.unwrap());
                assert!(!cache.verify(&pool, &new, b"old").await.unwrap());
            }
            assert_eq!(cache.verified.borrow().each_ref().map(BTreeSet::len), [2, 1]);
        };
        reactor::Builder::new("test").run(run).unwrap();
    }

    #[test]
    fn concurrent_identical_logins_share_their_hash() {
        let run = || async {
            for is_correct in [true, false] {
                let (cache, hashes) = (PasswordCache::default(), std::cell::Cell::new(0));
                let hash = || async {
                    hashes.set(hashes.get() + 1);
                    reactor::sleep(std::time::Duration::from_millis(1)).await;
                    Ok(is_correct)
                };
                let logins = (0..20).map(|_| cache.get_or_compute(Entry::default(), hash));
                let results = futures_util::future::join_all(logins).await;
                assert!(results.into_iter().all(|result| result.unwrap() == is_correct));
                assert!(hashes.get() <= CRYPTO_JOBS_PER_SHARD, "{hashes:?}");
            }
        };
        reactor::Builder::new("test").run(run).unwrap();
    }
}
