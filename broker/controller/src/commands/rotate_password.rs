//! Starts and ends the rotation of a password, during which a user's old and new passwords are both valid.

use broker_metadata::users::Users;
use wire::kafka::ErrorCode;
use wire::scram::Hash;

use super::alter_user::SaltedPassword;
use crate::command::{Command, CommandContext, CommandError, Decision, DecisionResult};

/// Sets a user's password, and keeps the present one as its old password. The response is whether that is a change.
pub struct KeepOldPassword {
    /// The user name.
    pub name: String,
    /// The new password for each of the user's mechanisms, with the salt and iteration count of the present one.
    pub passwords: Vec<(Hash, SaltedPassword)>,
}

/// Removes a user's old password. The response is whether it had one.
pub struct DiscardOldPassword {
    /// The user name.
    pub name: String,
}

impl Command for KeepOldPassword {
    type Response = bool;

    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<bool> {
        let (users, name) = (context.image.users(), self.name.as_str());
        let changed = || {
            let message = "The user's password has changed in the meantime. Try again.";
            CommandError::new(ErrorCode::UnacceptableCredential, message)
        };
        let (mut records, mut kept, mut is_change) = (Vec::new(), Vec::new(), false);
        for passwords in users.passwords(name) {
            let (current, hash) = (&passwords.current, passwords.current.hash);
            let (_, salted) = self.passwords.iter().find(|(other, _)| *other == hash).ok_or_else(changed)?;
            let new = salted.credential(hash)?;
            if new.salt != current.salt || new.iterations != current.iterations {
                return Err(changed());
            }
            // A third password would lock out the clients that still have the first.
            if passwords.old.is_some() && passwords.valid().all(|(_, valid)| *valid != new) {
                let message = format!(
                    "User '{name}' already has two passwords. Once no client uses the old one, run `corelane user \
                     password` with --discard-old."
                );
                return Err(CommandError::new(ErrorCode::PolicyViolation, message));
            }
            is_change |= new != *current;
            // The secret is unused, because a user exists.
            records.push(users.record(name, hash, Some(new), [0; 32]));
            kept.push(Users::old_record(name, hash, Some(current.clone())));
        }
        if records.is_empty() {
            return Err(changed());
        }
        records.extend(kept);
        Ok(Decision { records: if is_change { records } else { Vec::new() }, response: is_change })
    }
}

impl Command for DiscardOldPassword {
    type Response = bool;

    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<bool> {
        let old = context.image.users().passwords(&self.name).filter_map(|passwords| passwords.old.as_ref());
        let records: Vec<_> = old.map(|old| Users::old_record(&self.name, old.hash, None)).collect();
        Ok(Decision { response: !records.is_empty(), records })
    }
}
