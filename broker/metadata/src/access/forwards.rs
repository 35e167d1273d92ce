//! Decides whether the broker may move messages on behalf of a user.
//!
//! A *forward* is a definition that moves or exposes messages without a request. Its *owner* needs the permissions
//! that a client would need at both ends. The state is derived from the image and is never stored, so a forward resumes
//! as soon as its owner has them again. No check in this module writes to the audit log.
//!
//! Dead-letter exchanges, alternate exchanges, delayed exchanges and policies outlive a deleted owner. They continue as
//! *unowned* forwards, which are confined to their virtual host.

mod catalog;
mod owner;
mod unowned;

use broker_config::amqp::Administrators;

pub use self::catalog::End;
pub use self::owner::Owner;
use super::action::DEFAULT_EXCHANGE;
use super::{Action, Denial, QueueOperation, VhostAction, filter_of_key, topic_of_key};
use crate::image::MetadataImage;
use crate::messaging::arguments::DEAD_LETTER_EXCHANGE;
use crate::messaging::bindings::{Binding, Destination};
use crate::messaging::exchange::Exchange;
use crate::messaging::queue::{QueueDefinition, QueueStorage};
use crate::messaging::topic_permissions::MQTT_EXCHANGE;
use crate::messaging::vhost::{Permission, Vhost};
use crate::records::access::{Authority, ForwardId};
use crate::records::acl::{Access, Resource};
use crate::records::rule::Rule;
use crate::session::Session;

/// The state of a forward, as far as it does not depend on the route of a message.
#[derive(Debug, Clone)]
pub enum ForwardState {
    /// The owner has the permissions.
    Running,
    /// The forward runs without an owner, because its user was deleted or has no stored permissions.
    Unowned,
    /// The owner lacks a permission, or an unowned forward needs an owner.
    Paused(Denial),
}

type Checked = Result<(), Denial>;
type Checks<'a> = Box<dyn Iterator<Item = Checked> + 'a>;

impl ForwardState {
    /// Returns the state of a forward that has passed all of its checks.
    pub fn passed(owner: Option<&Authority>) -> Self {
        if owner.is_none_or(|owner| owner.is_unowned) { Self::Unowned } else { Self::Running }
    }

    /// Returns `running`, `unowned` or `paused`.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Unowned => "unowned",
            Self::Paused(_) => "paused",
        }
    }
}

impl MetadataImage {
    /// Returns the state of a stored forward. For a policy, this visits every queue and exchange of its virtual host.
    pub fn forward_state(&self, admins: &Administrators, forward: &ForwardId) -> ForwardState {
        self.forward_checks(admins, forward).map_or(ForwardState::Unowned, |mut checks| {
            let passed = || ForwardState::passed(self.forward_owner(forward));
            checks.find_map(Result::err).map_or_else(passed, ForwardState::Paused)
        })
    }

    /// Returns the checks behind [`Self::forward_state`], for a caller that yields between them, or `None` if the
    /// forward is unowned and has no checks.
    pub fn forward_checks<'a>(
        &'a self,
        admins: &'a Administrators,
        forward: &'a ForwardId,
    ) -> Option<Checks<'a>> {
        let authority = self.forward_owner(forward)?;
        match (forward, Owner::new(self, admins, forward, authority)) {
            // Removing an employee must not stop the data of a fleet, and a user without access can read nothing.
            (ForwardId::Binding(_), Err(_)) => None,
            // Every Kafka client can read the source.
            (ForwardId::View(_), _) if !self.acls().are_enforced() => Some(Box::new(std::iter::empty())),
            (_, Err(denial)) => Some(Box::new(std::iter::once(Err(denial)))),
            (_, Ok(owner)) => Some(owner.into_checks()),
        }
    }

    /// Checks that a user could own a stored forward.
    ///
    /// # Errors
    /// Returns the first permission that the user lacks.
    pub fn check_forward(
        &self,
        admins: &Administrators,
        forward: &ForwardId,
        authority: &Authority,
    ) -> Checked {
        Owner::new(self, admins, forward, authority)?.into_checks().collect()
    }

    /// Returns the identity with which a stored forward continues `after` a change that deletes its owner or removes its
    /// password. Returns `None` if the forward is paused already, always needs an owner, or is not affected.
    pub fn outliving_authority(
        &self,
        admins: &Administrators,
        forward: &ForwardId,
        after: &Self,
    ) -> Option<Authority> {
        if !matches!(forward, ForwardId::Queue { .. } | ForwardId::Exchange { .. } | ForwardId::Policy { .. })
        {
            return None;
        }
        let authority = self.forward_owner(forward)?;
        if Owner::new(after, admins, forward, authority).is_ok() {
            return None;
        }
        let owner = Owner::new(self, admins, forward, authority).ok()?;
        owner.check_all_destinations(&self.forward_ends(forward).1).ok()?;
        owner.into_checks().all(|checked| checked.is_ok()).then(|| authority.after_removal(after))
    }

    /// Like [`Self::check_forward`], for the client that is setting up the forward. The scopes of its token apply.
    pub fn check_new_forward(
        &self,
        admins: &Administrators,
        forward: &ForwardId,
        authority: &Authority,
        client: &Session,
    ) -> Checked {
        let owner = Owner::new(self, admins, forward, authority)?.with_scopes_of(client);
        owner.check_later_matches()?;
        owner.into_checks().collect()
    }

    /// Returns the paused bindings to a stored queue. They still fill the queue, so each reader of the queue needs
    /// permission for their MQTT topics.
    pub fn paused_bindings<'a>(
        &'a self,
        admins: &'a Administrators,
        queue: &'a QueueDefinition,
    ) -> impl Iterator<Item = &'a Binding> {
        let destination = Destination::Queue(queue.name.clone());
        let vhost = self.messaging().vhost(&queue.vhost).filter(|_| queue.holds_paused_bindings());
        let bindings = vhost.map(|vhost| vhost.bindings.with_destination(&destination));
        bindings.into_iter().flatten().map(|binding| &**binding).filter(move |binding| {
            ForwardId::of_binding(&queue.vhost, binding).is_some_and(|forward| {
                matches!(self.forward_state(admins, &forward), ForwardState::Paused(_))
            })
        })
    }
}

