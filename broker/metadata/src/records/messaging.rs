//! The stored form of the [messaging definitions](crate::messaging). Field tables are stored encoded.

use rkyv::{Archive, Deserialize, Serialize};

use super::TopicIdBytes;
use super::route_summary::RouteSummary;
use super::rule::{Direction, Rule};

/// One change to the definitions. A variant can be appended if it is no larger than the largest one.
#[derive(Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum MessagingRecord {
    /// Creates a namespace, which AMQP clients see as a virtual host, or replaces its settings.
    Namespace {
        name: String,
        /// The prefix of its topics, which never changes.
        prefix: String,
        /// Names and values. Unknown names are preserved.
        settings: Vec<(String, String)>,
    },
    /// Deletes a namespace that has no queues or delay queues left, with everything else in it.
    RemoveNamespace { name: String },
    /// Creates an exchange.
    Exchange(ExchangeRecord),
    /// Deletes an exchange with its delay queue, and the bindings from and to it.
    RemoveExchange { vhost: String, name: String },
    /// Creates a queue.
    Queue(QueueRecord),
    /// Deletes a queue with its bindings.
    RemoveQueue { vhost: String, name: String },
    /// Adds a binding.
    Binding(BindingRecord),
    /// Removes a binding.
    RemoveBinding(BindingRecord),
    /// Creates or replaces a policy.
    Policy {
        vhost: String,
        name: String,
        pattern: String,
        apply_to: String,
        priority: i64,
        definition: Vec<u8>,
    },
    /// Deletes a policy.
    RemovePolicy { vhost: String, name: String },
    /// Sets the `configure`, `write` and `read` patterns of a user.
    Permissions { vhost: String, user: String, patterns: [String; 3] },
    /// Removes the access of a user to a virtual host.
    RemovePermissions { vhost: String, user: String },
    /// Sets the [attributes](crate::messaging::vhost::UserAttributes) of a user.
    User { name: String, tags: Vec<String>, password_hash: Option<(String, Vec<u8>)> },
    /// Removes the attributes of a user, and its permissions in all virtual hosts.
    RemoveUser { name: String },
    /// Sets the name that the management API reports for the cluster.
    ClusterName { name: String },
    /// Restricts a user to the MQTT topics that match these filters.
    TopicPermissions { vhost: String, user: String, write: Vec<String>, read: Vec<String> },
    /// Removes the topic permissions of a user.
    RemoveTopicPermissions { vhost: String, user: String },
    /// Sets a global parameter to a JSON text.
    GlobalParameter { name: String, value: String },
    /// Deletes a global parameter.
    RemoveGlobalParameter { name: String },
    /// Creates or replaces a rule.
    Rule(Box<Rule>),
    /// Deletes a rule.
    RemoveRule { vhost: String, name: String },
    /// Sets or removes the route summary of a partition of `__mqtt_sessions`.
    RouteSummary { partition: i32, summary: Option<Box<RouteSummary>> },
}

/// The stored form of an [`Exchange`](crate::messaging::exchange::Exchange).
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ExchangeRecord {
    pub vhost: String,
    pub name: String,
    /// The name of the routing rule, such as `topic`.
    pub kind: String,
    pub is_durable: bool,
    pub is_auto_delete: bool,
    pub is_internal: bool,
    pub arguments: Vec<u8>,
    /// The ID and the topic of its delay queue.
    pub delay_queue: Option<([u8; 16], TopicIdBytes)>,
}

/// The stored form of a [`QueueDefinition`](crate::messaging::queue::QueueDefinition).
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct QueueRecord {
    pub id: [u8; 16],
    pub vhost: String,
    pub name: String,
    /// The name of the type, such as `quorum`.
    pub kind: String,
    pub is_durable: bool,
    pub is_auto_delete: bool,
    pub arguments: Vec<u8>,
    pub topic: TopicIdBytes,
    /// Whether the topic is deleted with the queue. If not, it is the queue's `x-source`.
    pub owns_topic: bool,
}

/// The stored form of a [`Binding`](crate::messaging::bindings::Binding).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
pub struct BindingRecord {
    pub vhost: String,
    pub source: String,
    pub destination: String,
    /// Whether the destination is a queue rather than an exchange.
    pub is_to_queue: bool,
    pub routing_key: String,
    pub arguments: Vec<u8>,
}

impl BindingRecord {
    pub(super) fn bytes(&self) -> usize {
        let Self { vhost, source, destination, routing_key, arguments, .. } = self;
        vhost.len() + source.len() + destination.len() + routing_key.len() + arguments.len()
    }
}

impl MessagingRecord {
    /// Returns whether the record only deletes something.
    pub fn is_removal(&self) -> bool {
        matches!(
            self,
            Self::RemoveNamespace { .. }
                | Self::RemoveExchange { .. }
                | Self::RemoveQueue { .. }
                | Self::RemoveBinding(_)
                | Self::RemovePolicy { .. }
                | Self::RemovePermissions { .. }
                | Self::RemoveTopicPermissions { .. }
                | Self::RemoveRule { .. }
                | Self::RouteSummary { summary: None, .. }
                | Self::RemoveUser { .. }
                | Self::RemoveGlobalParameter { .. }
        )
    }

