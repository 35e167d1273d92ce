//! SASL/PLAIN (RFC 4616), and the users that Kafka's `sasl.jaas.config` names for it.

use std::collections::BTreeMap;

use regex::Regex;
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq as _;

/// With hashes of their passwords, which are compared in a time that tells no length.
#[derive(Default)]
pub struct Users(BTreeMap<String, [u8; 32]>);

impl Users {
    /// Of `Module required user_alice="secret" user_bob="other";`. None of another text.
    pub(super) fn parse(jaas: &str) -> Option<Self> {
        let head = Regex::new(r"^\s*[\w.$]+\s+(?i:required|requisite|sufficient|optional)\b").ok()?;
        let word = r#"("(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'|[^\s"'=;]+)"#;
        let (option, escape) =
            (Regex::new(&format!(r"^\s*{word}\s*=\s*{word}")).ok()?, Regex::new(r"\\(.)").ok()?);
        let text = |word: &str| match word.strip_prefix(['"', '\'']) {
            Some(quoted) => escape.replace_all(&quoted[..quoted.len() - 1], "$1").into_owned(),
            None => word.to_owned(),
        };
        let (mut rest, mut users) = (&jaas[head.find(jaas)?.end()..], BTreeMap::new());
        while rest.trim() != ";" {
            let found = option.captures(rest)?;
            if let Some(user) = text(&found[1]).strip_prefix("user_") {
                users.insert(user.to_owned(), Sha256::digest(text(&found[2])).into());
            }
            rest = &rest[found[0].len()..];
        }
        Some(Self(users))
    }

    /// Whether this is his password; none of who is not among them.
    pub fn check(&self, user: &str, password: &str) -> Option<bool> {
        self.0.get(user).map(|known| known.ct_eq(&Sha256::digest(password)).into())
    }
}

/// User and password of a client's message; else Kafka's sentence.
pub fn parse(message: &[u8]) -> Result<(&str, &str), &'static str> {
    let parts: Vec<&str> = std::str::from_utf8(message).unwrap_or_default().splitn(4, '\0').collect();
    match parts[..] {
        [_, "", _] => Err("Authentication failed: username not specified"),
        [_, _, ""] => Err("Authentication failed: password not specified"),
        [acts_as, user, password] if acts_as.is_empty() || acts_as == user => Ok((user, password)),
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
    fn users_are_the_options_that_begin_with_user() {
        let jaas = r#"a.PlainLoginModule required username="x" password="y" user_ann="a \"b\";" user_bob = 'c' "user_d@e"=f ;"#;
        let users = Users::parse(jaas).unwrap();
        let tried = [("ann", "a \"b\";"), ("bob", "c"), ("d@e", "f"), ("ann", "c"), ("x", "y")];
        assert_eq!(
            tried.map(|(user, password)| users.check(user, password)),
            [Some(true), Some(true), Some(true), Some(false), None]
        );
        for broken in ["", "M required", "M user_a=b;", "M required user_a=\"b;", "M required a=b; c"] {
            assert!(Users::parse(broken).is_none(), "{broken}");
        }
    }

    #[test]
    fn nobody_acts_as_another() {
        assert_eq!([parse(b"\0a\0b"), parse(b"a\0a\0b")], [Ok(("a", "b")); 2]);
        for refused in [&b"root\0a\0b"[..], b"\0a\0", b"\0\0b", b"\0a\0b\0", b"", b"\0\xff\0b"] {
            assert!(parse(refused).is_err(), "{refused:?}");
        }
    }
}
