//! SCRAM users (KIP-554). A stored credential can verify a password but cannot be used in place of one.
//!
//! During a rotation, a user also has an old password. Every other change of the user's credentials removes it.

pub(crate) mod deletions;
pub(crate) mod grants;

use std::collections::BTreeMap;

use rpds::RedBlackTreeMapSync;
use wire::kafka::Str;
use wire::scram::{Credential, Hash};

use crate::records::Record;
use crate::records::user::{CredentialRecord, UserRecord};

/// The SCRAM credentials of all users.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Users {
    /// Credentials by user name. Every entry has at least one.
    by_name: RedBlackTreeMapSync<Str, BTreeMap<Hash, Passwords>>,
    /// The secret from which salts for unknown users are derived. It makes them stable across nodes and
    /// restarts, like those of real users.
    secret: Option<[u8; 32]>,
}

/// The credentials with which a user can log in through one mechanism.
#[derive(Clone, PartialEq, Eq)]
pub struct Passwords {
    /// The credential of the latest password.
    pub current: Credential,
    /// The credential of the previous password, during a rotation. It has the salt and the iteration count of
    /// `current`, because SCRAM sends those before the client shows which password it has.
    pub old: Option<Credential>,
}

/// Identifies one of a user's [`Passwords`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Generation {
    /// The latest password.
    Current,
    /// The previous password.
    Old,
}

impl Passwords {
    /// Returns the valid credentials, starting with the current one.
    pub fn valid(&self) -> impl Iterator<Item = (Generation, &Credential)> {
        std::iter::once((Generation::Current, &self.current))
            .chain(self.old.iter().map(|old| (Generation::Old, old)))
    }
}

impl std::fmt::Debug for Users {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} users", self.count())
    }
}

impl Users {
    /// Returns the number of users.
    pub fn count(&self) -> usize {
        self.by_name.size()
    }

    /// Returns the user names in sorted order.
    pub fn names(&self) -> impl Iterator<Item = &Str> {
        self.by_name.keys()
    }

    /// Returns the credentials of a user's current password, one per mechanism.
    pub fn credentials(&self, user: &str) -> impl Iterator<Item = &Credential> + use<'_> {
        self.passwords(user).map(|passwords| &passwords.current)
    }

    /// Returns a user's passwords, by mechanism.
    pub fn passwords(&self, user: &str) -> impl Iterator<Item = &Passwords> + use<'_> {
        self.by_name.get(user).into_iter().flat_map(BTreeMap::values)
    }

    /// Returns whether the user's previous password is still valid.
    pub fn has_old_password(&self, user: &str) -> bool {
        self.passwords(user).any(|passwords| passwords.old.is_some())
    }

    /// Returns the user's passwords for `hash`, or for any mechanism if `hash` is `None`.
    ///
    /// If there are none, returns a decoy that resembles the first user's credential and matches no
    /// password. This keeps unauthenticated clients from discovering which users exist.
    pub fn passwords_or_decoy(&self, user: &str, hash: Option<Hash>) -> Passwords {
        let find =
            |user: &str| self.passwords(user).find(|it| hash.is_none_or(|hash| hash == it.current.hash));
        let template = self.names().next().and_then(|first| find(first)).map(|it| &it.current);
        let hash = hash.or(template.map(|template| template.hash)).unwrap_or(Hash::Sha256);
        let decoy = Credential::decoy(hash, &self.secret.unwrap_or_default(), user, template);
        find(user).cloned().unwrap_or(Passwords { current: decoy, old: None })
    }

    /// Returns the record that sets the user's credential for `hash`, or removes it if `credential` is
    /// `None`. `random_secret` becomes the shared secret if there is none yet.
    pub fn record(
        &self,
        user: &str,
        hash: Hash,
        credential: Option<Credential>,
        random_secret: [u8; 32],
    ) -> Record {
        Record::User(user_record(user, hash, credential, self.secret.unwrap_or(random_secret)))
    }

    /// Returns the record that sets or removes the user's old credential for `hash`. It must follow all of the user's
    /// other [records](Self::record) in a batch.
    pub fn old_record(user: &str, hash: Hash, credential: Option<Credential>) -> Record {
        Record::OldPassword(user_record(user, hash, credential, [0; 32]))
    }

    /// Returns the records that rebuild all users.
    pub(crate) fn snapshot_records(&self) -> impl Iterator<Item = Record> {
        self.names().flat_map(move |user| {
            let old = self.passwords(user).filter_map(|passwords| passwords.old.clone());
            self.credentials(user)
                .map(move |credential| self.record(user, credential.hash, Some(credential.clone()), [0; 32]))
                .chain(old.map(move |credential| Self::old_record(user, credential.hash, Some(credential))))
        })
    }

    /// Applies a record, and removes the user's old password. Returns `None` if the mechanism is unknown.
    pub(crate) fn apply(&mut self, record: &UserRecord) -> Option<()> {
        let (hash, name) = (Hash::from_code(record.mechanism)?, record.name.as_str());
        let mut by_hash = self.by_name.get(name).cloned().unwrap_or_default();
        for passwords in by_hash.values_mut() {
            passwords.old = None;
        }
        match credential_of(record, hash) {
            Some(current) => by_hash.insert(hash, Passwords { current, old: None }),
            None => by_hash.remove(&hash),
        };
        if by_hash.is_empty() {
            self.by_name.remove_mut(name);
        } else {
            self.by_name.insert_mut(Str::from(name), by_hash);
        }
        self.secret = Some(record.secret).filter(|_| self.count() > 0);
        Some(())
    }

    /// Applies the record of an old password. Returns `None` if the user has no credential for its mechanism.
    pub(crate) fn apply_old(&mut self, record: &UserRecord) -> Option<()> {
        let (hash, name) = (Hash::from_code(record.mechanism)?, record.name.as_str());
        let mut by_hash = self.by_name.get(name)?.clone();
        by_hash.get_mut(&hash)?.old = credential_of(record, hash);
        self.by_name.insert_mut(Str::from(name), by_hash);
        Some(())
    }
}

