//! Gives a user a password, or takes it away (`AlterUserScramCredentials`, KIP-554). The client has hashed it.

use std::num::NonZeroU32;

use bytes::Bytes;
use wire::kafka::{ErrorCode, Str};
use wire::scram::{Credential, Hash, ITERATIONS_MAX, ITERATIONS_MIN, SALT_BYTES_MAX};

use crate::control::command::{Command, Decided, Decision, Refusal, Rules};
use crate::control::limits::USERS_MAX;
use crate::limits::USER_BYTES_MAX;
use crate::metadata::records::Record;
use crate::metadata::version::WITH_USERS;

/// For one mechanism.
pub struct AlterUser {
    /// Who.
    pub name: Str,
    /// Kafka's number.
    pub mechanism: i8,
    /// None takes it away.
    pub password: Option<SaltedPassword>,
}

/// RFC 5802, section 3.
pub struct SaltedPassword {
    /// Chosen by the client.
    pub salt: Bytes,
    /// Of PBKDF2.
    pub iterations: i32,
    /// What that has given.
    pub salted: Bytes,
}

impl Command for AlterUser {
    type Answer = ();

    fn key(&self) -> impl std::hash::Hash + Eq {
        &self.name
    }

    fn repeated(&self) -> Option<Refusal> {
        Some(Refusal::new(
            ErrorCode::DuplicateResource,
            "A user credential cannot be altered twice in the same request",
        ))
    }

    fn decide(&self, rules: &mut Rules<'_>) -> Decided<()> {
        let (users, mut records) = (rules.image.users(), Vec::new());
        if self.name.is_empty() {
            return Err(unacceptable("Username must not be empty"));
        }
        if self.name.len() > USER_BYTES_MAX || self.name.contains(char::is_control) {
            return Err(unacceptable(format!(
                "A username has no more than {USER_BYTES_MAX} bytes, and no control characters"
            )));
        }
        let hash = Hash::of_code(self.mechanism)
            .ok_or_else(|| Refusal::new(ErrorCode::UnsupportedSaslMechanism, "Unknown SCRAM mechanism"))?;
        let credential = self.password.as_ref().map(|password| password.credential(hash)).transpose()?;
        if credential.is_none() && users.credentials(&self.name).all(|each| each.hash != hash) {
            return Err(Refusal::new(
                ErrorCode::ResourceNotFound,
                "Attempt to delete a user credential that does not exist",
            ));
        }
        if users.count() >= USERS_MAX && users.credentials(&self.name).next().is_none() {
            return Err(Refusal::new(
                ErrorCode::PolicyViolation,
                format!("There are {USERS_MAX} users already."),
            ));
        }
        if rules.image.cluster_version() < WITH_USERS {
            if rules.config.cluster.is_some() {
                let text = format!(
                    "Users need version {WITH_USERS} of the cluster: run `corelane cluster upgrade` first."
                );
                return Err(Refusal::new(ErrorCode::UnsupportedVersion, text));
            }
            records.push(Record::Version { version: WITH_USERS });
        }
        let chance = reactor::blocking::random_bytes()
            .map_err(|error| Refusal::new(ErrorCode::UnknownServerError, error.to_string()))?;
        records.push(users.record((&self.name, hash), credential, chance));
        Ok(Decision { records, answer: () })
    }
}

impl SaltedPassword {
    fn credential(&self, hash: Hash) -> Result<Credential, Refusal> {
        let iterations =
            NonZeroU32::new(self.iterations.max(0) as u32).filter(|count| *count >= ITERATIONS_MIN);
        let iterations = iterations.ok_or_else(|| unacceptable("Too few iterations"))?;
        if iterations > ITERATIONS_MAX {
            return Err(unacceptable("Too many iterations"));
        }
        if !(1..=SALT_BYTES_MAX).contains(&self.salt.len()) || self.salted.len() != hash.bytes() {
            return Err(unacceptable(format!(
                "A salt has 1 to {SALT_BYTES_MAX} bytes, and a salted password {}",
                hash.bytes()
            )));
        }
        Ok(Credential::new(hash, (&self.salt, iterations), &self.salted))
    }
}

fn unacceptable(text: impl Into<String>) -> Refusal {
    Refusal::new(ErrorCode::UnacceptableCredential, text)
}
