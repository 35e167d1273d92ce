//! Client side of the SASL mechanisms PLAIN and SCRAM (KIP-43, KIP-152).

use std::fmt;

use bytes::Bytes;
use ring::rand::{SecureRandom as _, SystemRandom};
use wire::scram::Hash;
use wire::scram::client::ScramClient;

/// A SASL mechanism.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Mechanism {
    /// Sends the password in clear text; use it only over TLS.
    #[value(name = "PLAIN")]
    Plain,
    #[value(name = "SCRAM-SHA-256")]
    ScramSha256,
    #[value(name = "SCRAM-SHA-512")]
    ScramSha512,
}

impl Mechanism {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Plain => "PLAIN",
            Self::ScramSha256 => "SCRAM-SHA-256",
            Self::ScramSha512 => "SCRAM-SHA-512",
        }
    }
}

/// A password that is redacted in `Debug` output.
#[derive(Clone)]
pub(crate) struct Secret(String);

impl Secret {
    pub(crate) fn new(text: String) -> Self {
        Self(text)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// The SASL mechanism, user name and password.
#[derive(Clone, Debug)]
pub(crate) struct Credentials {
    pub(crate) mechanism: Mechanism,
    pub(crate) user: String,
    pub(crate) password: Secret,
}

/// The state of one SASL exchange.
pub(crate) struct Exchange<'l> {
    credentials: &'l Credentials,
    scram: Option<ScramClient>,
}

impl Credentials {
    pub(crate) fn begin(&self) -> Exchange<'_> {
        self.begin_with(nonce())
    }

    fn begin_with(&self, nonce: String) -> Exchange<'_> {
        let scram = |hash| ScramClient::new(hash, &self.user, nonce);
        let scram = match self.mechanism {
            Mechanism::Plain => None,
            Mechanism::ScramSha256 => Some(scram(Hash::Sha256)),
            Mechanism::ScramSha512 => Some(scram(Hash::Sha512)),
        };
        Exchange { credentials: self, scram }
    }
}

impl Exchange<'_> {
    /// Returns the client's first message.
    pub(crate) fn initial_response(&self) -> Bytes {
        let Credentials { user, password, .. } = self.credentials;
        match &self.scram {
            Some(scram) => scram.first_message().into(),
            // RFC 4616, with an empty authorization identity.
            None => format!("\0{user}\0{}", password.0).into(),
        }
    }

    /// Returns the response to the broker's challenge, or `None` if the exchange is complete.
    pub(crate) fn respond(&mut self, challenge: &[u8]) -> Result<Option<Bytes>, String> {
        match &mut self.scram {
            Some(scram) => Ok(scram.respond(challenge, &self.credentials.password.0)?.map(Bytes::from)),
            None => Ok(None),
        }
    }
}

/// Returns a SCRAM nonce of random lowercase letters. Falls back to the current time if the kernel's RNG
/// fails, which is acceptable because the nonce only protects the load generator's own authentication.
fn nonce() -> String {
    let mut bytes = [0_u8; 24];
    if SystemRandom::new().fill(&mut bytes).is_err() {
        bytes[..8].copy_from_slice(&reactor::now().as_ns().to_be_bytes());
    }
    bytes.iter().map(|byte| char::from(b'a' + byte % 26)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn credentials(mechanism: Mechanism) -> Credentials {
        Credentials { mechanism, user: "alice".to_owned(), password: Secret::new("s3cret".to_owned()) }
    }

    #[test]
    fn plain_completes_in_one_message() {
        let credentials = credentials(Mechanism::Plain);
        let mut exchange = credentials.begin();
        assert_eq!(exchange.initial_response(), &b"\0alice\0s3cret"[..]);
        assert_eq!(exchange.respond(b""), Ok(None));
    }

    #[test]
    fn scram_uses_fresh_nonce_and_never_sends_password() {
        for mechanism in [Mechanism::ScramSha256, Mechanism::ScramSha512] {
            let credentials = credentials(mechanism);
            let (mut exchange, other) = (credentials.begin_with("abc".to_owned()), credentials.begin());
            assert_eq!(exchange.initial_response(), &b"n,,n=alice,r=abc"[..]);
            assert_ne!(other.initial_response(), credentials.begin().initial_response());
            let proof = exchange.respond(b"r=abcdef,s=c2FsdA==,i=4096").unwrap().unwrap();
            assert!(
                proof.starts_with(b"c=biws,r=abcdef,p=")
                    && !proof.windows(6).any(|window| window == b"s3cret")
            );
            assert!(exchange.respond(b"v=AAAA").is_err());
        }
    }

    #[test]
    fn debug_output_redacts_password() {
        assert!(!format!("{:?}", credentials(Mechanism::Plain)).contains("s3cret"));
    }
}
