//! The users of SCRAM (KIP-554): for each what proves a password, and cannot be used as one.

use std::collections::BTreeMap;

use rpds::RedBlackTreeMapSync;
use wire::kafka::Str;
use wire::scram::{Credential, Hash};

use super::records::Record;
use super::records::user::{CredentialRecord, UserRecord};

/// See the module.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Users {
    /// None has no credential.
    by_name: RedBlackTreeMapSync<Str, BTreeMap<Hash, Credential>>,
    /// From which the salts of unknown users are made: the same on all nodes and after each start, as those of known ones are.
    secret: Option<[u8; 32]>,
}

impl std::fmt::Debug for Users {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} users", self.count())
    }
}

impl Users {
    /// How many there are.
    pub fn count(&self) -> usize {
        self.by_name.size()
    }

    /// In order.
    pub fn names(&self) -> impl Iterator<Item = &Str> {
        self.by_name.keys()
    }

    /// What one has.
    pub fn credentials(&self, user: &str) -> impl Iterator<Item = &Credential> + use<'_> {
        self.by_name.get(user).into_iter().flat_map(BTreeMap::values)
    }

    /// That of a user with this hash, or with any. Of one who has none, something that looks like that of the first user and that no password
    /// fits: a stranger does not learn who is there.
    pub fn credential_or_decoy(&self, user: &str, hash: Option<Hash>) -> Credential {
        let of = |user: &str| self.credentials(user).find(|each| hash.is_none_or(|hash| hash == each.hash));
        let like = self.names().next().and_then(|first| of(first));
        let hash = hash.or(like.map(|like| like.hash)).unwrap_or(Hash::Sha256);
        let decoy = Credential::decoy(hash, (&self.secret.unwrap_or_default(), user), like);
        of(user).cloned().unwrap_or(decoy)
    }

    /// The record that gives a user a credential or, with none, takes that of this hash away. `chance` becomes the secret if there is none.
    pub fn record(
        &self,
        (user, hash): (&str, Hash),
        credential: Option<Credential>,
        chance: [u8; 32],
    ) -> Record {
        let credential = credential.map(|Credential { salt, iterations, stored_key, server_key, .. }| {
            CredentialRecord { salt, iterations, stored_key, server_key }
        });
        Record::User(Box::new(UserRecord {
            name: user.to_owned(),
            mechanism: hash.code(),
            credential,
            secret: self.secret.unwrap_or(chance),
        }))
    }

    /// Records that build this.
    pub(super) fn state(&self) -> impl Iterator<Item = Record> {
        self.names().flat_map(move |user| {
            self.credentials(user)
                .map(move |each| self.record((user, each.hash), Some(each.clone()), [0; 32]))
        })
    }

    /// None of a mechanism that is not known.
    pub(super) fn apply(&mut self, record: &UserRecord) -> Option<()> {
        let (hash, name) = (Hash::of_code(record.mechanism)?, record.name.as_str());
        let mut own = self.by_name.get(name).cloned().unwrap_or_default();
        match record.credential.clone() {
            Some(CredentialRecord { salt, iterations, stored_key, server_key }) => {
                own.insert(hash, Credential { hash, salt, iterations, stored_key, server_key })
            }
            None => own.remove(&hash),
        };
        if own.is_empty() {
            self.by_name.remove_mut(name);
        } else {
            self.by_name.insert_mut(Str::from(name), own);
        }
        self.secret = Some(record.secret).filter(|_| self.count() > 0);
        Some(())
    }
}
