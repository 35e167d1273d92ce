//! The stored form of SCRAM credentials.

use std::num::NonZeroU32;

use rkyv::{Archive, Deserialize, Serialize};

/// Sets or removes a user's credential for one mechanism.
#[derive(Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct UserRecord {
    pub name: String,
    /// Kafka's code for the SCRAM mechanism.
    pub mechanism: i8,
    /// The credential, or `None` to remove it.
    pub credential: Option<CredentialRecord>,
    /// The secret shared by all [users](crate::users::Users), from which decoy salts are derived.
    pub secret: [u8; 32],
}

/// A SCRAM credential (RFC 5802, section 3).
#[derive(Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct CredentialRecord {
    pub salt: Vec<u8>,
    pub iterations: NonZeroU32,
    pub stored_key: Vec<u8>,
    pub server_key: Vec<u8>,
}

impl UserRecord {
    /// Returns the size of the record's variable-length content in bytes.
    pub fn bytes(&self) -> usize {
        self.name.len()
            + self.credential.as_ref().map_or(0, |credential| {
                credential.salt.len() + credential.stored_key.len() + credential.server_key.len()
            })
    }
}

impl std::fmt::Debug for UserRecord {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "credential of user {:?}", self.name)
    }
}
