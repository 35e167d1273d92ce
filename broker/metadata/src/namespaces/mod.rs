//! Namespaces: name prefixes that belong to tenants, with their quotas and topic defaults.
//!
//! A namespace is stored in the record of the virtual host with its name. This module indexes the virtual hosts that
//! are namespaces by prefix, and counts what each contains. A name belongs to at most two namespaces, such as `acme`
//! and `acme.billing`. The quotas of both apply, and the inner one is its *owner*.

mod isolation;
pub mod role;
mod settings;

use std::ops::Bound;
use std::sync::Arc;

use rpds::RedBlackTreeMapSync;
use wire::kafka::Str;

use crate::image::{MetadataImage, Topic};
use crate::records::messaging::{BindingRecord, ExchangeRecord, MessagingRecord, QueueRecord};
use crate::{accounting, topic_name};
pub use settings::{NamespaceQuota, NamespaceSettings};

/// The number of levels to which namespaces nest.
pub const DEPTH_MAX: usize = 2;

/// A namespace, with the metadata that it contains.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Namespace {
    /// The name, which is also that of its virtual host.
    pub name: Str,
    /// The prefix of its topics, groups and transactional IDs, including the final dot.
    pub prefix: Str,
    /// The quotas and topic defaults.
    pub settings: Arc<NamespaceSettings>,
    /// The number of partitions, including those of nested namespaces. A view counts as one.
    pub partitions: u64,
    /// The estimated memory of the topics and group settings with its prefix, and of its AMQP definitions.
    pub metadata_bytes: u64,
}

/// All namespaces. Clones share unchanged data.
#[derive(Debug, Clone, Default)]
pub struct Namespaces {
    by_prefix: RedBlackTreeMapSync<Str, Namespace>,
    /// Each prefix, by its [normalized](topic_name::normalized) form.
    normalized: RedBlackTreeMapSync<String, Str>,
}

impl Namespaces {
    /// Returns whether there are no namespaces.
    pub fn is_empty(&self) -> bool {
        self.by_prefix.is_empty()
    }

    /// Returns the namespaces whose prefix starts with `prefix`, in prefix order.
    pub fn under<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a Namespace> {
        let following = self.by_prefix.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        following
            .map(|(_, namespace)| namespace)
            .take_while(move |namespace| namespace.prefix.starts_with(prefix))
    }

    /// Returns the namespaces that contain a topic, a group or a prefix, starting with the outer one.
    pub fn containing<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Namespace> {
        prefixes_of(if self.is_empty() { "" } else { name }).filter_map(|prefix| self.by_prefix.get(prefix))
    }

    /// Returns the prefix of the innermost namespace that contains `name`, or an empty string if there is none.
    pub fn owner<'a>(&'a self, name: &'a str) -> &'a str {
        self.containing(name).last().map_or("", |namespace| namespace.prefix.as_str())
    }

    /// Returns a prefix that `name` does not have, but whose topics it could collide with: `acme.` for `acme_x`.
    pub fn colliding(&self, name: &str) -> Option<&Str> {
        if self.is_empty() {
            return None;
        }
        let normalized = topic_name::normalized(name);
        let mut found =
            normalized.match_indices('_').filter_map(|(at, _)| self.normalized.get(&normalized[..=at]));
        found.find(|prefix| !name.starts_with(prefix.as_str()))
    }

    /// Returns the prefix of a namespace whose topics could collide with those of a new namespace.
    pub fn colliding_with_prefix(&self, prefix: &str) -> Option<&Str> {
        let key = topic_name::normalized(prefix);
        let longer = self.normalized.range(key.clone()..).take_while(|(other, _)| other.starts_with(&key));
        longer
            .map(|(_, other)| other)
            .find(|other| !other.starts_with(prefix))
            .or_else(|| self.colliding(prefix))
    }

    /// Checks that the namespaces which contain `name` have not grown beyond their quotas since `before`.
    ///
    /// # Errors
    /// Returns the message for the client.
    pub fn check_growth(&self, before: &Self, name: &str) -> Result<(), String> {
        for namespace in self.containing(name) {
            let Some(before) = before.by_prefix.get(&namespace.prefix) else { continue };
            for (quota, unit, used, needed) in [
                (NamespaceQuota::Partitions, "partitions", before.partitions, namespace.partitions),
                (
                    NamespaceQuota::MetadataBytes,
                    "bytes of metadata",
                    before.metadata_bytes,
                    namespace.metadata_bytes,
                ),
            ] {
                if let Some(limit) = namespace.settings.quota(quota).filter(|limit| needed > used.max(*limit))
                {
                    return Err(format!(
                        "Namespace '{}' would have {needed} {unit}, but its quota is {limit}. Delete topics or \
                         queues, or ask an administrator to raise the quota.",
                        namespace.name
                    ));
                }
            }
        }
        Ok(())
    }

    /// Accounts for a topic that was created, changed or deleted.
    pub(crate) fn count_topic(&mut self, before: Option<&Topic>, after: Option<&Topic>) {
        if let Some(topic) = before.or(after).filter(|_| !self.is_empty()) {
            self.count(&topic.name, before.map_or((0, 0), topic_usage), after.map_or((0, 0), topic_usage));
        }
    }

