//! Prepares dead letters for their return to a queue.
//!
//! A redriven message goes to one queue only, because its exchange may also have routed it to queues that processed it.
//! It gets its exchange and routing key back, since consumers dispatch on them, and it keeps its `x-death` history.

use broker_metadata::messaging::jms;
use broker_metadata::messaging::queue::{QueueDefinition, QueueStorage};
use bytes::Bytes;
use wire::amqp::properties;
use wire::amqp::table::{self, ValueView};
use wire::kafka::{Str, reserved_headers};

use crate::dead_letter::X_DEATH;
use crate::message::{EXPIRED_TTL, short_string};
use crate::{Message, Topology};

/// A message and the queue to move it to.
#[derive(Debug)]
pub struct Redriven {
    /// The name of the queue, which is in the virtual host of the source.
    pub target: Str,
    /// The message as the target's consumers will receive it.
    pub message: Message,
}

/// The reason why a message cannot be redriven.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RedriveError {
    /// The message names no origin.
    #[error("it has no x-death header that names its origin, so it needs --to")]
    NotADeadLetter,
    /// The target has been deleted.
    #[error("queue '{0}' does not exist")]
    NoQueue(String),
    /// A client has republished the message or written the header, or the origin's settings have changed.
    #[error(
        "it did not come through the dead-letter exchange of queue '{0}', which x-death names, so it needs --to"
    )]
    Unverified(String),
    /// The target is the source, or reads the same topic.
    #[error("it would return to the queue that it is in")]
    SameQueue,
}

impl Redriven {
    /// Prepares a message of `source` for the queue `to`, or else for the queue in which it died last.
    pub fn prepare(
        topology: &Topology,
        source: &QueueDefinition,
        letter: &Message,
        to: Option<&str>,
    ) -> Result<Self, RedriveError> {
        let (target, mut message) = match (to, restore(topology, source, letter)) {
            (Some(to), restored) => (to, restored.map_or_else(|_| letter.clone(), |(_, message)| message)),
            (None, restored) => restored?,
        };
        let target =
            topology.queue(&source.vhost, target).ok_or_else(|| RedriveError::NoQueue(target.to_owned()))?;
        if target.id == source.id || (target.topic().is_some() && target.topic() == source.topic()) {
            return Err(RedriveError::SameQueue);
        }
        // The target would discard the message as a duplicate of its own original.
        let topic = target.topic().and_then(|id| topology.image.topic_by_id(&id));
        if matches!(target.storage, QueueStorage::Source(_))
            && topic.is_some_and(|topic| topic.config.dedup_window_ms > 0)
        {
            message.remove_header(reserved_headers::MESSAGE_ID);
        }
        message.remove_header("x-delivery-count");
        message.remove_header(EXPIRED_TTL);
        message.forwarded = None;
        Ok(Self { target: target.name.clone(), message })
    }

    /// Returns whether a message is in a default dead-letter queue because it has expired. That queue delivers such
    /// messages after all others.
    pub fn is_expired(source: &QueueDefinition, letter: &Message) -> bool {
        source.is_dead_letter_queue() && letter.expired_ttl_ms().is_some()
    }

    /// Returns whether `queue` is the last one in which a message has died.
    pub fn has_died_in(letter: &Message, queue: &str) -> bool {
        let properties = letter.properties();
        let Some(ValueView::Table(death)) = first(properties.header(X_DEATH).as_ref()) else { return false };
        text(table::find(death, "queue").as_ref()) == Some(queue)
    }

    /// Returns an empty message whose routes lead to the target alone.
    pub fn envelope(&self) -> Message {
        let routing_key = self.target.as_bytes().clone();
        Message { routing_key, properties: properties::NONE.into(), ..Message::default() }
    }
}

/// Returns the name of the queue in which a message died last, and the message as that queue had it.
fn restore<'a>(
    topology: &Topology,
    source: &QueueDefinition,
    letter: &'a Message,
) -> Result<(&'a str, Message), RedriveError> {
    let properties = letter.properties();
    let Some(ValueView::Table(death)) = first(properties.header(X_DEATH).as_ref()) else {
        return Err(RedriveError::NotADeadLetter);
    };
    let name = text(table::find(death, "queue").as_ref()).ok_or(RedriveError::NotADeadLetter)?;
    let origin = topology.queue(&source.vhost, name).ok_or_else(|| RedriveError::NoQueue(name.to_owned()))?;
    let (exchange, key) = (&origin.settings.dead_letter_exchange, &origin.settings.dead_letter_routing_key);
    // The default dead-letter queue of the origin has its permissions, whatever its settings are now.
    let is_default = jms::source_of(&source.name) == Some(name);
    let has_route = exchange.as_ref() == Some(&letter.exchange())
        && key.as_ref().is_none_or(|key| *key == letter.routing_key());
    if !is_default && !has_route {
        return Err(RedriveError::Unverified(name.to_owned()));
    }
    let mut message = letter.clone();
    // An entry of `x-death` describes the first of its deaths.
    let exchange = properties.header("x-last-death-exchange").or_else(|| table::find(death, "exchange"));
    if let Some(exchange) = text(exchange.as_ref()) {
        message.exchange = Bytes::copy_from_slice(exchange.as_bytes());
    }
    if (is_default || key.is_some())
        && let Some(key) = text(first(table::find(death, "routing-keys").as_ref()).as_ref())
    {
        message.routing_key = Bytes::copy_from_slice(key.as_bytes());
    }
    Ok((name, message))
}

fn first<'a>(array: Option<&ValueView<'a>>) -> Option<ValueView<'a>> {
    if let ValueView::Array(elements) = array? { table::elements(elements).next() } else { None }
}

fn text<'a>(value: Option<&ValueView<'a>>) -> Option<&'a str> {
    if let ValueView::String(bytes) = value? { short_string(bytes) } else { None }
}
