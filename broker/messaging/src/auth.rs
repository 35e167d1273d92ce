//! Authenticates clients, and checks their permissions in a virtual host.

use std::rc::Rc;

use broker_model::metadata::messaging::queue::QueueDefinition;
use broker_model::metadata::messaging::vhost::Permission;
use broker_model::metadata::view::Operation;
use broker_model::session::Session;
use broker_server::peer::Peer;
use reactor::resource::ClientKey;
use wire::amqp::Exception;
use wire::kafka::Str;

use crate::Messaging;

/// An authenticated user.
#[derive(Debug, Clone)]
pub struct User {
    /// The user name.
    pub name: Str,
    /// The session against which Kafka ACLs and quotas are checked.
    pub session: Session,
    /// The key to which the user's memory and CPU time are charged.
    pub key: ClientKey,
    /// Whether the user has every tag and permission without any record: the development user `guest`, or a Kafka
    /// principal that may alter the cluster.
    pub is_superuser: bool,
}

/// The access to the management API that a user's tags grant. Each level includes the lower ones.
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
}

/// The kind of object that a name refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource {
    /// A queue.
    Queue,
    /// An exchange.
    Exchange,
}

/// A user in a virtual host: one AMQP connection, or one request to the management API.
#[derive(Debug)]
pub struct Client {
    /// The user.
    pub user: User,
    /// The name of the virtual host.
    pub vhost: Str,
    /// The ID of the connection on this shard. `None` for a management request, which cannot own an exclusive queue.
    pub connection: Option<u64>,
}

/// Verifies a password, and on success sets the principal of the connection. A failure is reported only after
/// `connection.failed.authentication.delay.ms`.
pub async fn authenticate(
    _messaging: &Messaging,
    _peer: &Peer,
    _name: &str,
    _password: &[u8],
) -> Option<User> {
    todo!()
}

/// Returns the user that the connection's TLS client certificate identifies, for the mechanism `EXTERNAL`.
pub fn certificate_user(_messaging: &Messaging, _peer: &Peer) -> Option<User> {
    todo!()
}

impl User {
    /// Returns whether the user's tags currently grant a role.
    pub fn has_role(&self, _messaging: &Messaging, _role: Role) -> bool {
        todo!()
    }
}

impl Client {
    /// Opens a virtual host.
    ///
    /// # Errors
    /// Fails with `NOT_ALLOWED` if it does not exist, or if the user has no permissions in it.
    pub fn open(
        _messaging: &Messaging,
        _user: User,
        _vhost: &str,
        _connection: Option<u64>,
    ) -> Result<Rc<Self>, Exception> {
        todo!()
    }

    /// Checks that the user and the virtual host still exist, and that the user still has access.
    ///
    /// # Errors
    /// Fails with `CONNECTION_FORCED`.
    pub fn check_still_allowed(&self, _messaging: &Messaging) -> Result<(), Exception> {
        todo!()
    }

    /// Checks a permission. Repeating a check is cheap enough for every publish.
    ///
    /// # Errors
    /// Fails with `ACCESS_REFUSED`.
    pub fn authorize(
        &self,
        _messaging: &Messaging,
        _permission: Permission,
        _resource: Resource,
        _name: &str,
    ) -> Result<(), Exception> {
        todo!()
    }

    /// Checks the Kafka ACL on the topic of a queue with `x-source`. Other queues need none.
    ///
    /// # Errors
    /// Fails with `ACCESS_REFUSED`.
    pub fn authorize_source(
        &self,
        _messaging: &Messaging,
        _queue: &QueueDefinition,
        _operation: Operation,
    ) -> Result<(), Exception> {
        todo!()
    }

    /// Returns a queue of the virtual host. This checks no permission.
    ///
    /// # Errors
    /// Fails with `NOT_FOUND`, or with `RESOURCE_LOCKED` if the queue is exclusive to another connection.
    pub fn find_queue(
        &self,
        _messaging: &Messaging,
        _name: &str,
    ) -> Result<std::sync::Arc<QueueDefinition>, Exception> {
        todo!()
    }
}