impl QueueDefinition {
    /// Returns whether the queue keeps the messages of a paused binding. With `x-source` it cannot, because the topic
    /// has other readers.
    pub fn holds_paused_bindings(&self) -> bool {
        !matches!(self.storage, QueueStorage::Source(_))
    }
}

impl<'a> Owner<'a> {
    /// Checks both ends of a rule.
    pub fn check_rule(&self, rule: &Rule) -> Checked {
        if rule.is_to_kafka() {
            self.check_in_vhost(VhostAction::MqttReadAll(&rule.filter()))?;
            self.check_topic(Access::Write, &rule.kafka_topic)
        } else {
            self.check_topic(Access::Read, &rule.kafka_topic)?;
            self.check_in_vhost(VhostAction::MqttPublish(&rule.filter()))
        }
    }

    /// Checks that the dead letters of a queue may leave it and enter its dead-letter exchange.
    pub fn check_dead_letters(&self, queue: &QueueDefinition) -> Checked {
        let Some(exchange) = queue.settings.dead_letter_exchange.as_deref() else { return Ok(()) };
        let key = queue.settings.dead_letter_routing_key.as_deref();
        // As in RabbitMQ, a declaration that adds only a routing key to a policy needs no further permission patterns.
        if !matches!(self.forward, ForwardId::Queue { .. })
            || queue.arguments.get(DEAD_LETTER_EXCHANGE).is_some()
        {
            self.check_in_vhost(VhostAction::Queue(QueueOperation::Consume, &queue.name))?;
            self.check_publish(exchange, key)?;
        } else if let QueueStorage::Source(id) = queue.storage
            && let Some(topic) = self.image.topic_by_id(&id)
        {
            self.check_topic(Access::Read, &topic.name)?;
        }
        self.check_stored_bindings(queue)?;
        let only_target = key.filter(|_| exchange.is_empty()).and_then(|key| self.vhost()?.queues.get(key));
        only_target.map_or(Ok(()), |queue| self.check_in_vhost(VhostAction::Enqueue { exchange, queue }))
    }

    /// Checks that the unroutable messages of an exchange may enter its alternate exchange.
    pub fn check_alternate(&self, exchange: &Exchange) -> Checked {
        let Some(alternate) = &exchange.alternate else { return Ok(()) };
        self.check_in_vhost(VhostAction::Exchange(Permission::Read, &exchange.name))?;
        if exchange.name == MQTT_EXCHANGE {
            self.check_binding_key("#")?;
        }
        // The empty name would also pass with a grant on a single queue.
        self.check_publish(if alternate.is_empty() { DEFAULT_EXCHANGE } else { alternate.as_str() }, None)
    }

    /// Checks that the owner may publish to every queue that a forward with this target can reach. On the default
    /// exchange, only that check limits a user with grants on single queues, and an unowned forward no longer has it.
    pub fn check_all_destinations(&self, target: &End) -> Checked {
        if target.kind == "exchange" && !matches!(target.name.as_str(), "" | DEFAULT_EXCHANGE) {
            return Ok(());
        }
        let vhost = self.vhost().filter(|_| target.kind == "queue");
        self.check_in_vhost(match vhost.and_then(|vhost| vhost.queues.get(target.name.as_str())) {
            Some(queue) => VhostAction::Enqueue { exchange: "", queue },
            None => VhostAction::Exchange(Permission::Write, DEFAULT_EXCHANGE),
        })
    }