    /// Returns the size of the record's variable-length content in bytes.
    pub fn bytes(&self) -> usize {
        let total =
            |texts: &[String]| texts.iter().map(|text| size_of::<String>() + text.len()).sum::<usize>();
        match self {
            Self::Namespace { name, prefix, settings } => {
                let settings = settings.iter().map(|(name, value)| name.len() + value.len());
                name.len() + prefix.len() + settings.sum::<usize>()
            }
            Self::RemoveNamespace { name }
            | Self::RemoveUser { name }
            | Self::RemoveGlobalParameter { name }
            | Self::ClusterName { name } => name.len(),
            Self::Exchange(ExchangeRecord { vhost, name, arguments, .. })
            | Self::Queue(QueueRecord { vhost, name, arguments, .. }) => {
                vhost.len() + name.len() + arguments.len()
            }
            Self::RemoveExchange { vhost, name }
            | Self::RemoveQueue { vhost, name }
            | Self::RemovePolicy { vhost, name }
            | Self::RemoveRule { vhost, name }
            | Self::RemoveTopicPermissions { vhost, user: name }
            | Self::RemovePermissions { vhost, user: name } => vhost.len() + name.len(),
            Self::Binding(binding) | Self::RemoveBinding(binding) => binding.bytes(),
            Self::Policy { vhost, name, pattern, definition, .. } => {
                vhost.len() + name.len() + pattern.len() + definition.len()
            }
            Self::Rule(rule) => {
                let Rule { vhost, name, mqtt_topic, kafka_topic, owner, .. } = &**rule;
                [vhost, name, mqtt_topic, kafka_topic, &owner.user, &owner.host].map(String::len).iter().sum()
            }
            Self::RouteSummary { summary, .. } => {
                summary.as_ref().map_or(0, |summary| size_of_val(summary.words.as_slice()))
            }
            Self::GlobalParameter { name, value } => name.len() + value.len(),
            Self::Permissions { vhost, user, patterns } => vhost.len() + user.len() + total(patterns),
            Self::TopicPermissions { vhost, user, write, read } => {
                vhost.len() + user.len() + total(write) + total(read)
            }
            Self::User { name, tags, password_hash } => {
                let hash = password_hash.as_ref().map_or(0, |(algorithm, hash)| algorithm.len() + hash.len());
                name.len() + total(tags) + hash
            }
        }
    }
}

impl From<MessagingRecord> for super::Record {
    fn from(record: MessagingRecord) -> Self {
        Self::Messaging(Box::new(record))
    }
}

/// Describes the change for the audit log, without any secret.
impl std::fmt::Debug for MessagingRecord {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let verb = if self.is_removal() { "deleted" } else { "set" };
        match self {
            Self::Namespace { name, .. } | Self::RemoveNamespace { name } => {
                write!(f, "{verb} vhost {name:?}")
            }
            Self::Exchange(ExchangeRecord { vhost, name, .. }) | Self::RemoveExchange { vhost, name } => {
                write!(f, "{verb} exchange {name:?} in vhost {vhost:?}")
            }
            Self::Queue(QueueRecord { vhost, name, .. }) | Self::RemoveQueue { vhost, name } => {
                write!(f, "{verb} queue {name:?} in vhost {vhost:?}")
            }
            Self::Binding(binding) | Self::RemoveBinding(binding) => {
                let BindingRecord { vhost, source, destination, .. } = binding;
                write!(f, "{verb} a binding from {source:?} to {destination:?} in vhost {vhost:?}")
            }
            Self::Policy { vhost, name, .. } | Self::RemovePolicy { vhost, name } => {
                write!(f, "{verb} policy {name:?} in vhost {vhost:?}")
            }
            Self::Permissions { vhost, user, patterns: [configure, write, read] } => {
                write!(f, "set the permissions of user {user:?} in vhost {vhost:?}: ")?;
                write!(f, "configure {configure:?}, write {write:?}, read {read:?}")
            }
            Self::TopicPermissions { vhost, user, write, read } => {
                write!(f, "set the topic permissions of user {user:?} in vhost {vhost:?}: ")?;
                write!(f, "write {write:?}, read {read:?}")
            }
            Self::User { name, tags, .. } => write!(f, "set the attributes of user {name:?}: tags {tags:?}"),
            Self::RemovePermissions { vhost, user } => {
                write!(f, "{verb} the permissions of user {user:?} in vhost {vhost:?}")
            }
            Self::RemoveTopicPermissions { vhost, user } => {
                write!(f, "{verb} the topic permissions of user {user:?} in vhost {vhost:?}")
            }
            Self::RemoveUser { name } => {
                write!(f, "{verb} the attributes of user {name:?}")
            }
            Self::GlobalParameter { name, .. } | Self::RemoveGlobalParameter { name } => {
                write!(f, "{verb} the global parameter {name:?}")
            }
            Self::Rule(rule) => {
                let Rule { vhost, name, mqtt_topic, kafka_topic, owner, .. } = &**rule;
                let way = if matches!(rule.direction, Direction::ToKafka { .. }) { "to" } else { "from" };
                write!(f, "set MQTT rule {name:?} in vhost {vhost:?}: ")?;
                write!(f, "{mqtt_topic:?} {way} topic {kafka_topic}, owned by {:?}", owner.user)
            }
            Self::RemoveRule { vhost, name } => write!(f, "deleted MQTT rule {name:?} in vhost {vhost:?}"),
            Self::RouteSummary { partition, .. } => {
                write!(f, "{verb} the MQTT route summary of partition {partition}")
            }
            Self::ClusterName { name } => write!(f, "set the cluster name to {name:?}"),
        }
    }
}
