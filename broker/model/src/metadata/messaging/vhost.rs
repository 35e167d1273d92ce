//! Virtual hosts, and the users who may access them.

use std::sync::Arc;

use rpds::RedBlackTreeMapSync;
use wire::kafka::{Str, Uuid};

use super::bindings::Bindings;
use super::exchange::Exchange;
use super::policy::Policy;
use super::queue::QueueDefinition;

/// The name of the virtual host that exists without being created.
pub const DEFAULT_VHOST: &str = "/";

/// All virtual hosts, and the AMQP attributes of users.
#[derive(Debug, Clone, Default)]
pub struct Definitions {}

impl Definitions {
    /// Returns the virtual host with this name.
    pub fn vhost(&self, _name: &str) -> Option<&Arc<Vhost>> {
        todo!()
    }

    /// Returns all virtual hosts in name order.
    pub fn vhosts(&self) -> impl Iterator<Item = &Arc<Vhost>> {
        std::iter::empty()
    }

    /// Returns a stored queue, or the delay queue of an exchange.
    pub fn queue_by_id(&self, _id: &Uuid) -> Option<&Arc<QueueDefinition>> {
        todo!()
    }

    /// Returns the queues that keep their messages in a topic, including those with `x-source` and delay queues.
    pub fn queues_of_topic(&self, _topic: &Uuid) -> impl Iterator<Item = &Arc<QueueDefinition>> {
        std::iter::empty()
    }

    /// Returns the attributes of a user, if any were set.
    pub fn user(&self, _name: &str) -> Option<&Arc<UserAttributes>> {
        todo!()
    }

    /// Returns the users that have attributes, in name order.
    pub fn users(&self) -> impl Iterator<Item = (&Str, &Arc<UserAttributes>)> {
        std::iter::empty()
    }
}

/// A virtual host: a namespace as AMQP clients see it.
#[derive(Debug, Clone)]
pub struct Vhost {
    /// The name that clients use.
    pub name: Str,
    /// The prefix of its topics, including the final dot. It is empty for [`DEFAULT_VHOST`].
    pub prefix: Str,
    /// The attributes that an administrator can change.
    pub attributes: VhostAttributes,
    /// The exchanges by name, including the predeclared ones and the default exchange, whose name is empty.
    pub exchanges: RedBlackTreeMapSync<Str, Arc<Exchange>>,
    /// The stored queues by name.
    pub queues: RedBlackTreeMapSync<Str, Arc<QueueDefinition>>,
    /// The bindings to exchanges and stored queues.
    pub bindings: Bindings,
    /// The policies by name.
    pub policies: RedBlackTreeMapSync<Str, Arc<Policy>>,
    /// The permissions by user name.
    pub permissions: RedBlackTreeMapSync<Str, Arc<Permissions>>,
}

/// The changeable attributes of a virtual host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VhostAttributes {
    /// Free text.
    pub description: String,
    /// Free labels.
    pub tags: Vec<String>,
    /// The type of a durable queue that is declared without `x-queue-type`. `None` means classic.
    pub default_queue_type: Option<super::queue::QueueType>,
}

/// What RabbitMQ stores about a user, in addition to the SCRAM credentials that all protocols share.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UserAttributes {
    /// Tags such as `administrator`, which grant access to the management API.
    pub tags: Vec<String>,
    /// A salted hash imported from RabbitMQ, with the name of its algorithm, such as
    /// `rabbit_password_hashing_sha256`. Setting a password removes it.
    pub password_hash: Option<(String, Vec<u8>)>,
}

/// An operation on a queue or an exchange.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Permission {
    /// Declaring and deleting.
    Configure,
    /// Publishing, and being the destination of a binding.
    Write,
    /// Consuming, purging, and being the source of a binding.
    Read,
}

/// The permissions of one user in one virtual host: a regular expression on names for each [`Permission`].
#[derive(Debug, Clone)]
pub struct Permissions {}

impl Permissions {
    /// Returns the regular expression for a permission.
    pub fn pattern(&self, _permission: Permission) -> &str {
        todo!()
    }

    /// Returns whether the user has a permission on the queue or exchange with this name.
    pub fn allows(&self, _permission: Permission, _name: &str) -> bool {
        todo!()
    }
}