    /// Checks that messages may pass `amq.topic` by way of other exchanges. Only an unowned forward can fail, because
    /// the user who has bound that exchange may publish to all MQTT topics.
    pub fn check_route_to_mqtt(&self) -> Checked {
        if self.is_unowned { self.check_in_vhost(VhostAction::MqttPublish("#")) } else { Ok(()) }
    }

    /// Checks that the owner may read all MQTT topics that a binding from `amq.topic` selects.
    pub fn check_binding_key(&self, key: &str) -> Checked {
        self.check_in_vhost(VhostAction::MqttReadAll(&filter_of_key(key)))
    }

    /// Checks a permission on a Kafka topic.
    pub fn check_topic(&self, access: Access, name: &str) -> Checked {
        self.check(Action::Kafka(access, Resource::Topic, name))
    }

    /// Checks that the MQTT messages which stored bindings put into a queue may leave it.
    fn check_stored_bindings(&self, queue: &QueueDefinition) -> Checked {
        let mut paused = self.image.paused_bindings(self.admins, queue);
        if !self.is_unowned {
            return paused.try_for_each(|binding| self.check_binding_key(&binding.routing_key));
        }
        if let Some(binding) = paused.next() {
            let filter = filter_of_key(&binding.routing_key);
            let reading = Action::InVhost(&queue.vhost, VhostAction::MqttReadAll(&filter));
            return Err(unowned::needs_owner(reading, "a paused binding fills its queue"));
        }
        let destination = Destination::Queue(queue.name.clone());
        let mut bindings =
            self.vhost().into_iter().flat_map(|vhost| vhost.bindings.with_destination(&destination));
        // If one MQTT topic needs an owner, all do.
        let first = bindings.find(|binding| binding.source == MQTT_EXCHANGE);
        first.map_or(Ok(()), |binding| self.check_binding_key(&binding.routing_key))
    }

    /// Checks a publish with a routing key, or with any.
    fn check_publish(&self, exchange: &str, key: Option<&str>) -> Checked {
        self.check_in_vhost(VhostAction::Exchange(Permission::Write, exchange))?;
        if exchange == MQTT_EXCHANGE {
            self.check_in_vhost(VhostAction::MqttPublish(&topic_of_key(key.unwrap_or("#"))))?;
        }
        let (permission, key) = (Permission::Write, key.unwrap_or("#"));
        self.check_in_vhost(VhostAction::RoutingKey { permission, exchange, key })
    }

    fn into_checks(self) -> Checks<'a> {
        let checked = match (self.forward, self.vhost()) {
            (ForwardId::View(_), _) => {
                Some(self.check_topic(Access::Read, &self.image.forward_ends(self.forward).0.name))
            }
            (ForwardId::Group(_), _) => {
                Some(self.check_topic(Access::Write, &self.image.forward_ends(self.forward).1.name))
            }
            (_, None) => None,
            (ForwardId::Queue { name, .. }, Some(vhost)) => {
                vhost.queues.get(name.as_str()).map(|queue| self.check_dead_letters(queue))
            }
            (ForwardId::Exchange { name, .. }, Some(vhost)) => {
                vhost.exchanges.get(name.as_str()).map(|exchange| self.check_if_own(vhost, exchange))
            }
            (ForwardId::Binding(binding), _) => Some(self.check_binding_key(&binding.routing_key)),
            (ForwardId::Rule { name, .. }, Some(vhost)) => {
                vhost.rules.get(name.as_str()).map(|rule| self.check_rule(rule))
            }
            (ForwardId::Policy { name, .. }, Some(vhost)) => {
                let owner = self.clone();
                let queues = vhost.queues.values().map(move |queue| {
                    let applies = queue.settings.policy.as_deref() == Some(name.as_str())
                        && owner.image.queue_forwards(queue).any(|forward| forward == *owner.forward);
                    if applies { owner.check_dead_letters(queue) } else { Ok(()) }
                });
                return Box::new(
                    queues.chain(vhost.exchanges.values().map(move |it| self.check_if_own(vhost, it))),
                );
            }
        };
        Box::new(checked.into_iter())
    }

    fn check_if_own(&self, vhost: &Vhost, exchange: &Exchange) -> Checked {
        let is_own = ForwardId::of_alternate(vhost, exchange).as_ref() == Some(self.forward);
        if is_own { self.check_alternate(exchange) } else { Ok(()) }
    }

    fn vhost(&self) -> Option<&'a Vhost> {
        self.image.messaging().vhost(self.forward.vhost()?).map(|vhost| &**vhost)
    }
}
