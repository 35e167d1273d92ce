//! Sets or deletes a user's SCRAM credential (`AlterUserScramCredentials`, KIP-554). The client has already
//! hashed the password.

use std::num::NonZeroU32;

use broker_config::authorizer::USER_PREFIX;
use broker_metadata::image::MetadataImage;
use broker_metadata::messaging::vhost::UserAttributes;
use broker_metadata::records::acl::WILDCARD;
use bytes::Bytes;
use wire::kafka::{ErrorCode, Str};
use wire::scram::{Credential, Hash, ITERATIONS_MAX, ITERATIONS_MIN, SALT_BYTES_MAX};

use super::user_removal::{self, applied, check_administrator_remains};
use crate::command::{Command, CommandContext, CommandError, Decision, DecisionResult};
use crate::limits::USER_BYTES_MAX;
use crate::limits::USERS_MAX;

/// Sets or deletes a user's credential for one mechanism.
#[derive(Clone)]
pub struct AlterUser {
    /// The user name.
    pub name: Str,
    /// Kafka's code for the SCRAM mechanism.
    pub mechanism: i8,
    /// The new password, or `None` to delete the credential.
    pub password: Option<SaltedPassword>,
}

/// A salted password (RFC 5802, section 3).
#[derive(Clone)]
pub struct SaltedPassword {
    /// The salt, chosen by the client.
    pub salt: Bytes,
    /// The PBKDF2 iteration count.
    pub iterations: i32,
    /// The output of PBKDF2.
    pub salted: Bytes,
}

impl Command for AlterUser {
    type Response = ();

    fn key(&self) -> impl std::hash::Hash + Eq {
        &self.name
    }

    fn duplicate_error(&self) -> Option<CommandError> {
        Some(CommandError::new(
            ErrorCode::DuplicateResource,
            "A user credential cannot be altered twice in the same request",
        ))
    }

    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<()> {
        let (users, mut records) = (context.image.users(), Vec::new());
        check_new_user_name(context.image, &self.name)?;
        let hash = Hash::from_code(self.mechanism).ok_or_else(|| {
            CommandError::new(ErrorCode::UnsupportedSaslMechanism, "Unknown SCRAM mechanism")
        })?;
        let credential = self.password.as_ref().map(|password| password.credential(hash)).transpose()?;
        if credential.is_none() && users.credentials(&self.name).all(|existing| existing.hash != hash) {
            return Err(CommandError::new(
                ErrorCode::ResourceNotFound,
                "Attempt to delete a user credential that does not exist",
            ));
        }
        // Deleting the last credential deletes the user. As in Kafka, its ACLs and quotas remain: tools manage them
        // separately, and may delete a credential only to replace it.
        if credential.is_none() && users.credentials(&self.name).all(|existing| existing.hash == hash) {
            let mut records = user_removal::account_records(context.image, &self.name);
            let after = applied(context.image, &records)?;
            check_administrator_remains(context, &after, &self.name)?;
            records.extend(user_removal::outliving_forwards(context, &after, &self.name));
            return Ok(Decision { records, response: () });
        }
        if users.count() >= USERS_MAX && users.credentials(&self.name).next().is_none() {
            return Err(CommandError::new(
                ErrorCode::PolicyViolation,
                format!("The limit of {USERS_MAX} users has been reached."),
            ));
        }
        let random_secret = reactor::blocking::random_bytes()
            .map_err(|error| CommandError::new(ErrorCode::UnknownServerError, error.to_string()))?;
        // A new password replaces an imported one.
        if let Some(user) = context.image.messaging().user(&self.name)
            && user.password_hash.is_some()
            && credential.is_some()
        {
            records.push(
                UserAttributes { tags: user.tags.clone(), password_hash: None }.to_record(&self.name).into(),
            );
        }
        records.push(users.record(&self.name, hash, credential, random_secret));
        Ok(Decision { records, response: () })
    }
}

impl SaltedPassword {
    pub(super) fn credential(&self, hash: Hash) -> Result<Credential, CommandError> {
        let iterations =
            NonZeroU32::new(self.iterations.max(0) as u32).filter(|count| *count >= ITERATIONS_MIN);
        let iterations = iterations.ok_or_else(|| unacceptable("Too few iterations"))?;
        if iterations > ITERATIONS_MAX {
            return Err(unacceptable("Too many iterations"));
        }
        if self.salt.len() > SALT_BYTES_MAX {
            return Err(unacceptable(format!("The salt may be at most {SALT_BYTES_MAX} bytes long")));
        }
        // As in Kafka, any other length is accepted: the salted password is only used as an HMAC key.
        if self.salted.is_empty() {
            return Err(unacceptable("The salted password must not be empty"));
        }
        Ok(Credential::new(hash, &self.salt, iterations, &self.salted))
    }
}

/// Checks that a user may have this name.
pub fn check_user_name(name: &str) -> Result<(), CommandError> {
    if name.is_empty() {
        return Err(unacceptable("Username must not be empty"));
    }
    if name.len() > USER_BYTES_MAX || name.contains(char::is_control) {
        return Err(unacceptable(format!(
            "A username may be at most {USER_BYTES_MAX} bytes long and must not contain control characters"
        )));
    }
    Ok(())
}

/// Like [`check_user_name`], but also rejects the names that are easily mistaken for another user or for all users, unless
/// the user already has an account or grants.
pub fn check_new_user_name(image: &MetadataImage, name: &str) -> Result<(), CommandError> {
    check_user_name(name)?;
    let problem = if name == WILDCARD {
        "stands for all users in ACLs"
    } else if name.starts_with(USER_PREFIX) {
        "is written like the principal of an ACL; omit 'User:'"
    } else if name.trim() != name {
        "starts or ends with a space"
    } else {
        return Ok(());
    };
    if image.has_account(name) || image.grants(Some(name)).next().is_some() {
        return Ok(());
    }
    Err(unacceptable(format!("The username '{name}' {problem}")))
}

fn unacceptable(message: impl Into<String>) -> CommandError {
    CommandError::new(ErrorCode::UnacceptableCredential, message)
}
