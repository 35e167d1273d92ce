//! Applies the permissions of the owners of [forwards](broker_metadata::access::forwards) to messages.
//!
//! Each decision is made once for a [`Topology`]. A caller that gets a [`Held`] must keep its message or reject the
//! publish.

mod dead_ends;
mod monitor;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use broker_config::BrokerConfig;
use broker_metadata::access::forwards::{ForwardState, Owner};
use broker_metadata::access::{Denial, VhostAction};
use broker_metadata::image::MetadataImage;
use broker_metadata::messaging::bindings::{Binding, Destination};
use broker_metadata::messaging::exchange::Exchange;
use broker_metadata::messaging::queue::{QueueDefinition, QueueStorage};
use broker_metadata::messaging::topic_permissions::MQTT_EXCHANGE;
use broker_metadata::messaging::vhost::Vhost;
use broker_metadata::records::access::{Authority, ForwardId};
use broker_server::forwards::Pause;
use wire::kafka::Uuid;

pub use self::dead_ends::dead_end;
pub use self::monitor::{Forward, ForwardSnapshot, metrics, visit_all};
pub(crate) use self::monitor::{ForwardMetrics, start};
use crate::Topology;
use crate::limits::FORWARD_DECISIONS_MAX;

/// The reason why a message may not be forwarded now.
#[derive(Debug)]
pub struct Held {
    /// The forward, and the permission that its owner lacks.
    pub pause: Pause,
    /// Whether only one target is denied, so that the state of the forward does not show the pause.
    pub(crate) is_for_target: bool,
}

/// The decisions that were made for one topology.
pub(crate) struct Decisions {
    config: Arc<BrokerConfig>,
    known: RefCell<BTreeMap<Question, Decision>>,
}

pub(crate) type Decision = Result<(), Rc<Held>>;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Question {
    Rule(Uuid),
    Readers(Uuid),
    Source(Uuid),
    Target(Uuid, Uuid),
    RouteToMqtt(Uuid),
    // Exchanges and bindings have no ID, but their addresses are fixed while the topology exists.
    Alternate(*const Exchange),
    AlternateToMqtt(*const Exchange),
    Binding(*const Destination),
}

impl Decisions {
    pub(crate) fn new(config: &Arc<BrokerConfig>) -> Self {
        Self { config: Arc::clone(config), known: RefCell::default() }
    }
}

impl Topology {
    /// Checks the rule whose internal queue this is. Any other queue passes.
    pub(crate) fn check_rule(&self, queue: &QueueDefinition) -> Decision {
        let Some(rule) = &queue.rule else { return Ok(()) };
        self.decide(Question::Rule(queue.id), || self.check_state(ForwardId::of_rule(rule)))
    }

    /// Checks that dead letters or delayed messages may leave `source`, and enter `target` if they go to a queue.
    pub(crate) fn check_forwarding(
        &self,
        source: &QueueDefinition,
        target: Option<&QueueDefinition>,
    ) -> Decision {
        // The caller's definition can be older than this topology, for which the decision is kept.
        let source = self.queue_by_id(&source.id).map_or(source, Arc::as_ref);
        self.decide(Question::Source(source.id), || {
            self.check_owners(source, &|owner| self.check_source(owner, source))
        })?;
        let Some(target) = target else { return Ok(()) };
        self.check_rule(target)?;
        self.decide(Question::Target(source.id, target.id), || {
            self.check_owners(source, &|owner| self.check_target(owner, source, target))
        })
    }

    /// Checks that dead letters or delayed messages of `source` may pass `amq.topic`.
    pub(crate) fn check_route_to_mqtt(&self, source: &QueueDefinition) -> Decision {
        self.check_forwarding(source, None)?;
        let source = self.queue_by_id(&source.id).map_or(source, Arc::as_ref);
        self.decide(Question::RouteToMqtt(source.id), || {
            self.check_owners(source, &|owner| owner.check_route_to_mqtt())
        })
    }

