//! Keeps the sessions of different users and virtual hosts from harming each other.
//!
//! A gateway authorizes each delivery. The coordinator also checks read permission before it queues a message or
//! delivers one to a member of a shared subscription. Otherwise, messages that the gateway will discard would fill
//! the session's queue, or be lost to the authorized members.
//!
//! A disabled user may be enabled again, so its sessions are treated like the ones of any offline client.

use broker_ledger::{Accounts, Budget, Owner, Tally};
use broker_metadata::access::{Action, Actor, Incarnation, VhostAction};
use broker_metadata::image::MetadataImage;
use broker_metadata::session::{Principal, Session};
use reactor::resource::{ClientKey, Share};

use super::records::SessionMetadata;

/// The current permissions of the owners of sessions.
pub(crate) trait Access {
    /// Returns whether the owner of a session may receive the messages of a topic.
    fn may_read(&self, session: &SessionMetadata, topic: &str) -> bool;

    /// See [`MetadataImage::incarnation`].
    fn incarnation(&self, user: &str) -> Incarnation;

    /// See [`MetadataImage::is_forgotten`].
    fn is_forgotten(&self, incarnation: Incarnation) -> bool;
}

/// The estimated memory of sessions, their subscriptions and due wills, in bytes.
#[derive(Default)]
pub(super) struct SessionMemory {
    pub(super) total: usize,
    /// The shard's accounts would include other partitions, each of which has its own limit.
    accounts: Accounts,
}

impl Access for MetadataImage {
    fn may_read(&self, SessionMetadata { key, owner, .. }: &SessionMetadata, topic: &str) -> bool {
        let principal = Principal::User(owner.name.as_str().into());
        let session = &Session { principal, address: owner.address, ..Session::INTERNAL };
        self.allows_when_enabled(
            Actor { session, is_superuser: owner.is_superuser, client_id: Some(&key.client_id) },
            Action::InVhost(&key.vhost, VhostAction::MqttReadAll(topic)),
        )
    }

    fn incarnation(&self, user: &str) -> Incarnation {
        Self::incarnation(self, user)
    }

    fn is_forgotten(&self, incarnation: Incarnation) -> bool {
        Self::is_forgotten(self, incarnation)
    }
}

impl SessionMemory {
    pub(super) fn owner(&mut self, vhost: &str, user: &str) -> Owner {
        self.accounts.user(vhost, user, ClientKey::UNKNOWN)
    }

    /// Returns whether a user holds less than its share of `bytes_max`.
    pub(super) fn has_room(&self, owner: &Owner, bytes_max: usize) -> bool {
        owner.room(Budget::MqttSessions, self.total, bytes_max) > 0
    }

    /// Returns whether a session holds less than it leaves free of its user's share of `bytes_max`.
    pub(super) fn may_grow(&self, session: &Tally, bytes_max: usize) -> bool {
        let user_room = session.owner().room(Budget::MqttSessions, self.total, bytes_max);
        Share::HALF.room(session.bytes(), user_room) > 0
    }
}
