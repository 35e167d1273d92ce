//! Follows bindings from an exchange to queues.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use broker_metadata::messaging::bindings::{Bindings, Destination, HashInput};
use broker_metadata::messaging::exchange::{Exchange, ExchangeKind};
use broker_metadata::messaging::jms;
use broker_metadata::messaging::queue::QueueDefinition;
use broker_metadata::messaging::vhost::Vhost;
use smallvec::{SmallVec, smallvec};
use wire::amqp::properties::Properties;
use wire::amqp::table::{self, ValueView};
use wire::kafka::Uuid;

use crate::temporary::reply::PSEUDO_QUEUE;
use crate::topology::forwards::{Decision, Held};
use crate::{Message, Topology, mqtt};

/// The header with further routing keys.
pub(crate) const CC: &str = "CC";
/// The header with further routing keys that consumers do not see.
pub(super) const BCC: &str = "BCC";

/// Routes one message in one virtual host.
pub(super) struct Router<'a, 'm> {
    topology: &'a Topology,
    vhost: &'a Vhost,
    message: &'m Message,
    properties: Properties<'m>,
    /// The routing key, followed by the keys in `CC` and `BCC`.
    pub(super) keys: SmallVec<[&'m str; 2]>,
    /// Whether `x-delayed-message` exchanges act on `x-delay`.
    may_delay: bool,
    /// Whether paused bindings and alternate exchanges are followed.
    ignores_pauses: bool,
    /// The queue that forwards the message, if no client publishes it.
    source: Option<&'m QueueDefinition>,
}

/// The result of routing a message.
#[derive(Default)]
pub(super) struct Found<'a> {
    /// The queues by ID, including the delay queues of exchanges.
    pub(super) queues: BTreeMap<Uuid, &'a Arc<QueueDefinition>>,
    /// The queues of the matching rules to Kafka, in the order of their names.
    pub(super) rules: Vec<&'a Arc<QueueDefinition>>,
    /// Whether the message has reached the default exchange with a direct reply-to address as its routing key.
    pub(super) has_reply_address: bool,
    /// Whether the message has passed the exchange to which MQTT clients subscribe.
    pub(super) reaches_mqtt: bool,
    /// Whether the message has passed an exchange that looks at headers or other properties.
    pub(super) depends_on_headers: bool,
    /// Why the message must be rejected, if it has reached a delayed exchange that cannot honor its `x-delay`.
    pub(super) invalid_delay: Option<String>,
    /// A paused forward that the message needs. The destinations behind it are missing.
    pub(super) paused: Option<Rc<Held>>,
}

impl Found<'_> {
    /// Returns whether a mandatory message stays with the broker.
    pub(super) fn is_routable(&self) -> bool {
        self.has_reply_address || !self.queues.is_empty() || !self.rules.is_empty()
    }
}

impl<'a, 'm> Router<'a, 'm> {
    pub(super) fn new(topology: &'a Topology, vhost: &'a Vhost, message: &'m Message) -> Self {
        let properties = message.properties();
        let headers = properties.headers.unwrap_or_default();
        let mut keys = smallvec![std::str::from_utf8(&message.routing_key).unwrap_or_default()];
        keys.extend(extra_keys(headers, CC).chain(extra_keys(headers, BCC)));
        Self {
            topology,
            vhost,
            message,
            properties,
            keys,
            may_delay: true,
            ignores_pauses: false,
            source: None,
        }
    }

    /// Returns a router that finds the queues which the message would reach if its delay were over.
    pub(super) fn without_delay(self) -> Self {
        Self { may_delay: false, ..self }
    }

    /// Returns a router that finds the queues which the message would reach if no forward were paused.
    pub(super) fn without_pauses(self) -> Self {
        Self { ignores_pauses: true, ..self }
    }

    /// Returns a router for a dead letter or a delayed message of `source`.
    pub(super) fn forwarding_from(self, source: &'m QueueDefinition) -> Self {
        Self { source: Some(source), ..self }
    }

