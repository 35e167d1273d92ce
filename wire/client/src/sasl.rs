//! The client's side of SASL authentication (KIP-43, KIP-152) and re-authentication (KIP-368).
//!
//! A driver sends [`Mechanism::handshake`] and passes the response to [`Exchange::start`]. It then alternates between
//! [`Exchange::request`] and [`Exchange::advance`], at most twice. No other request may be sent in between.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;
use ring::rand::{SecureRandom as _, SystemRandom};
use wire::kafka::sasl_authenticate::{SaslAuthenticateRequest, SaslAuthenticateResponse};
use wire::kafka::sasl_handshake::{SaslHandshakeRequest, SaslHandshakeResponse};
use wire::kafka::{ErrorCode, Str};
use wire::scram::client::ScramClient;
use wire::scram::{Hash, to_alphanumeric};

use crate::limits::LIFETIME_MAX;

/// A SASL mechanism.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mechanism {
    /// Sends the password itself (RFC 4616).
    Plain,
    /// Proves knowledge of the password (RFC 5802).
    Scram(Hash),
    /// Sends an OAuth 2.0 access token (RFC 7628).
    OAuthBearer,
}

/// The credentials for one SASL exchange. The `Debug` output omits the secret.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    /// The mechanism to use.
    pub mechanism: Mechanism,
    /// The user name. With OAUTHBEARER it only appears in messages, because the token names the user.
    pub user: String,
    secret: String,
    /// The names and values of OAUTHBEARER extensions (KIP-342).
    pub(crate) extensions: Vec<(String, String)>,
}

/// An exchange that has a request to send.
pub struct Exchange {
    credentials: Credentials,
    scram: Option<ScramClient>,
    message: Bytes,
}

/// The state of an exchange after a response.
pub enum Step {
    /// Another round trip is needed.
    Continue(Box<Exchange>),
    /// The client is authenticated. If the session has a lifetime, it must authenticate again before that ends.
    Done(Option<Duration>),
}

/// The reason why an exchange failed. The connection cannot be used afterwards.
#[derive(Debug, PartialEq, Eq)]
pub enum SaslError {
    /// The listener does not use SASL.
    NotEnabled,
    /// The listener offers only these other mechanisms, separated by commas.
    OtherMechanisms(String),
    /// The broker returned an error.
    Rejected {
        /// The Kafka error code.
        code: i16,
        /// The broker's explanation, which can quote the credentials.
        message: Option<String>,
    },
    /// The mechanism itself failed, for example because the broker's SCRAM signature is wrong.
    Failed(String),
}

impl Mechanism {
    /// The mechanism that the tools use unless they are given one.
    pub const DEFAULT: Self = Self::Scram(Hash::Sha256);

    /// Returns the name in `sasl.mechanism`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Plain => "PLAIN",
            Self::Scram(hash) => hash.name(),
            Self::OAuthBearer => "OAUTHBEARER",
        }
    }

    /// Returns the request that opens an exchange. A listener without SASL responds with no mechanisms.
    pub fn handshake(self) -> SaslHandshakeRequest {
        SaslHandshakeRequest { mechanism: self.name().into() }
    }
}

impl FromStr for Mechanism {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        match name {
            "PLAIN" => Ok(Self::Plain),
            "OAUTHBEARER" => Ok(Self::OAuthBearer),
            _ => Hash::from_name(name).map(Self::Scram).ok_or_else(|| {
                format!(
                    "the SASL mechanism {name:.20} is not supported; use PLAIN, SCRAM-SHA-256, SCRAM-SHA-512 or \
                     OAUTHBEARER"
                )
            }),
        }
    }
}

impl Credentials {
    /// Returns the password, or `None` if the secret is a token.
    pub fn password(&self) -> Option<&str> {
        (self.mechanism != Mechanism::OAuthBearer).then_some(&self.secret)
    }

    /// Creates credentials. `secret` is the password or, for OAUTHBEARER, the token.
    pub fn new(mechanism: Mechanism, user: &str, secret: &str) -> Self {
        Self { mechanism, user: user.to_owned(), secret: secret.to_owned(), extensions: Vec::new() }
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} credentials of {}", self.mechanism.name(), self.user)
    }
}

impl Exchange {
    /// Starts an exchange, given the broker's response to the handshake.
    pub fn start(
        credentials: &Credentials,
        handshake: &SaslHandshakeResponse,
    ) -> Result<Box<Self>, SaslError> {
        if handshake.error_code == ErrorCode::IllegalSaslState.code() {
            return Err(SaslError::NotEnabled);
        }
        if handshake.error_code != 0 {
            let offered: Vec<_> = handshake.mechanisms.iter().map(Str::as_str).collect();
            return Err(SaslError::OtherMechanisms(offered.join(", ")));
        }
        let Credentials { mechanism, user, secret, extensions } = credentials;
        let mut scram = None;
        let message = match mechanism {
            Mechanism::Plain => format!("\0{user}\0{secret}"),
            Mechanism::Scram(hash) => scram.insert(ScramClient::new(*hash, user, nonce()?)).first_message(),
            Mechanism::OAuthBearer => {
                let pairs: String =
                    extensions.iter().flat_map(|(name, value)| ["\x01", name, "=", value]).collect();
                format!("n,,\x01auth=Bearer {secret}{pairs}\x01\x01")
            }
        };
        Ok(Box::new(Self { credentials: credentials.clone(), scram, message: message.into() }))
    }

