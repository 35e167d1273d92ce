//! SASL/PLAIN (RFC 4616), with stored users or those defined in Kafka's `sasl.jaas.config` format.

use std::collections::BTreeMap;

use broker_metadata::users::{Generation, Passwords};
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq as _;
use wire::scram::Credential;
use wire_properties::jaas::{JaasEntry, LoginModule};

use super::fingerprints;

/// The statically configured users. Passwords are stored as hashes, so that comparing them reveals nothing
/// about their length.
pub struct StaticUsers {
    hashes: BTreeMap<String, [u8; 32]>,
    /// Covers all names and passwords.
    pub(super) digest: fingerprints::Digest,
}

impl StaticUsers {
    /// Takes the users from the `user_NAME="PASSWORD"` options of a `PlainLoginModule`.
    pub(super) fn from_jaas(entry: Option<JaasEntry>) -> Self {
        let entry = entry.filter(|entry| entry.module == LoginModule::Plain);
        let user = |(name, password): (String, String)| {
            Some((name.strip_prefix("user_")?.to_owned(), Sha256::digest(password).into()))
        };
        let hashes: BTreeMap<String, [u8; 32]> =
            entry.into_iter().flat_map(|entry| entry.options).filter_map(user).collect();
        let digest = fingerprints::Digest::of(hashes.iter().flat_map(|(name, hash)| [name.as_bytes(), hash]));
        Self { hashes, digest }
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.hashes.keys().map(String::as_str)
    }

    /// Returns whether `password` is correct for `user`, or `None` if the user is not configured.
    pub fn check(&self, user: &str, password: &str) -> Option<bool> {
        self.hashes.get(user).map(|hash| hash.ct_eq(&Sha256::digest(password)).into())
    }
}

/// Returns which of a user's stored passwords `password` is, if any. This takes milliseconds, however many there are.
pub fn identify(passwords: &Passwords, password: &str) -> Option<Generation> {
    let Credential { hash, salt, iterations, .. } = &passwords.current;
    let sent = Credential::new(*hash, salt, *iterations, &hash.salt_password(password, salt, *iterations));
    let found = passwords.valid().find(|(_, stored)| stored.stored_key.ct_eq(&sent.stored_key).into());
    found.map(|(generation, _)| generation)
}

/// Extracts the user name and password from a client message. The error messages match Kafka's.
pub fn parse(message: &[u8]) -> Result<(&str, &str), &'static str> {
    let parts: Vec<&str> = std::str::from_utf8(message).unwrap_or_default().splitn(4, '\0').collect();
    match parts[..] {
        [_, "", _] => Err("Authentication failed: username not specified"),
        [_, _, ""] => Err("Authentication failed: password not specified"),
        [authzid, user, password] if authzid.is_empty() || authzid == user => Ok((user, password)),
        [_, _, _] => {
            Err("Authentication failed: Client requested an authorization id that is different from username")
        }
        _ => Err("Invalid SASL/PLAIN response: expected 3 tokens"),
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    fn users(jaas: &str) -> StaticUsers {
        StaticUsers::from_jaas(Some(JaasEntry::parse(jaas).unwrap()))
    }

    #[test]
    fn users_are_parsed_from_user_prefixed_options() {
        let jaas = r#"PlainLoginModule required username="x" password="y" user_ann="a \"b\";" user_bob = 'c' "user_d@e"=f ;"#;
        let users = users(jaas);
        let attempts = [("ann", "a \"b\";"), ("bob", "c"), ("d@e", "f"), ("ann", "c"), ("x", "y")];
        assert_eq!(
            attempts.map(|(user, password)| users.check(user, password)),
            [Some(true), Some(true), Some(true), Some(false), None]
        );
    }

    #[test]
    fn other_login_modules_define_no_users() {
        assert_eq!(users("ScramLoginModule required user_a=b;").check("a", "b"), None);
    }

    #[test]
    fn malformed_message_or_foreign_authzid_is_rejected() {
        assert_eq!([parse(b"\0a\0b"), parse(b"a\0a\0b")], [Ok(("a", "b")); 2]);
        for rejected in [&b"root\0a\0b"[..], b"\0a\0", b"\0\0b", b"\0a\0b\0", b"", b"\0\xff\0b"] {
            assert!(parse(rejected).is_err(), "{rejected:?}");
        }
    }
}