    /// Routes the message through `start` and the exchanges behind it. Each is visited once, so cycles end.
    pub(super) fn route(&self, start: &'a Exchange) -> Found<'a> {
        let (mut found, mut visited) = (Found::default(), BTreeSet::new());
        // Each exchange comes with the decision whether the alternate exchanges before it may lead to `amq.topic`.
        let mut pending: SmallVec<[(&Exchange, Decision); 4]> = smallvec![(start, Ok(()))];
        while let Some((exchange, to_mqtt)) = pending.pop() {
            if exchange.name == mqtt::EXCHANGE {
                let of_source =
                    self.source.map_or(Ok(()), |source| self.topology.check_route_to_mqtt(source));
                if !self.passes(of_source.and(to_mqtt.clone()), &mut found) {
                    continue;
                }
            }
            self.visit(exchange, &mut found, &mut |name, step| {
                if start.name != name && visited.insert(name) {
                    let next = self.vhost.exchanges.get(name).map(Arc::as_ref);
                    pending.extend(next.map(|next| (next, to_mqtt.clone().and(step))));
                }
            });
        }
        if found.reaches_mqtt
            && !self.vhost.rules.is_empty()
            && let Some(name) = wire_mqtt::topic::from_routing_key(&self.message.routing_key)
        {
            let matching = self.vhost.rules.values().filter(|rule| rule.key_for(&name).is_some());
            found.rules.extend(matching.filter_map(|rule| self.topology.queue_by_id(&Uuid(rule.id))));
        }
        found
    }

    /// Adds the queues that one exchange selects, and calls `forward` with the exchanges that it selects, each with
    /// the decision whether that step may lead to `amq.topic`.
    fn visit(
        &self,
        exchange: &'a Exchange,
        found: &mut Found<'a>,
        forward: &mut dyn FnMut(&'a str, Decision),
    ) {
        if let Some(delay_queue) = &exchange.delay_queue {
            found.depends_on_headers = true;
            found.invalid_delay = self.message.check_delay().err();
            if self.may_delay && self.message.delay_ms().is_some() {
                found.queues.insert(delay_queue.id, delay_queue);
                return;
            }
        }
        if exchange.name.is_empty() {
            found.has_reply_address =
                self.keys[0].strip_prefix(PSEUDO_QUEUE).is_some_and(|rest| rest.starts_with('.'));
            self.keys.iter().for_each(|key| self.add_queue(key, found));
            return;
        }
        found.depends_on_headers |= matches!(exchange.kind, ExchangeKind::Headers | ExchangeKind::JmsTopic);
        let is_mqtt = exchange.name == mqtt::EXCHANGE;
        // Subscriptions, rules and an alternate exchange would pass a private message on to other clients.
        let is_private = jms::is_temporary_topic(&exchange.name, self.keys[0]);
        found.reaches_mqtt |= is_mqtt && !is_private;
        let uses_keys = matches!(exchange.kind, ExchangeKind::Direct | ExchangeKind::Topic);
        let hash_input = (exchange.kind == ExchangeKind::ConsistentHash)
            .then(|| HashInput::parse(&exchange.arguments).unwrap_or(HashInput::RoutingKey));
        found.depends_on_headers |= hash_input.is_some_and(|input| input != HashInput::RoutingKey);
        let (mut has_match, mut is_selective) = (false, false);
        let mut select = |destination: &'a Destination| {
            has_match = true;
            if is_mqtt && !self.passes(self.topology.check_binding(self.vhost, destination), found) {
                return;
            }
            match destination {
                Destination::Queue(name) => self.add_queue(name, found),
                Destination::Exchange(name) => forward(name, Ok(())),
            }
        };
        if let Some(input) = hash_input {
            let hash = input.hash(&self.message.routing_key, &self.properties);
            if let Some(destination) =
                Bindings::choose(self.topology.bindings(self.vhost), &exchange.name, hash)
            {
                select(destination);
            }
        } else {
            for bindings in self.topology.bindings(self.vhost) {
                for key in if uses_keys { &self.keys[..] } else { &self.keys[..1] } {
                    is_selective |= bindings.route(&exchange.name, key, &self.properties, &mut select);
                }
            }
        }
        found.depends_on_headers |= is_selective;
        if let Some(alternate) = exchange.alternate.as_ref().filter(|_| !has_match && !is_private)
            && self.passes(self.topology.check_alternate(self.vhost, exchange), found)
        {
            forward(alternate, self.topology.check_alternate_to_mqtt(self.vhost, exchange));
        }
    }

    fn passes(&self, decision: Decision, found: &mut Found<'a>) -> bool {
        let Err(held) = decision else { return true };
        found.paused = Some(held);
        self.ignores_pauses
    }

    fn add_queue(&self, name: &str, found: &mut Found<'a>) {
        found.queues.extend(self.topology.queue(&self.vhost.name, name).map(|queue| (queue.id, queue)));
    }
}

/// Returns the routing keys in the array with this name in an encoded table. Other values are ignored.
pub(crate) fn extra_keys<'a>(headers: &'a [u8], name: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let array = if let Some(ValueView::Array(array)) = table::find(headers, name) { array } else { &[] };
    table::elements(array).filter_map(|value| match value {
        ValueView::String(key) => std::str::from_utf8(key).ok(),
        _ => None,
    })
}
