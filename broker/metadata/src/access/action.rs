//! The question that a protocol asks: who wants to do what.

use std::fmt;
use std::net::SocketAddr;

use super::audit::Subject;
use crate::limits::AUDIT_NAME_BYTES;
use crate::messaging::queue::QueueDefinition;
use crate::messaging::vhost::Permission;
use crate::records::access::Authority;
use crate::records::acl::{Access, CLUSTER, Resource};
use crate::session::{Principal, Session};

/// The name by which permissions refer to the default exchange.
pub(crate) const DEFAULT_EXCHANGE: &str = "amq.default";

/// The client, or the owner of a forward, whose permissions apply.
#[derive(Debug, Clone, Copy)]
pub struct Actor<'a> {
    /// The principal, and the address against which the hosts of ACLs are checked.
    pub session: &'a Session,
    /// Whether the actor needs no patterns, filters or tags. It still needs Kafka's ACLs, and a DENY applies to it.
    pub is_superuser: bool,
    /// The MQTT client ID, which topic filters can refer to.
    pub client_id: Option<&'a str>,
}

/// An operation that needs authorization.
#[derive(Debug, Clone, Copy)]
pub enum Action<'a> {
    /// Opening or keeping a connection, after authentication.
    Login,
    /// An operation on the Kafka resource with this name, which need not exist.
    Kafka(Access, Resource, &'a str),
    /// An operation that needs one of RabbitMQ's user tags.
    Manage(Role),
    /// An operation in the virtual host with this name.
    InVhost(&'a str, VhostAction<'a>),
}

