//! SCRAM (RFC 5802, RFC 7677, KIP-84): a client proves that it knows a password without sending it, and the broker that it knows what was made of
//! it. As in Kafka there is no channel binding, and texts are not normalised. Chance comes from the caller.

pub mod client;
pub mod server;

use std::num::NonZeroU32;

use ring::{digest, hmac, pbkdf2};
use subtle::ConstantTimeEq as _;

/// Of a credential, as in Kafka.
pub const ITERATIONS_MIN: NonZeroU32 = NonZeroU32::new(4_096).unwrap();
/// The same.
pub const ITERATIONS_MAX: NonZeroU32 = NonZeroU32::new(16_384).unwrap();
/// Of a salt, as Kafka's tools mostly make it.
pub const SALT_BYTES: usize = 25;
/// Of any.
pub const SALT_BYTES_MAX: usize = 128;

/// The hash that a mechanism is built on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hash {
    /// SCRAM-SHA-256.
    Sha256 = 1,
    /// SCRAM-SHA-512.
    Sha512 = 2,
}

/// What a broker keeps of a password.
#[derive(Clone, PartialEq, Eq)]
pub struct Credential {
    /// Of its mechanism.
    pub hash: Hash,
    /// Told to whoever names the user.
    pub salt: Vec<u8>,
    /// The same.
    pub iterations: NonZeroU32,
    /// Checks the client's proof.
    pub stored_key: Vec<u8>,
    /// Makes the broker's.
    pub server_key: Vec<u8>,
}

impl Hash {
    /// Both.
    pub const ALL: [Self; 2] = [Self::Sha256, Self::Sha512];

    /// Of its mechanism.
    pub fn name(self) -> &'static str {
        match self {
            Self::Sha256 => "SCRAM-SHA-256",
            Self::Sha512 => "SCRAM-SHA-512",
        }
    }

    /// By that.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|hash| hash.name() == name)
    }

    /// The number of its mechanism (KIP-554).
    pub fn code(self) -> i8 {
        self as i8
    }

    /// By that.
    pub fn of_code(code: i8) -> Option<Self> {
        Self::ALL.into_iter().find(|hash| hash.code() == code)
    }

    /// Of what it gives.
    pub fn bytes(self) -> usize {
        self.algorithms().0.digest_algorithm().output_len()
    }

    /// `SaltedPassword`. Takes milliseconds.
    pub fn salted(self, password: &str, (salt, iterations): (&[u8], NonZeroU32)) -> Vec<u8> {
        let mut salted = vec![0; self.bytes()];
        pbkdf2::derive(self.algorithms().1, iterations, salt, password.as_bytes(), &mut salted);
        salted
    }

    fn algorithms(self) -> (hmac::Algorithm, pbkdf2::Algorithm) {
        match self {
            Self::Sha256 => (hmac::HMAC_SHA256, pbkdf2::PBKDF2_HMAC_SHA256),
            Self::Sha512 => (hmac::HMAC_SHA512, pbkdf2::PBKDF2_HMAC_SHA512),
        }
    }

    fn sign(self, key: &[u8], text: &str) -> Vec<u8> {
        hmac::sign(&hmac::Key::new(self.algorithms().0, key), text.as_bytes()).as_ref().to_vec()
    }

    fn digest(self, bytes: &[u8]) -> Vec<u8> {
        digest::digest(self.algorithms().0.digest_algorithm(), bytes).as_ref().to_vec()
    }

    fn client_key(self, salted: &[u8]) -> Vec<u8> {
        self.sign(salted, "Client Key")
    }
}

impl Credential {
    /// Of a password that is [salted](Hash::salted).
    pub fn new(hash: Hash, (salt, iterations): (&[u8], NonZeroU32), salted: &[u8]) -> Self {
        let (stored_key, server_key) =
            (hash.digest(&hash.client_key(salted)), hash.sign(salted, "Server Key"));
        Self { hash, salt: salt.to_vec(), iterations, stored_key, server_key }
    }

    /// One that no password fits, always the same for a secret and a user, with a salt and iterations `like` those of another.
    pub fn decoy(hash: Hash, (secret, user): (&[u8], &str), like: Option<&Self>) -> Self {
        let mut salt =
            [0, 1].map(|half| Hash::Sha512.sign(secret, &format!("{half}{}{user}", hash.name()))).concat();
        salt.truncate(like.map_or(SALT_BYTES, |like| like.salt.len()));
        if like.is_none_or(|like| like.salt.is_ascii()) {
            salt = printable(&salt).into_bytes();
        }
        let (iterations, key) = (like.map_or(ITERATIONS_MIN, |like| like.iterations), vec![0; hash.bytes()]);
        Self { hash, salt, iterations, stored_key: key.clone(), server_key: key }
    }

    /// Whether it was made of this password. Takes milliseconds.
    pub fn fits(&self, password: &str) -> bool {
        self.is_of(&self.hash.client_key(&self.hash.salted(password, (&self.salt, self.iterations))))
    }

    fn is_of(&self, client_key: &[u8]) -> bool {
        self.hash.digest(client_key).ct_eq(&self.stored_key).into()
    }

    /// Makes the proof of a client's key, and the key of its proof.
    fn masked(&self, bytes: &[u8], signed: &str) -> Vec<u8> {
        bytes.iter().zip(self.hash.sign(&self.stored_key, signed)).map(|(byte, mask)| byte ^ mask).collect()
    }
}

/// A digit or a small letter for each byte, with five bits of its chance: for nonces, salts and passwords.
pub fn printable(chance: &[u8]) -> String {
    chance.iter().filter_map(|byte| char::from_digit(u32::from(byte % 36), 36)).collect()
}