    /// Returns the request to send next.
    pub fn request(&self) -> SaslAuthenticateRequest {
        SaslAuthenticateRequest { auth_bytes: self.message.clone() }
    }

    /// Handles the response to [`Self::request`]. With SCRAM, this takes milliseconds of CPU time.
    pub fn advance(mut self: Box<Self>, response: &SaslAuthenticateResponse) -> Result<Step, SaslError> {
        if response.error_code != 0 {
            let message = response.error_message.as_deref().map(str::to_owned);
            return Err(SaslError::Rejected { code: response.error_code, message });
        }
        if let Some(scram) = &mut self.scram
            && let Some(next) =
                scram.respond(&response.auth_bytes, &self.credentials.secret).map_err(SaslError::Failed)?
        {
            self.message = next.into();
            return Ok(Step::Continue(self));
        }
        // A broker rejects a token with a challenge, and not with an error code.
        if self.credentials.mechanism == Mechanism::OAuthBearer && !response.auth_bytes.is_empty() {
            return Err(SaslError::Failed(
                "the token was rejected; see the broker log for the reason".to_owned(),
            ));
        }
        let lifetime_ms = u64::try_from(response.session_lifetime_ms).ok().filter(|ms| *ms > 0);
        Ok(Step::Done(lifetime_ms.map(|ms| Duration::from_millis(ms).min(LIFETIME_MAX))))
    }
}

impl SaslError {
    /// Returns the Kafka error code that stands for this error.
    pub fn code(&self) -> i16 {
        match self {
            Self::NotEnabled => ErrorCode::IllegalSaslState.code(),
            Self::OtherMechanisms(_) => ErrorCode::UnsupportedSaslMechanism.code(),
            Self::Rejected { code, .. } => *code,
            Self::Failed(_) => ErrorCode::SaslAuthenticationFailed.code(),
        }
    }
}

fn nonce() -> Result<String, SaslError> {
    let mut bytes = [0; 32];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.map_err(|_| SaslError::Failed("the kernel supplied no random bytes".to_owned()))?;
    Ok(to_alphanumeric(&bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn credentials(mechanism: Mechanism) -> Credentials {
        Credentials::new(mechanism, "alice", "s3cret")
    }

    fn start(credentials: &Credentials) -> (Box<Exchange>, String) {
        let exchange = Exchange::start(credentials, &SaslHandshakeResponse::default()).unwrap();
        let message = String::from_utf8(exchange.request().auth_bytes.to_vec()).unwrap();
        (exchange, message)
    }

    fn response(text: &str) -> SaslAuthenticateResponse {
        SaslAuthenticateResponse { auth_bytes: text.to_owned().into(), ..Default::default() }
    }

    #[test]
    fn plain_completes_in_one_message_and_reports_a_bounded_lifetime() {
        for (session_lifetime_ms, expected) in
            [(0, None), (2000, Some(Duration::from_secs(2))), (i64::MAX, Some(LIFETIME_MAX))]
        {
            let (exchange, message) = start(&credentials(Mechanism::Plain));
            assert_eq!(message, "\0alice\0s3cret");
            let step = exchange.advance(&SaslAuthenticateResponse { session_lifetime_ms, ..response("") });
            assert!(matches!(step, Ok(Step::Done(lifetime)) if lifetime == expected));
        }
    }

    #[test]
    fn scram_uses_fresh_nonce_and_never_sends_password() {
        for hash in [Hash::Sha256, Hash::Sha512] {
            let credentials = credentials(Mechanism::Scram(hash));
            let (exchange, first) = start(&credentials);
            assert_ne!(first, start(&credentials).1);
            let nonce = first.strip_prefix("n,,n=alice,r=").unwrap();
            let step = exchange.advance(&response(&format!("r={nonce}def,s=c2FsdA==,i=4096")));
            let Ok(Step::Continue(exchange)) = step else { panic!("SCRAM needs a second round trip") };
            let proof = String::from_utf8(exchange.request().auth_bytes.to_vec()).unwrap();
            assert!(proof.starts_with(&format!("c=biws,r={nonce}def,p=")) && !proof.contains("s3cret"));
            assert!(exchange.advance(&response("v=AAAA")).is_err());
        }
    }

    #[test]
    fn bearer_sends_extensions_and_fails_on_a_challenge() {
        let extensions = vec![("pool".to_owned(), "7".to_owned())];
        let (exchange, message) = start(&Credentials { extensions, ..credentials(Mechanism::OAuthBearer) });
        assert_eq!(message, "n,,\x01auth=Bearer s3cret\x01pool=7\x01\x01");
        let step = exchange.advance(&response("invalid token s3cret"));
        assert!(matches!(step, Err(SaslError::Failed(reason)) if !reason.contains("s3cret")));
    }

    #[test]
    fn debug_output_redacts_password() {
        assert!(!format!("{:?}", credentials(Mechanism::Plain)).contains("s3cret"));
    }
}
