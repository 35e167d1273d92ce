//! The stored form of grants, disabled and deleted users, and the owners of forwards.

use std::fmt;

use rkyv::{Archive, Deserialize, Serialize};

use super::messaging::BindingRecord;

/// Stands for the exclusive queues that the broker names, such as reply queues. A grant of `read` on this name lets a
/// client create and consume its own, and a grant of `write` lets it send to any whose name it knows. It is not a
/// [prefix](Object::prefix), which would also open the queues of other clients.
pub const SERVER_NAMED_QUEUES: &str = "amq.gen-*";
/// The [host](Authority::host) of an owner that was deleted. No client has it.
pub const DELETED_HOST: &str = "deleted";
/// The bytes that a record is charged in addition to its strings.
const OVERHEAD_BYTES: usize = 256;

/// One change to the access model.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum AccessRecord {
    /// Replaces the rights of a user on an object, which need not exist. Empty rights remove the grant.
    Grant { user: String, object: Object, rights: Rights },
    /// Disables or enables a user name, which need not have a password.
    Disabled { user: String, is_disabled: bool },
    /// Sets the owner of a forward. The owner is dropped with the object that defines the forward.
    Owner { forward: ForwardId, owner: Authority },
    /// Notes that a user was deleted, and that the next one with its name is this incarnation.
    Deleted { user: String, next: Incarnation },
}

/// Tells apart the successive users with one name. It is the number of the name's latest deletion, counted over all names.
/// A wider number would change the alignment, and so the stored form, of every [`AccessRecord`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
pub struct Incarnation(pub u32);

impl Incarnation {
    /// The incarnation of a name without a recorded deletion.
    pub const FIRST: Self = Self(0);
}

/// The rights of a grant. `docs/reference/permissions.md` lists the operations of each.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
pub struct Rights {
    pub read: bool,
    pub write: bool,
    pub manage: bool,
}

/// The object of a grant. A name that ends with `*` is a [prefix](Self::prefix). An MQTT topic filter has MQTT's
/// wildcards instead, and variables.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
pub enum Object {
    Topic(String),
    Group(String),
    TransactionalId(String),
    Queue { vhost: String, name: String },
    Exchange { vhost: String, name: String },
    MqttTopic { vhost: String, filter: String },
}

/// A definition that makes the broker move or expose messages without a request.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
pub enum ForwardId {
    /// A view of a topic.
    View(String),
    /// The dead letters of a share group.
    Group(String),
    /// The `x-dead-letter-exchange` of a queue.
    Queue { vhost: String, name: String },
    /// The delayed messages and the alternate exchange of an exchange.
    Exchange { vhost: String, name: String },
    /// The dead-letter exchange or alternate exchange of a policy.
    Policy { vhost: String, name: String },
    /// A stored binding from `amq.topic`.
    Binding(Box<BindingRecord>),
    /// An MQTT rule, which stores its owner itself.
    Rule { vhost: String, name: String },
}

/// The user on whose behalf the broker forwards messages. It names an identity, and holds no permission: those are
/// looked up whenever they are needed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Authority {
    /// The user name, which is empty for the broker itself.
    pub user: String,
    /// The IP address against which the hosts of ACLs are checked, or [`DELETED_HOST`].
    pub host: String,
    /// Whether `Alter` on the cluster replaces permissions in the virtual host, as it does for the CLI's commands.
    pub acts_as_operator: bool,
    /// Whether the user had a stored password, and so counts as deleted without one.
    pub has_password: bool,
    /// Whether the forward runs without the permissions of the user, confined to its virtual host. A DENY for the name
    /// still applies, and so does disabling it.
    pub is_unowned: bool,
}

impl AccessRecord {
    /// Returns the total length of the record's strings.
    pub fn text_bytes(&self) -> usize {
        match self {
            Self::Grant { user, object, .. } => {
                user.len() + object.vhost().map_or(0, str::len) + object.name().len()
            }
            Self::Disabled { user, .. } | Self::Deleted { user, .. } => user.len(),
            Self::Owner { forward, owner } => forward.text_bytes() + owner.user.len() + owner.host.len(),
        }
    }

    /// Returns the size that counts toward the limit on ACLs or, for an owner, toward the limit on metadata.
    pub fn bytes(&self) -> usize {
        OVERHEAD_BYTES + self.text_bytes()
    }
}

impl From<AccessRecord> for super::Record {
    fn from(record: AccessRecord) -> Self {
        Self::Access(Box::new(record))
    }
}

