//! Republishes messages that a queue has given up to its dead-letter exchange.
//!
//! The header `x-death` is the message's history: an array with one table for each queue and reason, newest first. It
//! travels in the message, so its counts continue when a client republishes it.

use std::rc::Rc;

use broker_metadata::messaging::queue::QueueDefinition;
use bytes::Bytes;
use wire::amqp::properties::Properties;
use wire::amqp::{Table, Value};

use crate::limits::{DEATH_ROUTING_KEYS_BYTES_MAX, DEATHS_BYTES_MAX};
use crate::publish::forwarder::Forwarder;
use crate::publish::routing::{CC, extra_keys};
use crate::{Message, Messaging, publish};

const X_DEATH: &str = "x-death";

/// The `reason` in the `x-death` header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeathReason {
    Rejected,
    Expired,
    MaxLength,
    DeliveryLimit,
}

/// Adds `x-death` to messages of `queue`, routes them, and waits until their targets have stored them. Returns for
/// each message whether it is done: stored by all targets, unroutable, or dropped as a cycle. The caller keeps the
/// others and retries them later.
///
/// A target that is full loses the message if another target has stored it.
pub(crate) async fn publish(
    messaging: &Rc<Messaging>,
    queue: &QueueDefinition,
    messages: Vec<(Message, DeathReason)>,
) -> Vec<bool> {
    let Some(exchange) = &queue.settings.dead_letter_exchange else { return vec![true; messages.len()] };
    // Each attempt would add a duplicate to the targets whose disks are not full.
    if queue.topic().is_some() && publish::blocked_reason(messaging).is_some() {
        return vec![false; messages.len()];
    }
    let forwarder = Forwarder::new(messaging, &queue.vhost, exchange);
    for (message, reason) in messages {
        forwarder.ready().await;
        send(messaging, &forwarder, queue, message, reason);
    }
    forwarder.finish().await
}

/// Dead-letters messages that a full queue has rejected. This happens at most once, since their publishers get a nack.
/// It does not wait, because the outboxes of two full queues could be waiting for each other.
pub(crate) fn send_overflow(
    messaging: &Rc<Messaging>,
    queue: &QueueDefinition,
    messages: impl Iterator<Item = Message>,
) {
    let Some(exchange) = &queue.settings.dead_letter_exchange else { return };
    let forwarder = Forwarder::new(messaging, &queue.vhost, exchange);
    for message in messages.take_while(|_| forwarder.has_memory()) {
        send(messaging, &forwarder, queue, message, DeathReason::MaxLength);
    }
}

impl DeathReason {
    fn name(self) -> &'static str {
        match self {
            Self::Rejected => "rejected",
            Self::Expired => "expired",
            Self::MaxLength => "maxlen",
            Self::DeliveryLimit => "delivery_limit",
        }
    }
}

fn send(
    messaging: &Messaging,
    forwarder: &Forwarder,
    queue: &QueueDefinition,
    message: Message,
    reason: DeathReason,
) {
    let (message, deaths) = to_dead_letter(message, queue, reason);
    let topology = messaging.topology();
    let would_cycle = |target: &QueueDefinition| match target.topic() {
        // With `x-source`, the record reaches every queue on the topic.
        Some(topic) => {
            topology.image.messaging().queues_of_topic(&topic).any(|it| is_cycle(&deaths, &it.name))
        }
        None => is_cycle(&deaths, &target.name),
    };
    forwarder.send(message, |target| target.is_delay_queue || !would_cycle(target));
}

/// Returns the message as it goes to the dead-letter exchange, and the entries of its `x-death`.
fn to_dead_letter(message: Message, queue: &QueueDefinition, reason: DeathReason) -> (Message, Vec<Table>) {
    let (properties, settings) = (message.properties(), &queue.settings);
    let mut headers = Table::decode(properties.headers.unwrap_or_default()).unwrap_or_default();
    let mut deaths = take_deaths(&mut headers);
    let is_same =
        |death: &Table| text(death, "queue") == queue.name.as_str() && text(death, "reason") == reason.name();
    let mut death = match deaths.iter().position(is_same) {
        Some(index) => deaths.remove(index),
        None => new_death(&message, queue, reason),
    };
    death.set("count", death.get("count").and_then(Value::as_integer).unwrap_or(0).saturating_add(1));
    let mut bytes = 0;
    deaths.retain(|older| {
        bytes += older.to_bytes().len();
        bytes <= DEATHS_BYTES_MAX
    });
    deaths.insert(0, death);
    headers.set(X_DEATH, deaths.iter().cloned().map(Value::Table).collect::<Vec<_>>());

    let is_first = headers.get("x-first-death-reason").is_none();
    for (first, last, value) in [
        ("x-first-death-exchange", "x-last-death-exchange", &*message.exchange()),
        ("x-first-death-queue", "x-last-death-queue", &queue.name),
        ("x-first-death-reason", "x-last-death-reason", reason.name()),
    ] {
        if is_first {
            headers.set(first, value);
        }
        headers.set(last, value);
    }
    let mut routing_key = message.routing_key.clone();
    if let Some(key) = &settings.dead_letter_routing_key {
        routing_key = key.as_bytes().clone();
        headers.0.retain(|(name, _)| name != CC);
    }
    let (headers, mut encoded) = (headers.to_bytes(), Vec::new());
    Properties { headers: Some(&headers), expiration: None, ..properties }.encode(&mut encoded);
    let exchange =
        settings.dead_letter_exchange.as_ref().map(|name| name.as_bytes().clone()).unwrap_or_default();
    (Message { exchange, routing_key, properties: encoded.into(), body: message.body }, deaths)
}

fn take_deaths(headers: &mut Table) -> Vec<Table> {
    let Some(Value::Array(deaths)) = headers.remove(X_DEATH) else { return Vec::new() };
    deaths
        .into_iter()
        .filter_map(|death| if let Value::Table(death) = death { Some(death) } else { None })
        .collect()
}

/// Returns an entry of `x-death` with a count of 0.
fn new_death(message: &Message, queue: &QueueDefinition, reason: DeathReason) -> Table {
    let (properties, mut bytes) = (message.properties(), 0);
    let copied = extra_keys(properties.headers.unwrap_or_default(), CC).take_while(|key| {
        bytes += key.len() + "S".len() + size_of::<u32>();
        bytes <= DEATH_ROUTING_KEYS_BYTES_MAX
    });
    let mut keys = vec![Value::from(&*message.routing_key())];
    keys.extend(copied.map(Value::from));
    let mut death = Table::default()
        .with("count", 0)
        .with("reason", reason.name())
        .with("queue", &*queue.name)
        .with("time", Value::Timestamp(reactor::wall_clock_ms() as u64 / 1_000))
        .with("exchange", &*message.exchange())
        .with("routing-keys", keys);
    if let Some(expiration) = properties.expiration {
        death.set("original-expiration", Value::String(Bytes::copy_from_slice(expiration)));
    }
    death
}

/// Returns whether a message would return to a queue without any consumer having rejected it on the way. It would then
/// circle for ever.
fn is_cycle(deaths: &[Table], target: &str) -> bool {
    let mut unattended =
        deaths.iter().take_while(|death| text(death, "reason") != DeathReason::Rejected.name());
    unattended.any(|death| text(death, "queue") == target)
}

fn text<'a>(death: &'a Table, field: &str) -> &'a str {
    death.get(field).and_then(Value::as_str).unwrap_or_default()
}
