//! What is kept of a user's password.

use std::num::NonZeroU32;

use rkyv::{Archive, Deserialize, Serialize};

/// For one mechanism.
#[derive(Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct UserRecord {
    pub name: String,
    /// Kafka's number.
    pub mechanism: i8,
    /// None takes it away.
    pub credential: Option<CredentialRecord>,
    /// That of all [users](crate::metadata::users::Users).
    pub secret: [u8; 32],
}

/// RFC 5802, section 3.
#[derive(Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct CredentialRecord {
    pub salt: Vec<u8>,
    pub iterations: NonZeroU32,
    pub stored_key: Vec<u8>,
    pub server_key: Vec<u8>,
}

impl UserRecord {
    /// Of what has no fixed size.
    pub fn bytes(&self) -> usize {
        self.name.len()
            + self
                .credential
                .as_ref()
                .map_or(0, |own| own.salt.len() + own.stored_key.len() + own.server_key.len())
    }
}

impl std::fmt::Debug for UserRecord {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "a credential of {:?}", self.name)
    }
}
