//! The grants of all users, indexed so that a lookup allocates nothing, and the names of the disabled users.

use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync};

use super::deletions::Deletions;
use crate::limits::DEFINITION_NAME_BYTES_MAX;
use crate::records::access::{AccessRecord, Object, Rights};
use crate::records::acl::Pattern;

/// The variant of an [`Object`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Topic,
    Group,
    TransactionalId,
    Queue,
    Exchange,
    MqttTopic,
}

/// The rights of a user on one object. They are never empty.
#[derive(Debug, Clone)]
pub(crate) struct Grant {
    pub(crate) object: Object,
    pub(crate) rights: Rights,
}

/// The grants of one user on one kind of object in one virtual host, by either their names or their prefixes.
pub(crate) type GrantsByName = RedBlackTreeMapSync<String, Grant>;
type GrantsByKind = RedBlackTreeMapSync<(Kind, Pattern), GrantsByName>;

/// All grants, and the disabled and deleted users. Clones share nearly all of their memory.
#[derive(Debug, Clone, Default)]
pub(crate) struct Grants {
    /// Keyed by user and then by virtual host, which is empty for Kafka's objects. No inner map is empty.
    by_user: RedBlackTreeMapSync<String, RedBlackTreeMapSync<String, GrantsByKind>>,
    pub(crate) disabled: RedBlackTreeSetSync<String>,
    pub(crate) deletions: Deletions,
    /// The sum of [`AccessRecord::bytes`], except for the deletions, which have their own limit.
    pub(crate) bytes: usize,
}

impl Grants {
    pub(crate) fn of_kind(
        &self,
        user: &str,
        vhost: &str,
        kind: Kind,
        pattern: Pattern,
    ) -> Option<&GrantsByName> {
        self.by_user.get(user)?.get(vhost)?.get(&(kind, pattern))
    }

    /// Returns a grant that covers a name and has one of `any_of`. It prefers the grant on the name itself.
    pub(crate) fn find(
        &self,
        user: &str,
        vhost: &str,
        kind: Kind,
        name: &str,
        any_of: Rights,
    ) -> Option<&Grant> {
        let kinds = self.by_user.get(user)?.get(vhost)?;
        let suffices = |grant: &&Grant| grant.rights.intersects(any_of);
        let literal = kinds.get(&(kind, Pattern::Literal)).and_then(|names| names.get(name));
        literal.filter(suffices).or_else(|| {
            let prefixes = kinds.get(&(kind, Pattern::Prefixed))?;
            // No prefix is longer, but the ID of a group can be.
            let ends = 0..=name.len().min(DEFINITION_NAME_BYTES_MAX);
            ends.filter_map(|end| prefixes.get(name.get(..end)?)).find(suffices)
        })
    }

    /// Returns whether any user has a grant on an MQTT topic in a virtual host. This visits all users.
    pub(crate) fn has_mqtt_topics(&self, vhost: &str) -> bool {
        let kind = (Kind::MqttTopic, Pattern::Literal);
        self.by_user.values().filter_map(|vhosts| vhosts.get(vhost)).any(|kinds| kinds.contains_key(&kind))
    }

    pub(crate) fn rights(&self, user: &str, object: &Object) -> Rights {
        let (pattern, key) = key_of(object);
        let grants = self.of_kind(user, object.vhost().unwrap_or_default(), Kind::of(object), pattern);
        grants.and_then(|grants| grants.get(key)).map(|grant| grant.rights).unwrap_or_default()
    }

    /// Returns the grants of `user`, or of all users in name order.
    pub(crate) fn list<'a>(
        &'a self,
        user: Option<&str>,
    ) -> impl Iterator<Item = (&'a str, &'a Grant)> + use<'a> {
        let all = user.is_none().then(|| self.by_user.iter()).into_iter().flatten();
        all.chain(user.and_then(|user| self.by_user.get_key_value(user))).flat_map(|(user, vhosts)| {
            let grants = vhosts.values().flat_map(GrantsByKind::values).flat_map(GrantsByName::values);
            grants.map(move |grant| (user.as_str(), grant))
        })
    }

    pub(crate) fn set(&mut self, user: &str, object: &Object, rights: Rights) {
        let bytes = AccessRecord::Grant { user: user.to_owned(), object: object.clone(), rights }.bytes();
        let (pattern, key) = key_of(object);
        edit(&mut self.by_user, user.to_owned(), |vhosts| {
            edit(vhosts, object.vhost().unwrap_or_default().to_owned(), |kinds| {
                edit(kinds, (Kind::of(object), pattern), |names| {
                    if names.remove_mut(key) {
                        self.bytes -= bytes;
                    }
                    if !rights.is_empty() {
                        names.insert_mut(key.to_owned(), Grant { object: object.clone(), rights });
                        self.bytes += bytes;
                    }
                });
            });
        });
    }

    pub(crate) fn set_disabled(&mut self, user: &str, is_disabled: bool) {
        let bytes = AccessRecord::Disabled { user: user.to_owned(), is_disabled }.bytes();
        if self.disabled.remove_mut(user) {
            self.bytes -= bytes;
        }
        if is_disabled {
            self.disabled.insert_mut(user.to_owned());
            self.bytes += bytes;
        }
    }

    /// Removes the grants in a virtual host, so that a later one with its name does not inherit them.
    pub(crate) fn remove_vhost(&mut self, vhost: &str) {
        let before = self.clone();
        for (user, grant) in before.list(None).filter(|(_, grant)| grant.object.vhost() == Some(vhost)) {
            self.set(user, &grant.object, Rights::default());
        }
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = AccessRecord> {
        let disabled =
            self.disabled.iter().map(|user| AccessRecord::Disabled { user: user.clone(), is_disabled: true });
        disabled.chain(self.list(None).map(|(user, grant)| AccessRecord::Grant {
            user: user.to_owned(),
            object: grant.object.clone(),
            rights: grant.rights,
        }))
    }
}

impl Kind {
    fn of(object: &Object) -> Self {
        match object {
            Object::Topic(_) => Self::Topic,
            Object::Group(_) => Self::Group,
            Object::TransactionalId(_) => Self::TransactionalId,
            Object::Queue { .. } => Self::Queue,
            Object::Exchange { .. } => Self::Exchange,
            Object::MqttTopic { .. } => Self::MqttTopic,
        }
    }
}

/// Returns the map that holds the grants on an object, and their key there.
fn key_of(object: &Object) -> (Pattern, &str) {
    object.prefix().map_or((Pattern::Literal, object.name()), |prefix| (Pattern::Prefixed, prefix))
}

/// Changes the inner map under `key`, and keeps it only if it is not empty.
fn edit<K: Ord, L: Ord, V>(
    outer: &mut RedBlackTreeMapSync<K, RedBlackTreeMapSync<L, V>>,
    key: K,
    change: impl FnOnce(&mut RedBlackTreeMapSync<L, V>),
) {
    let mut inner = outer.get(&key).cloned().unwrap_or_default();
    change(&mut inner);
    if inner.is_empty() {
        outer.remove_mut(&key);
    } else {
        outer.insert_mut(key, inner);
    }
}
