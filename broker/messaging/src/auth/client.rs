//! The permissions of a user in a virtual host.

use std::cell::{OnceCell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use broker_ledger::Owner;
use broker_metadata::messaging::arguments::Subject;
use broker_metadata::messaging::queue::{QueueDefinition, QueueStorage};
use broker_metadata::messaging::vhost::{Permission, Permissions};
use broker_metadata::view::{Operation, TopicRef};
use wire::amqp::{Exception, ReplyCode};
use wire::kafka::{Str, Uuid};

use super::User;
use crate::limits::GRANTED_NAMES_MAX;
use crate::{Messaging, Topology};

/// The name by which permissions refer to the default exchange.
const DEFAULT_EXCHANGE: &str = "amq.default";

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
    /// The party that is charged for the client's memory.
    pub owner: Owner,
    /// The ID of the connection on this shard. `None` for a management request, which cannot own an exclusive queue.
    pub connection: Option<u64>,
    /// The client ID of an MQTT connection, which topic permissions can refer to.
    pub mqtt_client_id: OnceCell<String>,
    grants: RefCell<Grants>,
}

/// A client's permissions, with the names that they have recently matched.
#[derive(Debug, Default)]
struct Grants {
    /// The version of the image that `permissions` was read from.
    image_version: Option<u64>,
    permissions: Option<Arc<Permissions>>,
    /// The matching names for each [`Permission`], sorted. Most clients use one, for which a tree is wasteful.
    names: [Vec<Box<str>>; 3],
}

impl Client {
    /// Opens a virtual host.
    ///
    /// # Errors
    /// Fails with `NOT_ALLOWED` if it does not exist, or if the user has no permissions in it.
    pub fn open(
        messaging: &Messaging,
        user: User,
        vhost: &str,
        connection: Option<u64>,
    ) -> Result<Rc<Self>, Exception> {
        let topology = messaging.topology();
        let Some(found) = topology.vhost(vhost) else {
            return Err(ReplyCode::NotAllowed.because(format!("vhost {vhost} not found")));
        };
        let client = Self {
            owner: messaging.context.shard.ledger.owner(vhost, &user.name, user.key),
            user,
            vhost: found.name.clone(),
            connection,
            mqtt_client_id: OnceCell::new(),
            grants: RefCell::default(),
        };
        client.check_vhost_access(&topology, ReplyCode::NotAllowed)?;
        Ok(Rc::new(client))
    }

    /// Checks that the user and the virtual host still exist, and that the user still has access.
    ///
    /// # Errors
    /// Fails with `CONNECTION_FORCED`.
    pub fn check_still_allowed(&self, messaging: &Messaging) -> Result<(), Exception> {
        let (topology, code) = (messaging.topology(), ReplyCode::ConnectionForced);
        if let Some(reason) = self.user.revocation(&topology.image) {
            return Err(code.because(reason));
        }
        if topology.vhost(&self.vhost).is_none() {
            return Err(code.because(format!("vhost '{}' is down", self.vhost)));
        }
        self.check_vhost_access(&topology, code)
    }

    /// Checks a permission. Repeating a check is cheap enough for every publish.
    ///
    /// # Errors
    /// Fails with `ACCESS_REFUSED`.
    pub fn authorize(
        &self,
        messaging: &Messaging,
        permission: Permission,
        resource: Resource,
        name: &str,
    ) -> Result<(), Exception> {
        if self.user.is_superuser {
            return Ok(());
        }
        let (mut grants, image_version) = (self.grants.borrow_mut(), messaging.context.shard.image_version());
        if grants.image_version != Some(image_version) {
            grants.update(image_version, self.permissions_in(&messaging.topology()));
        }
        let name = if resource == Resource::Exchange && name.is_empty() { DEFAULT_EXCHANGE } else { name };
        if grants.allows(permission, name) {
            return Ok(());
        }
        let access = match permission {
            Permission::Configure => "configure",
            Permission::Write => "write",
            Permission::Read => "read",
        };
        let kind = match resource {
            Resource::Queue => "queue",
            Resource::Exchange => "exchange",
        };
        Err(self.access_denied(access, kind, name))
    }