impl Rights {
    /// Only the right to read.
    pub const READ: Self = Self { read: true, write: false, manage: false };
    /// Only the right to write.
    pub const WRITE: Self = Self { read: false, write: true, manage: false };
    /// Only the right to manage.
    pub const MANAGE: Self = Self { read: false, write: false, manage: true };
    /// All three rights.
    pub const ALL: Self = Self { read: true, write: true, manage: true };

    /// Returns whether no right is set.
    pub fn is_empty(self) -> bool {
        self == Self::default()
    }

    /// Returns the rights that are in either set.
    #[must_use]
    pub fn union(self, other: Self) -> Self {
        Self {
            read: self.read || other.read,
            write: self.write || other.write,
            manage: self.manage || other.manage,
        }
    }

    /// Returns the rights that are not in `other`.
    #[must_use]
    pub fn without(self, other: Self) -> Self {
        Self {
            read: self.read && !other.read,
            write: self.write && !other.write,
            manage: self.manage && !other.manage,
        }
    }

    /// Returns whether the two sets share a right.
    pub fn intersects(self, other: Self) -> bool {
        self.without(other) != self
    }

    /// Returns the names of the rights that are set.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        let all = [(self.read, "read"), (self.write, "write"), (self.manage, "manage")];
        all.into_iter().filter_map(|(is_set, name)| is_set.then_some(name))
    }
}

/// Formats the rights as on the command line, such as `read,write`.
impl fmt::Display for Rights {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.names().collect::<Vec<_>>().join(","))
    }
}

impl Object {
    /// Returns the object with this [kind](Self::kind), or `None` for an unknown kind. Kafka's objects ignore `vhost`.
    pub fn new(kind: &str, vhost: &str, name: &str) -> Option<Self> {
        let (vhost, name) = (vhost.to_owned(), name.to_owned());
        Some(match kind {
            "topic" => Self::Topic(name),
            "group" => Self::Group(name),
            "transactional-id" => Self::TransactionalId(name),
            "queue" => Self::Queue { vhost, name },
            "exchange" => Self::Exchange { vhost, name },
            "mqtt-topic" => Self::MqttTopic { vhost, filter: name },
            _ => return None,
        })
    }

    /// Returns the name of the command-line option for this kind of object, such as `mqtt-topic`.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Topic(_) => "topic",
            Self::Group(_) => "group",
            Self::TransactionalId(_) => "transactional-id",
            Self::Queue { .. } => "queue",
            Self::Exchange { .. } => "exchange",
            Self::MqttTopic { .. } => "mqtt-topic",
        }
    }

    /// Returns the virtual host, or `None` for one of Kafka's objects.
    pub fn vhost(&self) -> Option<&str> {
        match self {
            Self::Topic(_) | Self::Group(_) | Self::TransactionalId(_) => None,
            Self::Queue { vhost, .. } | Self::Exchange { vhost, .. } | Self::MqttTopic { vhost, .. } => {
                Some(vhost)
            }
        }
    }

    /// Returns the name or the topic filter.
    pub fn name(&self) -> &str {
        match self {
            Self::Topic(name)
            | Self::Group(name)
            | Self::TransactionalId(name)
            | Self::Queue { name, .. }
            | Self::Exchange { name, .. }
            | Self::MqttTopic { filter: name, .. } => name,
        }
    }

    /// Returns the name without its final `*`, if the object stands for all names that start with that text.
    pub fn prefix(&self) -> Option<&str> {
        match self {
            Self::MqttTopic { .. } => None,
            Self::Queue { name, .. } if name == SERVER_NAMED_QUEUES => None,
            _ => self.name().strip_suffix('*'),
        }
    }
}

/// Formats the object on one line, such as `queue 'jobs' in vhost '/'`.
impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} '{}'", self.kind(), self.name().escape_debug())?;
        self.vhost().map_or(Ok(()), |vhost| write!(f, " in vhost '{}'", vhost.escape_debug()))
    }
}

impl ForwardId {
    fn text_bytes(&self) -> usize {
        match self {
            Self::View(name) | Self::Group(name) => name.len(),
            Self::Queue { vhost, name }
            | Self::Exchange { vhost, name }
            | Self::Policy { vhost, name }
            | Self::Rule { vhost, name } => vhost.len() + name.len(),
            Self::Binding(binding) => binding.bytes(),
        }
    }
}