    /// Returns whether the dead letters of a queue, or the messages of a delay queue, wait for all targets because a
    /// forward is paused.
    pub fn is_forwarding_paused(&self, source: &QueueDefinition) -> bool {
        self.image.queue_forwards(source).next().is_some() && self.check_forwarding(source, None).is_err()
    }

    /// Returns whether the alternate exchange of an exchange of this topology is paused.
    pub fn is_alternate_paused(&self, vhost: &Vhost, exchange: &Exchange) -> bool {
        exchange.alternate.is_some() && self.check_alternate(vhost, exchange).is_err()
    }

    /// Like [`MetadataImage::outliving_authority`], for the declarer of a temporary queue. The controller does not know
    /// these queues, so each node compares the images before and `after` a change.
    pub(crate) fn outliving_declarer(
        &self,
        queue: &QueueDefinition,
        after: &MetadataImage,
    ) -> Option<Authority> {
        let declarer = queue.declarer.as_deref().filter(|declarer| !declarer.is_unowned)?;
        let exists = |image: &MetadataImage| {
            let user = declarer.user.as_str();
            image.has_password(user) || (!declarer.has_password && image.messaging().user(user).is_some())
        };
        if exists(after) || !exists(&self.image) {
            return None;
        }
        let forward = ForwardId::of_arguments(&queue.vhost, &queue.name, &queue.arguments)?;
        let (_, target) = queue.dead_letter_ends().unwrap_or_default();
        let was_running = self.check_as(&forward, Some(declarer), &|owner| {
            self.check_source(owner, queue)?;
            owner.check_all_destinations(&target)
        });
        was_running.is_ok().then(|| declarer.after_removal(after))
    }

    /// Checks that unroutable messages may continue from an exchange of this topology to its alternate exchange.
    pub(crate) fn check_alternate(&self, vhost: &Vhost, exchange: &Exchange) -> Decision {
        self.decide(Question::Alternate(exchange), || {
            self.check_alternate_owner(vhost, exchange, &|owner| owner.check_alternate(exchange))
        })
    }

    /// Checks that the messages which take the alternate exchange of an exchange of this topology may pass `amq.topic`.
    pub(crate) fn check_alternate_to_mqtt(&self, vhost: &Vhost, exchange: &Exchange) -> Decision {
        self.decide(Question::AlternateToMqtt(exchange), || {
            self.check_alternate_owner(vhost, exchange, &|owner| owner.check_route_to_mqtt())
        })
    }

    /// Checks the binding from `amq.topic` of which `destination` is a field. A binding to a queue that can keep the
    /// messages passes, because the readers of that queue are checked instead.
    pub(crate) fn check_binding(&self, vhost: &Vhost, destination: &Destination) -> Decision {
        if let Destination::Queue(name) = destination
            && vhost.queues.get(name).is_none_or(|queue| queue.holds_paused_bindings())
        {
            return Ok(());
        }
        self.decide(Question::Binding(destination), || {
            let mut bindings = vhost.bindings.with_destination(destination);
            let binding = bindings.find(|binding| std::ptr::eq(&raw const binding.destination, destination));
            binding
                .and_then(|it| ForwardId::of_binding(&vhost.name, it))
                .map_or(Ok(()), |it| self.check_state(it))
        })
    }

