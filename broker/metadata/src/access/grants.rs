//! Reads and applies [`AccessRecord`]s.

use crate::image::MetadataImage;
use crate::messaging::jms;
use crate::records::access::{AccessRecord, Authority, DELETED_HOST, ForwardId, Object, Rights};
use crate::records::messaging::{MessagingRecord, QueueRecord};
use crate::records::rule::Rule;

impl MetadataImage {
    /// Returns whether a user name is disabled.
    pub fn is_disabled(&self, user: &str) -> bool {
        self.grants.disabled.contains(user)
    }

    /// Returns the disabled user names in order.
    pub fn disabled_users(&self) -> impl Iterator<Item = &str> {
        self.grants.disabled.iter().map(String::as_str)
    }

    /// Returns whether a user has a SCRAM credential, or a hash that was imported from RabbitMQ.
    pub fn has_password(&self, user: &str) -> bool {
        self.users.credentials(user).next().is_some()
            || self.messaging.user(user).is_some_and(|user| user.password_hash.is_some())
    }

    /// Returns whether a user has a password or tags. The holder of a certificate or token needs neither.
    pub fn has_account(&self, user: &str) -> bool {
        self.has_password(user) || self.messaging.user(user).is_some()
    }

    /// Returns whether the owner of a forward was deleted, or has lost the password that it had.
    pub fn is_deleted(&self, owner: &Authority) -> bool {
        owner.has_password && (owner.host == DELETED_HOST || !self.has_password(&owner.user))
    }

    /// Returns the grants of `user`, or of all users in name order, each with its user.
    pub fn grants<'a>(
        &'a self,
        user: Option<&str>,
    ) -> impl Iterator<Item = (&'a str, &'a Object, Rights)> + use<'a> {
        self.grants.list(user).map(|(user, grant)| (user, &grant.object, grant.rights))
    }

    /// Returns the rights of the user's grant on exactly this object, which are empty without one.
    pub fn granted(&self, user: &str, object: &Object) -> Rights {
        self.grants.rights(user, object)
    }

    /// Returns the owner of a forward, or `None` if it has none or does not exist.
    pub fn forward_owner(&self, forward: &ForwardId) -> Option<&Authority> {
        match forward {
            ForwardId::Rule { vhost, name } => {
                Some(&self.messaging.vhost(vhost)?.rules.get(name.as_str())?.owner)
            }
            _ => self.messaging.owners.get(forward),
        }
    }

    /// Returns every forward that has an owner, except for rules. This includes queues whose arguments take effect only
    /// under a later policy.
    pub fn forward_owners(&self) -> impl Iterator<Item = (&ForwardId, &Authority)> {
        self.messaging.owners.iter()
    }

    /// Returns the records that rebuild the disabled users, the grants, the owners and the deletions, in that order.
    pub fn access_records(&self) -> impl Iterator<Item = AccessRecord> {
        self.grants.records().chain(self.messaging.owners.records()).chain(self.grants.deletions.records())
    }

    pub(crate) fn apply_access(&mut self, record: &AccessRecord) -> Result<(), String> {
        match record {
            AccessRecord::Grant { user, object, rights } => self.grants.set(user, object, *rights),
            AccessRecord::Disabled { user, is_disabled } => self.grants.set_disabled(user, *is_disabled),
            AccessRecord::Deleted { user, next } => self.grants.deletions.insert(user, *next),
            AccessRecord::Owner { forward: ForwardId::Rule { vhost, name }, owner } => {
                let rule = self.messaging.vhost(vhost).and_then(|vhost| vhost.rules.get(name.as_str()));
                let rule = Rule::clone(rule.ok_or("owner of an unknown rule")?);
                return self.apply_messaging(&Rule { owner: owner.clone(), ..rule }.to_record());
            }
            AccessRecord::Owner { forward, owner } => {
                self.messaging.owners.insert(forward, owner);
                // Clients declare queues and bindings all the time, and a permitted new owner revokes nothing.
                if !matches!(forward, ForwardId::View(_) | ForwardId::Group(_)) {
                    return Ok(());
                }
            }
        }
        self.renew_access();
        Ok(())
    }

    /// Applies the effect that a change to the AMQP definitions has on grants and cached decisions.
    pub(crate) fn update_access(&mut self, record: &MessagingRecord) {
        match record {
            MessagingRecord::RemoveNamespace { name } => self.grants.remove_vhost(name),
            MessagingRecord::User { .. }
            | MessagingRecord::RemoveUser { .. }
            | MessagingRecord::Permissions { .. }
            | MessagingRecord::RemovePermissions { .. }
            | MessagingRecord::TopicPermissions { .. }
            | MessagingRecord::RemoveTopicPermissions { .. } => {}
            // The topic of a dead-letter queue follows that of its source.
            MessagingRecord::Queue(QueueRecord { vhost, name, .. })
            | MessagingRecord::RemoveQueue { vhost, name }
                if self.messaging.vhost(vhost).is_some_and(|vhost| {
                    vhost
                        .queues
                        .contains_key(&jms::dead_letter_queue_of(jms::source_of(name).unwrap_or(name)))
                }) => {}
            _ => return,
        }
        self.renew_access();
    }

    /// Invalidates the cached decisions after a change to one of their inputs besides the ACLs.
    pub(crate) fn renew_access(&mut self) {
        self.acls.renew(self.grants.bytes);
    }
}
