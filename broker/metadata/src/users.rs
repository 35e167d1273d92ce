//! SCRAM users (KIP-554). A stored credential can verify a password but cannot be used in place of one.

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
    by_name: RedBlackTreeMapSync<Str, BTreeMap<Hash, Credential>>,
    /// The secret from which salts for unknown users are derived. It makes them stable across nodes and
    /// restarts, like those of real users.
    secret: Option<[u8; 32]>,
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

    /// Returns a user's credentials, one per mechanism.
    pub fn credentials(&self, user: &str) -> impl Iterator<Item = &Credential> + use<'_> {
        self.by_name.get(user).into_iter().flat_map(BTreeMap::values)
    }

    /// Returns the user's credential for `hash`, or for any mechanism if `hash` is `None`.
    ///
    /// If there is no such credential, returns a decoy that resembles the first user's and matches no
    /// password. This keeps unauthenticated clients from discovering which users exist.
    pub fn credential_or_decoy(&self, user: &str, hash: Option<Hash>) -> Credential {
        let find = |user: &str| {
            self.credentials(user).find(|credential| hash.is_none_or(|hash| hash == credential.hash))
        };
        let template = self.names().next().and_then(|first| find(first));
        let hash = hash.or(template.map(|template| template.hash)).unwrap_or(Hash::Sha256);
        let decoy = Credential::decoy(hash, &self.secret.unwrap_or_default(), user, template);
        find(user).cloned().unwrap_or(decoy)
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
        let credential = credential.map(|Credential { salt, iterations, stored_key, server_key, .. }| {
            CredentialRecord { salt, iterations, stored_key, server_key }
        });
        Record::User(Box::new(UserRecord {
            name: user.to_owned(),
            mechanism: hash.code(),
            credential,
            secret: self.secret.unwrap_or(random_secret),
        }))
    }

    /// Returns the records that rebuild all users.
    pub(crate) fn snapshot_records(&self) -> impl Iterator<Item = Record> {
        self.names().flat_map(move |user| {
            self.credentials(user)
                .map(move |credential| self.record(user, credential.hash, Some(credential.clone()), [0; 32]))
        })
    }

    /// Applies a record. Returns `None` if its mechanism is unknown.
    pub(crate) fn apply(&mut self, record: &UserRecord) -> Option<()> {
        let (hash, name) = (Hash::from_code(record.mechanism)?, record.name.as_str());
        let mut by_hash = self.by_name.get(name).cloned().unwrap_or_default();
        match record.credential.clone() {
            Some(CredentialRecord { salt, iterations, stored_key, server_key }) => {
                by_hash.insert(hash, Credential { hash, salt, iterations, stored_key, server_key })
            }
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
}
