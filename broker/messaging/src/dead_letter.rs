//! Turns the messages that a queue has given up into dead letters, and detects their cycles.
//!
//! The header `x-death` is the message's history: an array with one table for each queue and reason, newest first. It
//! travels in the message, so its counts continue when a client republishes it. Only the entries since then can form
//! a cycle, and [`Message::forwarded`] has their number.

use broker_metadata::messaging::queue::QueueDefinition;
use bytes::Bytes;
use wire::amqp::properties::Properties;
use wire::amqp::{Table, Value};
use wire_amqp10::Sections;
use wire_amqp10::dead_letter::{ORIGINAL_ADDRESS, ORIGINAL_QUEUE, REASON};

use crate::limits::{CLIENT_CLOCK_SKEW_MS, DEATH_ROUTING_KEYS_BYTES_MAX, DEATHS_BYTES_MAX};
use crate::message::EXPIRED_TTL;
use crate::publish::routing::{CC, extra_keys};
use crate::{Message, Topology};

pub(crate) const X_DEATH: &str = "x-death";

/// The `reason` in the `x-death` header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeathReason {
    Rejected,
    Expired,
    MaxLength,
    DeliveryLimit,
}

/// The deaths of a message since a client last published or rejected it. If it returned to one of their queues, it would
/// circle for ever.
pub(crate) struct Cycle(Vec<Table>);

impl Cycle {
    pub(crate) fn of(letter: &Message) -> Self {
        let recent = recent_deaths(letter);
        Self(recent.take_while(|death| text(death, "reason") != DeathReason::Rejected.name()).collect())
    }

    /// Returns whether the message would close the cycle by entering `target`.
    pub(crate) fn includes(&self, topology: &Topology, target: &QueueDefinition) -> bool {
        let has_died_in = |name: &str| self.0.iter().any(|death| text(death, "queue") == name);
        match target.topic() {
            _ if target.is_delay_queue => false,
            // With `x-source`, the record reaches every queue on the topic.
            Some(topic) => topology.image.messaging().queues_of_topic(&topic).any(|it| has_died_in(&it.name)),
            None => has_died_in(&target.name),
        }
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

/// Returns a message of `queue` as it goes to the dead-letter exchange.
pub(crate) fn convert(message: Message, queue: &QueueDefinition, mut reason: DeathReason) -> Message {
    let (properties, settings) = (message.properties(), &queue.settings);
    let rules = queue.rules();
    if reason == DeathReason::Rejected
        && rules.expires_late_rejections
        && has_expired_for_clients(&properties)
    {
        reason = DeathReason::Expired;
    }
    let mut headers = Table::decode(properties.headers.unwrap_or_default()).unwrap_or_default();
    let mut deaths = take_deaths(&mut headers);
    let is_same =
        |death: &Table| text(death, "queue") == queue.name.as_str() && text(death, "reason") == reason.name();
    let (same, recent) = (deaths.iter().position(is_same), message.forwarded.unwrap_or(0));
    let is_recent = same.is_some_and(|index| index < usize::from(recent));
    let forwarded = Some(recent.saturating_add(u16::from(!is_recent)));
    let mut death = match same {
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
    headers.set(X_DEATH, deaths.into_iter().map(Value::Table).collect::<Vec<_>>());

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
    headers.0.retain(|(name, _)| name != EXPIRED_TTL);
    if settings.uses_dead_letter_queue && reason == DeathReason::Expired {
        headers.set(EXPIRED_TTL, settings.expired_ttl_ms);
    }
    if rules.names_dead_letter_origin {
        let address = if message.exchange.is_empty() { queue.name.clone() } else { message.routing_key() };
        for (name, value) in
            [(ORIGINAL_QUEUE, &*queue.name), (ORIGINAL_ADDRESS, &*address), (REASON, reason.name())]
        {
            headers.set(name, value);
        }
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
    Message {
        exchange,
        routing_key,
        properties: encoded.into(),
        body: message.body,
        forwarded,
        duplicate_id: None,
    }
}

/// Returns whether a message has died in a queue since a client last published it.
pub(crate) fn has_died_in(message: &Message, queue: &QueueDefinition) -> bool {
    recent_deaths(message).any(|death| text(&death, "queue") == queue.name.as_str())
}

/// Returns whether a message has reached its `absolute-expiry-time`. That of a former dead letter no longer applies.
fn has_expired_for_clients(properties: &Properties<'_>) -> bool {
    let envelope = properties.expiration.and(properties.envelope);
    let expiry_ms =
        envelope.and_then(|envelope| Sections::of_envelope(envelope).ok()?.0.absolute_expiry_time());
    expiry_ms.is_some_and(|expiry_ms| expiry_ms <= reactor::wall_clock_ms() + CLIENT_CLOCK_SKEW_MS)
}

fn recent_deaths(message: &Message) -> impl Iterator<Item = Table> {
    let mut headers = Table::decode(message.properties().headers.unwrap_or_default()).unwrap_or_default();
    take_deaths(&mut headers).into_iter().take(message.forwarded.unwrap_or(0).into())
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

fn text<'a>(death: &'a Table, field: &str) -> &'a str {
    death.get(field).and_then(Value::as_str).unwrap_or_default()
}