    /// Returns the paused bindings to a stored queue, for whose MQTT topics each reader needs permission.
    pub(crate) fn paused_bindings<'a>(
        &'a self,
        queue: &'a QueueDefinition,
    ) -> impl Iterator<Item = &'a Binding> {
        let bindings = move || self.image.paused_bindings(&self.forwards.config.administrators, queue);
        let first = self.decide(Question::Readers(queue.id), || {
            let forward = bindings().next().and_then(|binding| ForwardId::of_binding(&queue.vhost, binding));
            forward.map_or(Ok(()), |forward| self.check_state(forward))
        });
        first.is_err().then(bindings).into_iter().flatten()
    }

    /// Returns whether the dead-letter exchange of a queue, or the exchange of a delay queue, was set up by a user.
    /// [`Self::check_forwarding`] then decides about its targets, also if it has become unowned.
    pub(crate) fn has_forwarding_owner(&self, source: &QueueDefinition) -> bool {
        self.image
            .queue_forwards(source)
            .next()
            .is_some_and(|it| self.image.owner_for_queue(source, &it).is_some())
    }

    fn check_source(&self, owner: &Owner<'_>, source: &QueueDefinition) -> Result<(), Denial> {
        owner.check_dead_letters(source)?;
        // The bindings of a temporary queue have no owners of their own.
        let Some(bindings) = self.temporary.bindings(&source.vhost) else { return Ok(()) };
        bindings
            .with_destination(&Destination::Queue(source.name.clone()))
            .filter(|binding| source.topic().is_none() && binding.source == MQTT_EXCHANGE)
            .try_for_each(|binding| owner.check_binding_key(&binding.routing_key))
    }

    fn check_target(
        &self,
        owner: &Owner<'_>,
        source: &QueueDefinition,
        target: &QueueDefinition,
    ) -> Result<(), Denial> {
        let exchange = source.settings.dead_letter_exchange.as_ref().unwrap_or(&source.name).as_str();
        let check = |queue: &QueueDefinition| owner.check_in_vhost(VhostAction::Enqueue { exchange, queue });
        let (QueueStorage::Source(topic), None) = (target.storage, &target.rule) else {
            return check(target);
        };
        // `target` stands for all queues on its topic, which receive the same copy.
        let mut sharing = self.image.messaging().queues_of_topic(&topic);
        if sharing.any(|queue| queue.rule.is_none() && queue.vhost == source.vhost && check(queue).is_ok()) {
            return Ok(());
        }
        check(target)
    }

    fn check_owners(&self, source: &QueueDefinition, check: &Check<'_>) -> Checked {
        let mut forwards = self.image.queue_forwards(source);
        forwards.try_for_each(|forward| {
            self.check_as(&forward, self.image.owner_for_queue(source, &forward), check)
        })
    }

    fn check_alternate_owner(&self, vhost: &Vhost, exchange: &Exchange, check: &Check<'_>) -> Checked {
        let Some(forward) = ForwardId::of_alternate(vhost, exchange) else { return Ok(()) };
        self.check_as(&forward, self.image.forward_owner(&forward), check)
    }

    fn check_as(&self, forward: &ForwardId, authority: Option<&Authority>, check: &Check<'_>) -> Checked {
        let Some(authority) = authority else { return Ok(()) };
        Owner::new(&self.image, &self.forwards.config.administrators, forward, authority)
            .and_then(|owner| check(&owner))
            .map_err(|denial| Box::new(Pause { forward: forward.clone(), denial }))
    }

    fn check_state(&self, forward: ForwardId) -> Checked {
        match self.image.forward_state(&self.forwards.config.administrators, &forward) {
            ForwardState::Paused(denial) => Err(Box::new(Pause { forward, denial })),
            ForwardState::Running | ForwardState::Unowned => Ok(()),
        }
    }

    fn decide(&self, question: Question, check: impl FnOnce() -> Checked) -> Decision {
        let mut known = self.forwards.known.borrow_mut();
        if known.len() >= FORWARD_DECISIONS_MAX {
            known.clear();
        }
        let is_for_target = matches!(
            question,
            Question::Target(..) | Question::RouteToMqtt(_) | Question::AlternateToMqtt(_)
        );
        let hold = |pause: Box<Pause>| Rc::new(Held { pause: *pause, is_for_target });
        known.entry(question).or_insert_with(|| check().map_err(hold)).clone()
    }
}

type Check<'a> = dyn Fn(&Owner<'_>) -> Result<(), Denial> + 'a;
type Checked = Result<(), Box<Pause>>;
