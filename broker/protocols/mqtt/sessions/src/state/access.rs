//! Keeps the sessions of different users and virtual hosts from harming each other.
//!
//! A gateway authorizes each delivery. The coordinator also checks read permission before it queues a message or
//! delivers one to a member of a shared subscription. Otherwise, messages that the gateway will discard would fill
//! the session's queue, or be lost to the authorized members.

use broker_ledger::{Accounts, Budget, Owner};
use broker_messaging::auth::GUEST;
use broker_metadata::image::MetadataImage;
use broker_metadata::messaging::topic_permissions::{Identity, MQTT_EXCHANGE, OTHER_USERS};
use broker_metadata::messaging::vhost::Permission;
use reactor::resource::ClientKey;

use super::records::SessionMetadata;

/// The current permissions of the owners of sessions.
pub(crate) trait Access {
    /// Returns whether the owner of a session may receive the messages of a topic.
    fn may_read(&self, session: &SessionMetadata, topic: &str) -> bool;

    /// Returns whether other users, except superusers, are forbidden to take over the session's client identifier.
    fn is_protected(&self, session: &SessionMetadata) -> bool;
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
        if owner.is_superuser {
            return true;
        }
        let (user, Some(vhost)) = (owner.name.as_str(), self.messaging().vhost(&key.vhost)) else {
            return false;
        };
        let topics = vhost.topic_permissions.get(user).or_else(|| vhost.topic_permissions.get(OTHER_USERS));
        let identity = Identity { user, client_id: Some(&key.client_id) };
        vhost.permissions.get(user).is_some_and(|patterns| patterns.allows(Permission::Read, MQTT_EXCHANGE))
            && topics.is_none_or(|topics| topics.may_read_all(identity, topic))
    }

    /// Superuser status does not protect the sessions of the development user [`GUEST`], so that its devices can
    /// reconnect as real users with the same client identifiers.
    fn is_protected(&self, SessionMetadata { key, owner, .. }: &SessionMetadata) -> bool {
        let vhost = self.messaging().vhost(&key.vhost);
        (owner.is_superuser && owner.name != GUEST)
            || vhost.is_some_and(|vhost| vhost.permissions.get(owner.name.as_str()).is_some())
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
}
