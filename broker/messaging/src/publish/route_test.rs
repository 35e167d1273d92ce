//! Routes a message like a publish, but sends and counts nothing.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_metadata::messaging::exchange::Exchange;
use broker_metadata::messaging::queue::QueueDefinition;
use broker_metadata::messaging::vhost::Vhost;
use bytes::Bytes;
use wire::amqp::properties::Properties;
use wire::kafka::{Str, Uuid};
use wire_mqtt::topic;

use super::routing::Router;
use super::rules;
use crate::{Message, Messaging, Topology};

/// The destinations that a message would reach, after any delay.
pub struct Route<'a> {
    /// The queues by ID, including the internal queues of rules to Kafka.
    pub queues: BTreeMap<Uuid, &'a Arc<QueueDefinition>>,
    /// The topic under which MQTT subscribers get the message, if it passes `amq.topic`.
    pub mqtt_topic: Option<String>,
    /// Sentences about delays and obstacles. They name no resource.
    pub notes: Vec<&'static str>,
}

/// Returns the routing key of an MQTT topic, or `None` if no client can publish to it.
pub fn routing_key_of(name: &str) -> Option<Bytes> {
    (topic::is_valid_name(name) && !topic::is_system(name))
        .then(|| topic::to_routing_key(name.as_bytes()).into())
}

/// Returns whether a message from `exchange` may reach a destination. With a `key`, only messages with that routing key
/// count. The result is `true` wherever it depends on a message's contents.
pub(crate) fn may_reach(topology: &Topology, vhost: &Vhost, exchange: &Exchange, key: Option<&Str>) -> bool {
    let has_destinations = exchange.name.is_empty()
        || exchange.name == crate::mqtt::EXCHANGE
        || exchange.alternate.is_some()
        || topology.bindings(vhost).any(|bindings| bindings.with_source(&exchange.name).next().is_some());
    let Some(key) = key.filter(|_| has_destinations) else { return has_destinations };
    let mut properties = Vec::new();
    Properties::default().encode(&mut properties);
    let message =
        Message { routing_key: key.as_bytes().clone(), properties: properties.into(), ..Message::default() };
    let found = Router::new(topology, vhost, &message).without_pauses().route(exchange);
    found.is_routable() || found.reaches_mqtt || found.depends_on_headers
}

/// Routes a message from `exchange`, regardless of the permissions of any publisher.
pub fn route<'a>(
    messaging: &Messaging,
    topology: &'a Topology,
    vhost: &'a Vhost,
    exchange: &'a Exchange,
    message: &Message,
) -> Route<'a> {
    let router = Router::new(topology, vhost, message);
    let is_delayed = router.route(exchange).queues.values().any(|queue| queue.is_delay_queue);
    let found = router.without_delay().route(exchange);
    let mut matching = found.rules.iter().filter_map(|queue| queue.rule.as_ref());
    let is_paused =
        found.paused.is_some() || matching.any(|rule| rules::check_running(messaging, rule).is_err());
    let notes = [
        (exchange.is_internal, "The exchange is internal, so clients cannot publish to it."),
        (
            found.invalid_delay.is_some(),
            "The publish would be refused, because its x-delay is malformed or too long.",
        ),
        (is_delayed, "A delayed exchange holds the message until its x-delay has passed."),
        (
            is_paused,
            "The publish would be refused, because it needs a paused forward; see `corelane forward list`.",
        ),
    ];
    let mut queues = found.queues;
    queues.extend(found.rules.iter().map(|queue| (queue.id, *queue)));
    Route {
        queues,
        mqtt_topic: topic::from_routing_key(&message.routing_key)
            .filter(|name| found.reaches_mqtt && !topic::is_system(name)),
        notes: notes.into_iter().filter_map(|(applies, note)| applies.then_some(note)).collect(),
    }
}
