//! Verifies passwords against SCRAM credentials, and against hashes imported from RabbitMQ.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;

use broker_metadata::users::{Generation, Passwords};
use broker_security::limits::CRYPTO_JOBS_PER_SHARD;
use futures_channel::oneshot;
use reactor::Priority;
use reactor::resource::{ClientKey, FairSemaphore};
use ring::{digest, hmac};
use subtle::ConstantTimeEq as _;

use crate::limits::VERIFIED_PASSWORDS_MAX;

/// The length of the salt at the start of a RabbitMQ password hash.
const IMPORTED_SALT_BYTES: usize = 4;
const SHA256_ALGORITHM: &str = "rabbit_password_hashing_sha256";

/// The passwords that a shard has verified. Verifying one takes milliseconds, and every management request has one.
///
/// An entry is a keyed hash of a user's credentials and a password, so it cannot match after those have changed.
pub(crate) struct PasswordCache {
    key: OnceCell<hmac::Key>,
    /// The wrong and the correct passwords. A fleet with an outdated password repeats it without end, and guesses must
    /// not displace the correct ones.
    verified: Rc<RefCell<[Verdicts; 2]>>,
    /// Logins wait here rather than in the crypto pool, so that each can use the results of those before it.
    turns: Rc<FairSemaphore>,
}

type Entry = [u8; digest::SHA256_OUTPUT_LEN];
type Verdicts = BTreeMap<Entry, Option<Generation>>;

impl Default for PasswordCache {
    fn default() -> Self {
        Self {
            key: OnceCell::new(),
            verified: Rc::default(),
            turns: FairSemaphore::new(CRYPTO_JOBS_PER_SHARD),
        }
    }
}

impl PasswordCache {
    /// Returns which of `passwords` is `password`, if any. Unless that is known, it calls `hash` to find out.
    ///
    /// # Errors
    /// Fails if `hash` fails, or if the kernel's random numbers are unavailable.
    pub(super) async fn verify<F: Future<Output = io::Result<Option<Generation>>> + 'static>(
        &self,
        passwords: &Passwords,
        password: &[u8],
        hash: impl FnOnce(Passwords, String) -> F,
    ) -> io::Result<Option<Generation>> {
        let Some(text) = str::from_utf8(password).ok().filter(|text| !text.is_empty()) else {
            return Ok(None);
        };
        let entry = self.entry(passwords, password)?;
        let cached = || self.verified.borrow().iter().find_map(|verdicts| verdicts.get(&entry).copied());
        if let Some(matches) = cached() {
            return Ok(matches);
        }
        let turn = self.turns.acquire(ClientKey::current()).await;
        if let Some(matches) = cached() {
            return Ok(matches);
        }
        let (hashing, verified) = (hash(passwords.clone(), text.to_owned()), Rc::clone(&self.verified));
        let (done, outcome) = oneshot::channel();
        // In a long queue, the client whose turn has come is the one about to time out. A separate task keeps the
        // result for its next attempt.
        let job = async move {
            let result = hashing.await.inspect(|matches| {
                let entries = &mut verified.borrow_mut()[usize::from(matches.is_some())];
                if entries.len() >= VERIFIED_PASSWORDS_MAX {
                    entries.clear();
                }
                entries.insert(entry, *matches);
            });
            drop(turn);
            let _ = done.send(result);
        };
        reactor::spawn_with_context(reactor::scheduling_context(), Priority::Latency, "password-check", job)
            .detach();
        outcome.await.map_err(io::Error::other)?
    }

    fn entry(&self, passwords: &Passwords, password: &[u8]) -> io::Result<Entry> {
        let key = if let Some(key) = self.key.get() {
            key
        } else {
            let secret = reactor::blocking::random_bytes::<32>()?;
            self.key.get_or_init(|| hmac::Key::new(hmac::HMAC_SHA256, &secret))
        };
        let mut signing = hmac::Context::with_key(key);
        signing.update(&password.len().to_be_bytes());
        signing.update(password);
        for (_, credential) in passwords.valid() {
            signing.update(&credential.stored_key);
        }
        // The decoys of unknown users differ only in their salts. If they shared an entry, timing would reveal them.
        signing.update(&passwords.current.salt);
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

    use broker_security::auth::plain;
    use futures_util::FutureExt as _;
    use wire::scram::{Credential, Hash};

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

    /// A cache, with the number of hashes that it has requested.
    #[derive(Default)]
    struct Counting {
        cache: PasswordCache,
        hashes: std::cell::Cell<usize>,
    }

    impl Counting {
        async fn verify(&self, stored: &str, sent: &str) -> bool {
            let salted = Hash::Sha256.salt_password(stored, b"salt", NonZeroU32::MIN);
            let current = Credential::new(Hash::Sha256, b"salt", NonZeroU32::MIN, &salted);
            let hash = |passwords: Passwords, text: String| {
                self.hashes.update(|count| count + 1);
                std::future::ready(Ok(plain::identify(&passwords, &text)))
            };
            let passwords = Passwords { current, old: None };
            self.cache.verify(&passwords, sent.as_bytes(), hash).await.unwrap().is_some()
        }
    }

    #[test]
    fn cached_password_does_not_match_a_changed_credential() {
        let run = || async {
            let cache = Counting::default();
            for _ in 0..2 {
                assert!(cache.verify("old", "old").await);
                assert!(!cache.verify("old", "new").await);
                assert!(!cache.verify("new", "old").await);
            }
            assert_eq!(cache.hashes.get(), 3);
        };
        reactor::Builder::new("test").run(run).unwrap();
    }

    #[test]
    fn identical_logins_share_a_hash_even_if_its_client_has_left() {
        let run = || async {
            for sent in ["right", "wrong"] {
                let cache = Counting::default();
                for _ in 0..CRYPTO_JOBS_PER_SHARD {
                    assert_eq!(cache.verify("right", sent).now_or_never(), None);
                }
                let results =
                    futures_util::future::join_all((0..20).map(|_| cache.verify("right", sent))).await;
                assert_eq!(results, [sent == "right"; 20]);
                assert_eq!(cache.hashes.get(), CRYPTO_JOBS_PER_SHARD);
            }
        };
        reactor::Builder::new("test").run(run).unwrap();
    }
}
