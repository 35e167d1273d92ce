//! SASL/PLAIN (RFC 4616), with users defined in Kafka's `sasl.jaas.config` format.

use std::collections::BTreeMap;

use regex::Regex;
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq as _;

/// The statically configured users. Passwords are stored as hashes, so that comparing them reveals nothing
/// about their length.
#[derive(Default)]
pub struct StaticUsers(BTreeMap<String, [u8; 32]>);

impl StaticUsers {
    /// Parses a JAAS entry such as `Module required user_alice="secret" user_bob="other";`. Returns `None` if
    /// it is malformed.
    pub(super) fn parse(jaas: &str) -> Option<Self> {
        let head = Regex::new(r"^\s*[\w.$]+\s+(?i:required|requisite|sufficient|optional)\b").ok()?;
        let word = r#"("(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'|[^\s"'=;]+)"#;
        let (option, escape) =
            (Regex::new(&format!(r"^\s*{word}\s*=\s*{word}")).ok()?, Regex::new(r"\\(.)").ok()?);
        let unquote = |word: &str| match word.strip_prefix(['"', '\'']) {
            Some(quoted) => escape.replace_all(&quoted[..quoted.len() - 1], "$1").into_owned(),
            None => word.to_owned(),
        };
        let (mut rest, mut users) = (&jaas[head.find(jaas)?.end()..], BTreeMap::new());
        while rest.trim() != ";" {
            let found = option.captures(rest)?;
            if let Some(user) = unquote(&found[1]).strip_prefix("user_") {
                users.insert(user.to_owned(), Sha256::digest(unquote(&found[2])).into());
            }
            rest = &rest[found[0].len()..];
        }
        Some(Self(users))
    }

    /// Returns whether `password` is correct for `user`, or `None` if the user is not configured.
    pub fn check(&self, user: &str, password: &str) -> Option<bool> {
        self.0.get(user).map(|hash| hash.ct_eq(&Sha256::digest(password)).into())
    }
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

    #[test]
    fn users_are_parsed_from_user_prefixed_options() {
        let jaas = r#"a.PlainLoginModule required username="x" password="y" user_ann="a \"b\";" user_bob = 'c' "user_d@e"=f ;"#;
        let users = StaticUsers::parse(jaas).unwrap();
        let attempts = [("ann", "a \"b\";"), ("bob", "c"), ("d@e", "f"), ("ann", "c"), ("x", "y")];
        assert_eq!(
            attempts.map(|(user, password)| users.check(user, password)),
            [Some(true), Some(true), Some(true), Some(false), None]
        );
        for broken in ["", "M required", "M user_a=b;", "M required user_a=\"b;", "M required a=b; c"] {
            assert!(StaticUsers::parse(broken).is_none(), "{broken}");
        }
    }

    #[test]
    fn malformed_message_or_foreign_authzid_is_rejected() {
        assert_eq!([parse(b"\0a\0b"), parse(b"a\0a\0b")], [Ok(("a", "b")); 2]);
        for rejected in [&b"root\0a\0b"[..], b"\0a\0", b"\0\0b", b"\0a\0b\0", b"", b"\0\xff\0b"] {
            assert!(parse(rejected).is_err(), "{rejected:?}");
        }
    }
}
