//! Runs the message exchange of one SASL mechanism, from the client's first message to the outcome.
//!
//! The checks themselves are pure functions in `broker_security::auth` and `wire::scram`. This module looks up
//! credentials and keys, and moves expensive work off the reactor thread.

use std::sync::Arc;
use std::time::Duration;

use broker_metadata::users::Generation;
use broker_security::auth::jwks::KeySource;
use broker_security::auth::listener_security::Mechanism;
use broker_security::auth::oauth::{self, TokenValidator};
use broker_security::auth::plain::{self, StaticUsers};
use bytes::Bytes;
use wire::scram::server::{Challenge, ClientFirst};
use wire::scram::{self, Hash};

use crate::context::Context;

const INVALID_TOKEN: &str = r#"{"status":"invalid_token"}"#;

/// The state of a SASL exchange: the message that the client must send next.
pub(super) enum Exchange<'a> {
    Initial(&'a Mechanism),
    Proof(Box<Challenge>),
    /// The client's acknowledgement that its token was rejected (RFC 7628, section 3.2.3). Holds the reason.
    ErrorAck(oauth::Rejection),
}

/// The outcome of processing one message.
pub(super) enum Step<'a> {
    Next(Exchange<'a>),
    /// Authentication succeeded for this user. The duration is the remaining lifetime of the credential, if
    /// it expires.
    Authenticated(String, Option<Duration>),
}

/// A failed authentication.
pub struct Failure {
    /// The message for the client, worded as in Kafka.
    pub client_message: String,
    /// The reason for the broker's log.
    pub reason: String,
}

impl<T: std::fmt::Display> From<T> for Failure {
    fn from(text: T) -> Self {
        Self { client_message: text.to_string(), reason: text.to_string() }
    }
}

impl<'a> Exchange<'a> {
    /// Processes a client message, and returns the next step with the bytes to send back.
    pub(super) async fn process(
        self,
        context: &Context,
        message: Bytes,
    ) -> Result<(Step<'a>, Bytes), Failure> {
        match self {
            Self::Initial(Mechanism::Plain(users)) => {
                Ok((Step::Authenticated(check_password(context, users, &message).await?, None), Bytes::new()))
            }
            Self::Initial(Mechanism::Scram(hash)) => {
                let first = ClientFirst::parse(&message)
                    .ok_or_else(|| scram_failure(*hash, "invalid SCRAM client-first message".to_owned()))?;
                let passwords = context.shard.image().users().passwords_or_decoy(&first.user, Some(*hash));
                let (challenge, response) = first.challenge(
                    passwords.current,
                    &scram::to_alphanumeric(&reactor::blocking::random_bytes::<32>()?),
                );
                Ok((Step::Next(Self::Proof(Box::new(challenge))), response.into()))
            }
            Self::Proof(mut challenge) => {
                // The passwords may have changed since the first message. A rotation keeps the salt that was sent.
                let hash = challenge.credential.hash;
                let passwords = context.shard.image().users().passwords_or_decoy(&challenge.user, Some(hash));
                let verified = passwords.valid().find_map(|(generation, credential)| {
                    challenge.credential.clone_from(credential);
                    Some((generation, challenge.verify(&message)?))
                });
                let (generation, response) = verified
                    .ok_or_else(|| scram_failure(hash, failure_reason(context, &challenge.user, None)))?;
                context.shard.metrics.old_password_logins.add(u64::from(generation == Generation::Old));
                Ok((Step::Authenticated(challenge.user, None), response.into()))
            }
            Self::Initial(Mechanism::Bearer(expected, keys)) => {
                Ok(match check_token(context, expected, keys, message).await? {
                    Ok(token) => (Step::Authenticated(token.user, Some(token.lifetime)), Bytes::new()),
                    Err(reason) => (Step::Next(Self::ErrorAck(reason)), INVALID_TOKEN.into()),
                })
            }
            Self::ErrorAck(reason) => {
                Err(Failure { client_message: INVALID_TOKEN.to_owned(), reason: reason.into_owned() })
            }
        }
    }
}

async fn check_password(
    context: &Context,
    static_users: &StaticUsers,
    message: &[u8],
) -> Result<String, Failure> {
    let (user, password) = plain::parse(message)?;
    let static_match = static_users.check(user, password);
    if static_match != Some(true) {
        // Hash the password even for an unknown user, so that all failures take the same time.
        let passwords = context.shard.image().users().passwords_or_decoy(user, None);
        let password = password.to_owned();
        let generation = context.crypto_pool.run(move || plain::identify(&passwords, &password)).await?;
        if generation.is_none() || static_match.is_some() {
            let client_message = "Authentication failed: Invalid username or password".to_owned();
            return Err(Failure { client_message, reason: failure_reason(context, user, static_match) });
        }
        context.shard.metrics.old_password_logins.add(u64::from(generation == Some(Generation::Old)));
    }
    Ok(user.to_owned())
}

pub(super) async fn check_token(
    context: &Context,
    validator: &Arc<TokenValidator>,
    source: &Arc<KeySource>,
    message: Bytes,
) -> std::io::Result<Result<oauth::ValidToken, oauth::Rejection>> {
    let check = || {
        let (validator, keys, message, now_ms) =
            (validator.clone(), source.keys(), message.clone(), reactor::wall_clock_ms());
        context.crypto_pool.run(move || validator.validate(&message, &keys, now_ms))
    };
    let verdict = check().await?;
    if verdict != Err(oauth::UNKNOWN_KEY.into()) {
        return Ok(verdict);
    }
    source.clone().refresh_on_miss().await;
    check().await
}

/// Returns the log reason for a failed password check. An unknown user name is not logged, because it may be
/// a password typed into the wrong field.
fn failure_reason(context: &Context, user: &str, static_match: Option<bool>) -> String {
    if static_match.is_some() || context.shard.image().users().credentials(user).next().is_some() {
        format!("invalid password for user {user}, or the user has no credentials for this SASL mechanism")
    } else {
        "unknown user".to_owned()
    }
}

fn scram_failure(hash: Hash, reason: String) -> Failure {
    Failure {
        client_message: format!(
            "Authentication failed during authentication due to invalid credentials with SASL mechanism {}",
            hash.name()
        ),
        reason,
    }
}