    /// Checks the Kafka ACL on the topic of a queue with `x-source`. Other queues need none.
    ///
    /// # Errors
    /// Fails with `ACCESS_REFUSED`.
    pub fn authorize_source(
        &self,
        messaging: &Messaging,
        queue: &QueueDefinition,
        operation: Operation,
    ) -> Result<(), Exception> {
        let QueueStorage::Source(id) = queue.storage else { return Ok(()) };
        self.authorize_kafka_topic(messaging, id, operation)
    }

    /// Checks the Kafka ACL on the topic with this ID, and fails with `ACCESS_REFUSED`.
    pub(crate) fn authorize_kafka_topic(
        &self,
        messaging: &Messaging,
        id: Uuid,
        operation: Operation,
    ) -> Result<(), Exception> {
        let topology = messaging.topology();
        let image = &topology.image;
        // A deleted topic has nothing left to protect.
        let Some(topic) = image.topic_by_id(&id) else { return Ok(()) };
        if image.view_for(&self.user.session).find(TopicRef::Id(id), operation).is_ok() {
            return Ok(());
        }
        let access = if operation == Operation::Write { "write" } else { "read" };
        Err(self.access_denied(access, "Kafka topic", &topic.name))
    }

    /// Returns a queue of the virtual host. This checks no permission.
    ///
    /// # Errors
    /// Fails with `NOT_FOUND`, or with `RESOURCE_LOCKED` if the queue is exclusive to another connection.
    pub fn find_queue(&self, messaging: &Messaging, name: &str) -> Result<Arc<QueueDefinition>, Exception> {
        let (topology, context, vhost) = (messaging.topology(), &messaging.context, &self.vhost);
        let Some(queue) = topology.queue(vhost, name) else {
            return Err(Subject::queue(vhost, name).not_found());
        };
        if let QueueStorage::Temporary { node, shard, owner: owner @ Some(_) } = queue.storage
            && (node.0, shard, owner) != (context.config.server.node_id, context.shard.index, self.connection)
        {
            return Err(Subject::queue(vhost, name).locked());
        }
        Ok(Arc::clone(queue))
    }

    fn permissions_in<'a>(&self, topology: &'a Topology) -> Option<&'a Arc<Permissions>> {
        topology.vhost(&self.vhost)?.permissions.get(&self.user.name)
    }

    fn check_vhost_access(&self, topology: &Topology, code: ReplyCode) -> Result<(), Exception> {
        if self.user.is_superuser || self.permissions_in(topology).is_some() {
            return Ok(());
        }
        Err(code.because(format!("access to vhost '{}' refused for user '{}'", self.vhost, self.user.name)))
    }

    pub(super) fn access_denied(&self, access: &str, kind: &str, name: &str) -> Exception {
        let (vhost, user) = (&self.vhost, &self.user.name);
        let reason =
            format!("{access} access to {kind} '{name}' in vhost '{vhost}' refused for user '{user}'");
        ReplyCode::AccessRefused.because(reason)
    }
}

impl Grants {
    /// Switches to the permissions of another image. The matching names stay valid if those have not changed.
    fn update(&mut self, image_version: u64, permissions: Option<&Arc<Permissions>>) {
        if self.permissions.as_ref().map(Arc::as_ptr) != permissions.map(Arc::as_ptr) {
            *self = Self { permissions: permissions.cloned(), ..Self::default() };
        }
        self.image_version = Some(image_version);
    }

    fn allows(&mut self, permission: Permission, name: &str) -> bool {
        let names = &mut self.names[permission as usize];
        let Err(index) = names.binary_search_by(|known| (**known).cmp(name)) else { return true };
        let is_allowed = self.permissions.as_ref().is_some_and(|patterns| patterns.allows(permission, name));
        if is_allowed {
            if names.len() >= GRANTED_NAMES_MAX {
                names.clear();
            }
            names.insert(index.min(names.len()), name.into());
        }
        is_allowed
    }
}
