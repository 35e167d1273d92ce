//! A user in a virtual host. [`broker_metadata::access`] decides what it may do, and writes the audit log. This module
//! caches the decisions that each message needs, and reports denials in RabbitMQ's words.

use std::cell::{Cell, OnceCell, RefCell, RefMut};
use std::rc::Rc;
use std::sync::Arc;

use broker_ledger::Owner;
use broker_metadata::access::{
    Action, Actor, MqttRights, QueueOperation, Role, VhostAction, filter_of_key, topic_of_key,
};
use broker_metadata::messaging::arguments::Subject;
pub use broker_metadata::messaging::jms::SERVER_NAMED;
use broker_metadata::messaging::queue::{QueueDefinition, QueueStorage};
use broker_metadata::messaging::topic_permissions::{Identity, MQTT_EXCHANGE};
use broker_metadata::messaging::vhost::Permission;
use broker_server::peer::Peer;
use reactor::Instant;
use wire::amqp::{Exception, ReplyCode};
use wire::kafka::Str;

use super::User;
use super::token::{Token, audit_rejected_token};
use crate::Messaging;
use crate::limits::ALLOWED_NAMES_MAX;

/// The name by which permissions refer to the default exchange.
const DEFAULT_EXCHANGE: &str = "amq.default";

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
    pub(crate) has_created_queue: Cell<bool>,
    decisions: RefCell<Decisions>,
    /// When the current token expires.
    expires_at: Cell<Option<Instant>>,
    /// The number of times that the client has replaced its token.
    refreshes: Cell<u64>,
}

/// The decisions for a client under one [`Client::access_version`].
#[derive(Debug, Default)]
struct Decisions {
    version: Option<u64>,
    /// Whether [`Client::check_still_allowed`] fails. The connection is then about to be closed.
    is_revoked: bool,
    /// The exchanges to which the client may publish.
    exchanges: AllowedNames,
    /// The queues that it may reach through the default exchange.
    queues: AllowedNames,
    mqtt: Option<MqttRights>,
}

/// Recently allowed names, sorted. Most clients use one, for which a tree is wasteful.
#[derive(Debug, Default)]
struct AllowedNames(Vec<Box<str>>);

impl Client {
    /// Opens a virtual host. A denial is audited.
    ///
    /// # Errors
    /// Fails with `NOT_ALLOWED` if it does not exist, or if the user has no access to it. Only an administrator can
    /// tell the two apart.
    pub fn open(
        messaging: &Messaging,
        user: User,
        vhost: &str,
        connection: Option<u64>,
    ) -> Result<Rc<Self>, Exception> {
        let topology = messaging.topology();
        let found = topology.vhost(vhost);
        if found.is_none() && user.has_role(messaging, Role::Administrator) {
            return Err(ReplyCode::NotAllowed.because(format!("vhost {vhost} not found")));
        }
        let decision = topology.image.authorize(user.actor(), Action::InVhost(vhost, VhostAction::Open));
        let (Some(found), Ok(())) = (found, decision) else {
            return Err(ReplyCode::NotAllowed.because(user.vhost_denial(vhost)));
        };
        Ok(Rc::new(Self {
            owner: messaging.context.shard.ledger.owner(vhost, &user.name, user.key),
            expires_at: Cell::new(user.expires_at),
            refreshes: Cell::new(0),
            user,
            vhost: found.name.clone(),
            connection,
            mqtt_client_id: OnceCell::new(),
            has_created_queue: Cell::new(false),
            decisions: RefCell::default(),
        }))
    }

