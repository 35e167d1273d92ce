//! The messages of one mechanism of SASL, from the client's first to the verdict. What is decided is pure (`crate::auth`, `wire::scram`); this finds
//! the credentials and the keys, and has the long work done aside.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use wire::scram::server::{Challenge, First};
use wire::scram::{self, Hash};

use crate::auth::gate::Mechanism;
use crate::auth::key_set::KeySource;
use crate::auth::oauth::{self, Expected};
use crate::auth::plain::{self, Users};
use crate::handlers::Context;

const INVALID_TOKEN: &str = r#"{"status":"invalid_token"}"#;

/// What the client is to send next.
pub(super) enum Exchange<'a> {
    First(&'a Mechanism),
    Proof(Box<Challenge>),
    /// That it has heard of its token's refusal (RFC 7628, 3.2.3).
    Receipt(&'static str),
}

/// What a message has led to.
pub(super) enum Step<'a> {
    Next(Exchange<'a>),
    /// With the time for which that holds, if it ends.
    Proven(String, Option<Duration>),
}

/// Of a login.
pub(super) struct Failure {
    /// For the client, in Kafka's words.
    pub(super) told: String,
    /// For the log.
    pub(super) reason: String,
}

impl<T: std::fmt::Display> From<T> for Failure {
    fn from(text: T) -> Self {
        Self { told: text.to_string(), reason: text.to_string() }
    }
}

impl<'a> Exchange<'a> {
    /// With the answer.
    pub(super) async fn hear(self, context: &Context, message: Bytes) -> Result<(Step<'a>, Bytes), Failure> {
        match self {
            Self::First(Mechanism::Plain(users)) => {
                Ok((Step::Proven(check_password(context, users, &message).await?, None), Bytes::new()))
            }
            Self::First(Mechanism::Scram(hash)) => {
                let first = First::parse(&message)
                    .ok_or_else(|| of_scram(*hash, "its message is not one of SCRAM".to_owned()))?;
                let credential = context.shard.image().users().credential_or_decoy(&first.user, Some(*hash));
                let (challenge, answer) =
                    first.challenge(credential, &scram::printable(&reactor::blocking::random_bytes::<32>()?));
                Ok((Step::Next(Self::Proof(Box::new(challenge))), answer.into()))
            }
            Self::Proof(challenge) => match challenge.verify(&message) {
                // It may have been taken away since the first message.
                Some(answer)
                    if context
                        .shard
                        .image()
                        .users()
                        .credentials(&challenge.user)
                        .any(|each| *each == challenge.credential) =>
                {
                    Ok((Step::Proven(challenge.user, None), answer.into()))
                }
                _ => Err(of_scram(challenge.credential.hash, why_not(context, &challenge.user, None))),
            },
            Self::First(Mechanism::Bearer(expected, keys)) => {
                Ok(match check_token(context, (expected, keys), message).await? {
                    Ok((user, left)) => (Step::Proven(user, Some(left)), Bytes::new()),
                    Err(reason) => (Step::Next(Self::Receipt(reason)), INVALID_TOKEN.into()),
                })
            }
            Self::Receipt(reason) => {
                Err(Failure { told: INVALID_TOKEN.to_owned(), reason: reason.to_owned() })
            }
        }
    }
}

async fn check_password(context: &Context, of_settings: &Users, message: &[u8]) -> Result<String, Failure> {
    let (user, password) = plain::parse(message)?;
    let by_settings = of_settings.check(user, password);
    if by_settings != Some(true) {
        // Every refusal takes as long.
        let (credential, password) =
            (context.shard.image().users().credential_or_decoy(user, None), password.to_owned());
        if !context.aside.call(move || credential.fits(&password)).await? || by_settings.is_some() {
            let told = "Authentication failed: Invalid username or password".to_owned();
            return Err(Failure { told, reason: why_not(context, user, by_settings) });
        }
    }
    Ok(user.to_owned())
}

async fn check_token(
    context: &Context,
    (expected, source): (&Arc<Expected>, &Arc<KeySource>),
    message: Bytes,
) -> std::io::Result<Result<(String, Duration), &'static str>> {
    let check = || {
        let (expected, keys, message, now_ms) =
            (expected.clone(), source.keys(), message.clone(), reactor::wall_clock_ms());
        context.aside.call(move || expected.check(&message, &keys, now_ms))
    };
    let verdict = check().await?;
    if verdict != Err(oauth::UNKNOWN_KEY) {
        return Ok(verdict);
    }
    source.clone().miss().await;
    check().await
}

/// A name that is not known is not logged: it may be a password in the wrong field.
fn why_not(context: &Context, user: &str, by_settings: Option<bool>) -> String {
    if by_settings.is_some() || context.shard.image().users().credentials(user).next().is_some() {
        format!("it is not the password that {user} has for this mechanism")
    } else {
        "there is no such user".to_owned()
    }
}

fn of_scram(hash: Hash, reason: String) -> Failure {
    Failure {
        told: format!(
            "Authentication failed during authentication due to invalid credentials with SASL mechanism {}",
            hash.name()
        ),
        reason,
    }
}