    /// Replaces the partitions and the metadata bytes that `name` contributes to its namespaces.
    pub(crate) fn count(&mut self, name: &str, before: (u64, u64), after: (u64, u64)) {
        for prefix in prefixes_of(name).filter(|_| before != after) {
            if let Some(namespace) = self.by_prefix.get_mut(prefix) {
                namespace.partitions = (namespace.partitions + after.0).saturating_sub(before.0);
                namespace.metadata_bytes = (namespace.metadata_bytes + after.1).saturating_sub(before.1);
            }
        }
    }
}

impl MetadataImage {
    /// Returns all namespaces.
    pub fn namespaces(&self) -> &Namespaces {
        &self.messaging.namespaces
    }

    /// Returns the namespace with this name.
    pub fn namespace(&self, name: &str) -> Option<&Namespace> {
        self.namespaces().by_prefix.get(&self.messaging.vhost(name)?.prefix)
    }

    /// Returns the topics whose names start with `prefix`.
    pub fn topics_with_prefix<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a Arc<Topic>> {
        self.topics_from(prefix).take_while(move |topic| topic.name.starts_with(prefix))
    }

    /// Applies a record to the AMQP definitions and to the namespaces.
    pub(crate) fn apply_messaging(&mut self, record: &MessagingRecord) -> Result<(), String> {
        let prefix_of = |name: &str| self.namespace(name).map(|namespace| namespace.prefix.clone());
        let (charged, bytes_before) = (charged_vhost(record).and_then(prefix_of), self.messaging.bytes);
        let replaced = match record {
            MessagingRecord::Namespace { name, .. } | MessagingRecord::RemoveNamespace { name } => {
                self.namespace(name).cloned()
            }
            _ => None,
        };
        self.messaging.apply(record)?;
        self.update_access(record);
        let namespaces = &mut self.messaging.namespaces;
        if let Some(namespace) = charged.and_then(|prefix| namespaces.by_prefix.get_mut(&prefix)) {
            namespace.metadata_bytes =
                (namespace.metadata_bytes + self.messaging.bytes).saturating_sub(bytes_before);
        }
        if let Some(replaced) = &replaced {
            namespaces.by_prefix.remove_mut(&replaced.prefix);
            namespaces.normalized.remove_mut(&topic_name::normalized(&replaced.prefix));
        }
        if let MessagingRecord::Namespace { name, prefix, settings } = record
            && let Some(settings) = NamespaceSettings::decode(settings).filter(|_| !prefix.is_empty())
        {
            let (partitions, metadata_bytes) = replaced.map_or_else(
                || self.count_contents(name, prefix),
                |before| (before.partitions, before.metadata_bytes),
            );
            let (name, prefix) = (Str::from(name.as_str()), Str::from(prefix.as_str()));
            let namespaces = &mut self.messaging.namespaces;
            namespaces.normalized.insert_mut(topic_name::normalized(&prefix), prefix.clone());
            let namespace =
                Namespace { name, prefix, settings: Arc::new(settings), partitions, metadata_bytes };
            namespaces.by_prefix.insert_mut(namespace.prefix.clone(), namespace);
        }
        Ok(())
    }

    /// Returns the partitions and the metadata bytes that a new namespace adopts.
    fn count_contents(&self, name: &str, prefix: &str) -> (u64, u64) {
        let groups = self.group_overrides.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        let groups = groups
            .take_while(|(id, _)| id.starts_with(prefix))
            .map(|(id, overrides)| accounting::group_bytes(id, overrides));
        let definitions = self.messaging.vhost(name).into_iter().flat_map(|vhost| vhost.records());
        let definitions = definitions
            .filter(|record| charged_vhost(record).is_some())
            .map(|record| accounting::definition_bytes(&record))
            .chain(self.messaging.vhost(name).map(|vhost| vhost.policy_pattern_bytes()));
        let topics = self.topics_with_prefix(prefix).map(|topic| topic_usage(topic));
        topics.fold((0, groups.chain(definitions).sum::<u64>()), |total, topic| {
            (total.0 + topic.0, total.1 + topic.1)
        })
    }
}

/// Returns the virtual host of a record that counts towards the metadata quota. Permissions do not count, so that
/// access to a full namespace can still be granted.
pub fn charged_vhost(record: &MessagingRecord) -> Option<&str> {
    match record {
        MessagingRecord::Exchange(ExchangeRecord { vhost, .. })
        | MessagingRecord::Queue(QueueRecord { vhost, .. })
        | MessagingRecord::Binding(BindingRecord { vhost, .. })
        | MessagingRecord::RemoveBinding(BindingRecord { vhost, .. })
        | MessagingRecord::RemoveExchange { vhost, .. }
        | MessagingRecord::RemoveQueue { vhost, .. }
        | MessagingRecord::Policy { vhost, .. }
        | MessagingRecord::RemovePolicy { vhost, .. } => Some(vhost),
        _ => None,
    }
}

fn prefixes_of(name: &str) -> impl Iterator<Item = &str> {
    name.match_indices('.').take(DEPTH_MAX).map(|(at, _)| &name[..=at])
}

fn topic_usage(topic: &Topic) -> (u64, u64) {
    (topic.partitions.len().max(1) as u64, accounting::topic_bytes(topic))
}