fn user_record(user: &str, hash: Hash, credential: Option<Credential>, secret: [u8; 32]) -> Box<UserRecord> {
    let credential = credential.map(|Credential { salt, iterations, stored_key, server_key, .. }| {
        CredentialRecord { salt, iterations, stored_key, server_key }
    });
    Box::new(UserRecord { name: user.to_owned(), mechanism: hash.code(), credential, secret })
}

fn credential_of(record: &UserRecord, hash: Hash) -> Option<Credential> {
    let CredentialRecord { salt, iterations, stored_key, server_key } = record.credential.clone()?;
    Some(Credential { hash, salt, iterations, stored_key, server_key })
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;
    use std::sync::Arc;

    use broker_config::ids::NodeId;

    use super::*;
    use crate::image::{LocalContext, MetadataImage};
    use crate::version::OLD_PASSWORDS;

    #[test]
    fn old_password_needs_its_gate_survives_a_snapshot_and_ends_with_any_change() {
        let empty = MetadataImage::empty(LocalContext { node: NodeId(1), settings: Arc::default() }).unwrap();
        let credential = |hash, salted: &[u8]| Some(Credential::new(hash, b"salt", NonZeroU32::MIN, salted));
        let set = |hash| empty.users().record("ann", hash, credential(hash, b"new"), [1; 32]);
        let rotation = |version| {
            let old = Users::old_record("ann", Hash::Sha512, credential(Hash::Sha512, b"old"));
            empty.apply(&[Record::Version { version }, set(Hash::Sha256), set(Hash::Sha512), old])
        };
        assert!(rotation(OLD_PASSWORDS.version - 1).is_err());
        let image = rotation(OLD_PASSWORDS.version).unwrap().image;
        let rebuilt = empty.apply(&image.snapshot_records()).unwrap().image;
        assert!(rebuilt.users() == image.users() && rebuilt.users().has_old_password("ann"));
        assert!(!image.apply(&[set(Hash::Sha256)]).unwrap().image.users().has_old_password("ann"));
    }
}