/// An operation of AMQP, MQTT, STOMP or the management API. The default exchange has the empty name.
#[derive(Debug, Clone, Copy)]
pub enum VhostAction<'a> {
    /// Connecting to the virtual host.
    Open,
    /// An operation on the queue with this name.
    Queue(QueueOperation, &'a str),
    /// Like [`Self::Queue`], for a server-named exclusive queue. The caller must have checked that it is the actor's.
    Subscription(QueueOperation, &'a str),
    /// An operation that RabbitMQ's patterns do not govern, on the queue with this name: `Describe` for a listing or a
    /// passive declaration, `AlterConfigs` for a policy, or `Delete` for the deletion of its virtual host. The caller
    /// must have checked the access to the virtual host, and the role.
    Administer(Access, &'a str),
    /// Creating an exchange, writing to it, or binding from it.
    ///
    /// The result is provisional for two exchanges. On the default exchange, the caller must also check
    /// [`Self::Enqueue`]. On `amq.topic`, it must also check the key as an MQTT topic.
    Exchange(Permission, &'a str),
    /// Publishing with a routing key (`Write`) or binding with one (`Read`), on an exchange other than `amq.topic`. The
    /// caller must have checked [`Self::Exchange`]. Only scopes restrict keys, and only on topic exchanges.
    RoutingKey {
        /// `Write` or `Read`.
        permission: Permission,
        /// The name of the exchange.
        exchange: &'a str,
        /// The routing key or binding key.
        key: &'a str,
    },
    /// Declaring an exchange that exists.
    RedeclareExchange(&'a str),
    /// Deleting an exchange.
    DeleteExchange(&'a str),
    /// Storing a published message in one of its destinations.
    Enqueue {
        /// The exchange to which the message was published.
        exchange: &'a str,
        /// The queue to which it was routed, which may be the internal queue of a rule.
        queue: &'a QueueDefinition,
    },
    /// Publishing to an MQTT topic, or to every topic that a filter matches.
    MqttPublish(&'a str),
    /// Receiving an MQTT topic, or every topic that a filter matches.
    MqttReadAll(&'a str),
    /// Receiving at least one of the topics that a filter matches.
    MqttReadSome(&'a str),
}

/// An operation on a queue or stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum QueueOperation {
    /// Declaring a queue that does not exist.
    Create,
    /// Declaring a queue that exists.
    Redeclare,
    /// Adding or removing a binding to the queue.
    Bind,
    /// Consuming, getting or dead-lettering messages.
    Consume,
    /// Removing all ready messages.
    Purge,
    /// Deleting the queue.
    Delete,
}

/// The access that RabbitMQ's user tags give. Up to [`Role::Administrator`], each includes the lower ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// No access.
    None,
    /// The tag `management`.
    Management,
    /// The tag `policymaker`. Unlike the others, it is not included in [`Role::Monitoring`].
    Policymaker,
    /// The tag `monitoring`.
    Monitoring,
    /// The tag `administrator`.
    Administrator,
    /// The tag `impersonator`, which includes no other role. Even a superuser needs the tag.
    Impersonator,
}

impl<'a> Actor<'a> {
    /// Returns the actor for a session that has no privileges besides those of its principal.
    pub fn of(session: &'a Session) -> Self {
        Self { session, is_superuser: false, client_id: None }
    }
}

impl Authority {
    /// Returns the session against which the owner's permissions are checked.
    pub fn session(&self) -> Session {
        let address = self.host.parse().map_or(Session::INTERNAL.address, |ip| SocketAddr::new(ip, 0));
        let principal =
            if self.user.is_empty() { Principal::Broker } else { Principal::User(self.user.as_str().into()) };
        Session { address, principal, ..Session::INTERNAL }
    }
}

impl<'a> Action<'a> {
    /// Returns the operation, the kind of object and the name under which the audit log lists the action.
    pub(super) fn target(self) -> (Access, Subject, &'a str) {
        match self {
            Self::Login => (Access::Create, Subject::Connection, ""),
            Self::Kafka(access, resource, name) => (access, resource.into(), name),
            Self::Manage(role) => (role.cluster_access(), Resource::Cluster.into(), CLUSTER),
            Self::InVhost(vhost, VhostAction::Open) => (Access::Describe, Subject::Vhost, vhost),
            Self::InVhost(_, action) => action.target(),
        }
    }
}

impl<'a> VhostAction<'a> {
    /// Returns the Kafka operation whose DENY covers the action, the kind of object, and its name.
    pub(super) fn target(self) -> (Access, Subject, &'a str) {
        let exchange = |access, name: &'a str| {
            (access, Subject::Exchange, if name.is_empty() { DEFAULT_EXCHANGE } else { name })
        };
        match self {
            Self::Open => (Access::Describe, Subject::Vhost, ""),
            Self::Queue(operation, name) | Self::Subscription(operation, name) => {
                (operation.access(), Subject::Queue, name)
            }
            Self::Administer(access, name) => (access, Subject::Queue, name),
            Self::Exchange(Permission::Configure, name) => exchange(Access::Create, name),
            Self::Exchange(Permission::Write, name) => exchange(Access::Write, name),
            Self::Exchange(Permission::Read, name) => exchange(Access::Read, name),
            Self::RoutingKey { permission, exchange, .. } => Self::Exchange(permission, exchange).target(),
            Self::RedeclareExchange(name) => exchange(Access::Describe, name),
            Self::DeleteExchange(name) => exchange(Access::Delete, name),
            Self::Enqueue { queue, .. } => (Access::Write, Subject::Queue, queue.name.as_str()),
            Self::MqttPublish(topic) => (Access::Write, Subject::MqttTopic, topic),
            Self::MqttReadAll(filter) | Self::MqttReadSome(filter) => {
                (Access::Read, Subject::MqttTopic, filter)
            }
        }
    }
}

impl QueueOperation {
    /// Returns the Kafka operation whose DENY covers this one.
    pub(super) fn access(self) -> Access {
        match self {
            Self::Create => Access::Create,
            Self::Redeclare => Access::Describe,
            Self::Bind => Access::Write,
            Self::Consume | Self::Purge => Access::Read,
            Self::Delete => Access::Delete,
        }
    }
}

impl Role {
    /// The roles that a tag can give.
    pub const TAGGED: [Self; 5] =
        [Self::Management, Self::Policymaker, Self::Monitoring, Self::Administrator, Self::Impersonator];

    /// Returns the tag of the role.
    pub fn tag(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Management => "management",
            Self::Policymaker => "policymaker",
            Self::Monitoring => "monitoring",
            Self::Administrator => "administrator",
            Self::Impersonator => "impersonator",
        }
    }

    /// Returns whether a user with this tag has the role.
    pub(super) fn is_given_by(self, tag: &str) -> bool {
        Self::TAGGED.into_iter().find(|held| held.tag() == tag).is_some_and(|held| match (held, self) {
            (Self::Impersonator, _) | (Self::Monitoring, Self::Policymaker) => held == self,
            _ => held >= self,
        })
    }

    /// Returns the operation on the cluster whose DENY overrides the role.
    pub(super) fn cluster_access(self) -> Access {
        match self {
            Self::None | Self::Management | Self::Monitoring => Access::Describe,
            Self::Policymaker | Self::Administrator | Self::Impersonator => Access::Alter,
        }
    }
}

/// Names the permission that the action needs, such as `read on queue 'jobs' in vhost '/'`.
impl fmt::Display for Action<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (access, subject, name) = self.target();
        let name = format!("'{name:.AUDIT_NAME_BYTES$}'");
        match self {
            Self::Login => f.write_str("an enabled user"),
            Self::Kafka(_, Resource::Cluster, _) => write!(f, "{access:?} on the cluster"),
            Self::Kafka(_, Resource::Topic, _) => write!(f, "{access:?} on topic {name}"),
            Self::Kafka(_, Resource::Group, _) => write!(f, "{access:?} on group {name}"),
            Self::Kafka(_, resource, _) => write!(f, "{access:?} on {resource:?} {name}"),
            Self::Manage(role) => write!(f, "the tag {}", role.tag()),
            Self::InVhost(_, VhostAction::Open) => write!(f, "access to vhost {name}"),
            Self::InVhost(vhost, action) => {
                let permission = match (action, access) {
                    (VhostAction::Queue(QueueOperation::Purge, _), _) => "purge",
                    (VhostAction::Queue(QueueOperation::Bind, _), _) => "bind",
                    (VhostAction::Administer(..), Access::Describe) => "describe",
                    (_, Access::Read) => "read",
                    (_, Access::Write) => "write",
                    _ => "configure",
                };
                let kind = match subject {
                    Subject::Queue => "queue",
                    Subject::Exchange => "exchange",
                    _ => "MQTT topic",
                };
                write!(f, "{permission} on {kind} {name} in vhost '{vhost:.AUDIT_NAME_BYTES$}'")?;
                if let (Subject::Queue, Some(source)) =
                    (subject, crate::messaging::jms::source_of(self.target().2))
                {
                    write!(f, ", which has the permissions of queue '{source:.AUDIT_NAME_BYTES$}'")?;
                }
                match action {
                    VhostAction::RoutingKey { key, .. } => write!(f, " for key '{key:.AUDIT_NAME_BYTES$}'"),
                    _ => Ok(()),
                }
            }
        }
    }
}