    /// Checks that the user and the virtual host still exist, and that the user is enabled and still has access.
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
        if !topology.image.allows(self.actor(), Action::InVhost(&self.vhost, VhostAction::Open)) {
            return Err(code.because(self.user.vhost_denial(&self.vhost)));
        }
        Ok(())
    }

    /// Returns when the client's token expires, if it has one. The connection must then be closed.
    pub fn expires_at(&self) -> Option<Instant> {
        self.expires_at.get()
    }

    /// Returns whether the client's token has expired. A blocked connection outlives that, but gets no deliveries.
    pub(crate) fn has_expired(&self) -> bool {
        self.expires_at.get().is_some_and(|expires_at| reactor::now() >= expires_at)
    }

    /// Replaces the client's token, whose scopes apply from the next operation or delivery on. A password does not
    /// expire, so for a client without a token this does nothing, as in RabbitMQ.
    ///
    /// # Errors
    /// Fails with `NOT_ALLOWED` if the token is invalid, names another user, or gives no access to the virtual host.
    /// The refusal is audited, and the caller must close the connection.
    pub async fn refresh_token(
        &self,
        messaging: &Messaging,
        peer: &Peer,
        text: &[u8],
    ) -> Result<(), Exception> {
        let Some(scopes) = &self.user.session.scopes else { return Ok(()) };
        let refused =
            || ReplyCode::NotAllowed.because("the new token was refused; see the broker's audit log");
        let token = Token::verify(messaging, peer, text).await.map_err(|_| refused())?;
        if self.user.name != token.user.as_str() {
            audit_rejected_token(peer, "the new token names another user");
            return Err(refused());
        }
        scopes.replace(token.scopes.unwrap_or_default());
        self.expires_at.set(Some(token.expires_at));
        self.refreshes.update(|count| count + 1);
        let opening = Action::InVhost(&self.vhost, VhostAction::Open);
        messaging.topology().image.authorize(self.actor(), opening).map_err(|_| refused())
    }

    /// Returns a number that grows whenever the client's permissions may have changed.
    pub(crate) fn access_version(&self, messaging: &Messaging) -> u64 {
        messaging.context.shard.image_version() + self.refreshes.get()
    }

    /// Returns whether [`Self::check_still_allowed`] fails. This is cheap enough for every message.
    pub fn is_revoked(&self, messaging: &Messaging) -> bool {
        self.decisions(messaging).is_revoked
    }

    /// Returns the client as the subject of an access decision.
    pub fn actor(&self) -> Actor<'_> {
        Actor { client_id: self.mqtt_client_id.get().map(String::as_str), ..self.user.actor() }
    }

    /// Returns whether the client may perform an action. Nothing is audited.
    pub fn allows(&self, messaging: &Messaging, action: VhostAction<'_>) -> bool {
        let decide = || messaging.topology().image.allows(self.actor(), Action::InVhost(&self.vhost, action));
        let identity = Identity { user: &self.user.name, client_id: self.actor().client_id };
        match action {
            VhostAction::MqttPublish(topic) => {
                self.has_mqtt_right(messaging, |it| it.may_write(identity, topic))
            }
            VhostAction::MqttReadAll(filter) => {
                self.has_mqtt_right(messaging, |it| it.may_read_all(identity, filter))
            }
            VhostAction::MqttReadSome(filter) => {
                self.has_mqtt_right(messaging, |it| it.may_read_some(identity, filter))
            }
            VhostAction::Exchange(Permission::Write, MQTT_EXCHANGE) => {
                self.has_mqtt_right(messaging, MqttRights::may_write_some)
            }
            VhostAction::Exchange(Permission::Write, name) => {
                self.decisions(messaging).exchanges.allows(name, decide)
            }
            VhostAction::Enqueue { exchange: "", queue } => {
                self.decisions(messaging).queues.allows(&queue.name, decide)
            }
            _ => decide(),
        }
    }

    /// Checks that the client may perform an action. A denial is audited with the missing permission.
    ///
    /// # Errors
    /// Fails with `ACCESS_REFUSED`. The reason contains only names that the client has sent.
    pub fn authorize(&self, messaging: &Messaging, action: VhostAction<'_>) -> Result<(), Exception> {
        if self.allows(messaging, action) {
            return Ok(());
        }
        let _ = messaging.topology().image.authorize(self.actor(), Action::InVhost(&self.vhost, action));
        Err(self.denial(action))
    }

    /// Authorizes an operation on a queue. The client's own exclusive, server-named queue counts as a subscription.
    pub(crate) fn authorize_queue(
        &self,
        messaging: &Messaging,
        operation: QueueOperation,
        name: &str,
    ) -> Result<(), Exception> {
        let is_own = name.starts_with(SERVER_NAMED)
            && self
                .find_queue(messaging, name)
                .is_ok_and(|queue| matches!(queue.storage, QueueStorage::Temporary { owner: Some(_), .. }));
        let action = if is_own { VhostAction::Subscription } else { VhostAction::Queue };
        self.authorize(messaging, action(operation, name))
    }

    /// Checks that the client may publish to an exchange with a routing key. On `amq.topic` the key is an MQTT topic,
    /// so that another protocol cannot bypass topic permissions. A forward can use any key, and is checked as `#`.
    pub fn authorize_routing_key(
        &self,
        messaging: &Messaging,
        exchange: &str,
        key: &str,
    ) -> Result<(), Exception> {
        self.authorize(messaging, VhostAction::Exchange(Permission::Write, exchange))?;
        if exchange == MQTT_EXCHANGE {
            self.authorize(messaging, VhostAction::MqttPublish(&topic_of_key(key)))?;
        } else if self.user.has_scopes() {
            self.authorize(
                messaging,
                VhostAction::RoutingKey { permission: Permission::Write, exchange, key },
            )?;
        }
        Ok(())
    }

    /// Checks that the client may read every message that a binding to an exchange selects.
    pub fn authorize_binding_key(
        &self,
        messaging: &Messaging,
        exchange: &str,
        key: &str,
    ) -> Result<(), Exception> {
        self.authorize(messaging, VhostAction::Exchange(Permission::Read, exchange))?;
        if exchange == MQTT_EXCHANGE {
            self.authorize(messaging, VhostAction::MqttReadAll(&filter_of_key(key)))?;
        } else if self.user.has_scopes() {
            self.authorize(
                messaging,
                VhostAction::RoutingKey { permission: Permission::Read, exchange, key },
            )?;
        }
        Ok(())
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

    /// Returns RabbitMQ's error for a denied action.
    #[cold]
    pub(super) fn denial(&self, action: VhostAction<'_>) -> Exception {
        let (access, kind, name) = match action {
            VhostAction::Open => {
                return ReplyCode::AccessRefused.because(self.user.vhost_denial(&self.vhost));
            }
            VhostAction::Queue(operation, name) | VhostAction::Subscription(operation, name) => {
                match operation {
                    QueueOperation::Create | QueueOperation::Redeclare | QueueOperation::Delete => {
                        ("configure", "queue", name)
                    }
                    QueueOperation::Bind => ("write", "queue", name),
                    QueueOperation::Consume | QueueOperation::Purge => ("read", "queue", name),
                }
            }
            VhostAction::Administer(_, name) => ("configure", "queue", name),
            // The client has named the queue only on the default exchange.
            VhostAction::Enqueue { exchange: "", queue } => ("write", "queue", queue.name.as_str()),
            VhostAction::Enqueue { exchange, .. } => ("write", "a destination of exchange", exchange),
            VhostAction::Exchange(Permission::Configure, name)
            | VhostAction::RedeclareExchange(name)
            | VhostAction::DeleteExchange(name) => ("configure", "exchange", name),
            VhostAction::Exchange(Permission::Write, "") => ("write", "exchange", DEFAULT_EXCHANGE),
            VhostAction::Exchange(Permission::Write, name) => ("write", "exchange", name),
            VhostAction::Exchange(Permission::Read, name) => ("read", "exchange", name),
            VhostAction::RoutingKey { permission: Permission::Write, key, .. } => ("write", "topic", key),
            VhostAction::RoutingKey { key, .. } => ("read", "topic", key),
            VhostAction::MqttPublish(topic) => ("write", "topic", topic),
            VhostAction::MqttReadAll(filter) | VhostAction::MqttReadSome(filter) => ("read", "topic", filter),
        };
        let (vhost, user) = (&self.vhost, &self.user.name);
        let reason =
            format!("{access} access to {kind} '{name}' in vhost '{vhost}' refused for user '{user}'");
        ReplyCode::AccessRefused.because(reason)
    }

    fn has_mqtt_right(&self, messaging: &Messaging, check: impl FnOnce(&MqttRights) -> bool) -> bool {
        let mut decisions = self.decisions(messaging);
        let rights = || messaging.topology().image.mqtt_rights(self.actor(), &self.vhost);
        !decisions.is_revoked && check(decisions.mqtt.get_or_insert_with(rights))
    }

    fn decisions(&self, messaging: &Messaging) -> RefMut<'_, Decisions> {
        let (mut decisions, version) = (self.decisions.borrow_mut(), Some(self.access_version(messaging)));
        if decisions.version != version {
            let is_revoked = self.check_still_allowed(messaging).is_err();
            *decisions = Decisions { version, is_revoked, ..Decisions::default() };
        }
        decisions
    }
}

impl AllowedNames {
    fn allows(&mut self, name: &str, decide: impl FnOnce() -> bool) -> bool {
        let names = &mut self.0;
        let Err(index) = names.binary_search_by(|known| (**known).cmp(name)) else { return true };
        let is_allowed = decide();
        if is_allowed {
            if names.len() >= ALLOWED_NAMES_MAX {
                names.clear();
            }
            names.insert(index.min(names.len()), name.into());
        }
        is_allowed
    }
}
