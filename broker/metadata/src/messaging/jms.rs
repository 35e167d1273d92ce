//! The names and the arguments of JMS queues and of their default dead-letter queues.
//!
//! The default dead-letter queue of `Q` is `amq.dlq.Q`. Only its name links it to its *source* `Q`, so either can exist
//! without the other.

use wire::amqp::{Table, Value};
use wire::kafka::Str;

use super::arguments::{self, JMS, QUEUE_TYPE, SUBSCRIPTION};
use super::bindings::{Binding, Destination};
use super::declaration::QueueDeclaration;
use super::exchange::is_reserved_name;
use super::queue::QueueDefinition;
use crate::limits::DEFINITION_NAME_BYTES_MAX;

/// The start of the name of a default dead-letter queue.
pub const DEAD_LETTER_PREFIX: &str = "amq.dlq.";
/// The longest name of a stored JMS queue, which leaves room for [`DEAD_LETTER_PREFIX`].
pub const JMS_NAME_BYTES_MAX: usize = DEFINITION_NAME_BYTES_MAX - DEAD_LETTER_PREFIX.len();
/// The priority level of the expired messages in a default dead-letter queue. All others have the level above, so that
/// they are delivered first and do not keep expired ones from leaving.
pub const EXPIRED_LEVEL: u8 = 0;
/// The exchange of JMS topics.
pub const TOPIC_EXCHANGE: &str = "amq.topic";
/// The prefix of the queue names that the broker chooses. No client can declare such a name.
pub const SERVER_NAMED: &str = "amq.gen-";
/// The start of the name of a virtual topic.
pub const VIRTUAL_TOPIC: &str = "VirtualTopic.";
/// The words that are wildcards in the name of a destination.
pub const WILDCARDS: [&str; 3] = ["*", "#", ">"];

/// Returns whether a routing key on an exchange is that of a temporary topic. The key starts with the name of a queue
/// that is exclusive to the topic's creator. Only that client may bind such a key, and no wildcard matches the name.
pub fn is_temporary_topic(exchange: &str, key: &str) -> bool {
    key.starts_with(SERVER_NAMED) && exchange == TOPIC_EXCHANGE
}

/// Returns the name of the queue with which the key or pattern of a [temporary topic](is_temporary_topic) starts.
pub fn temporary_topic_queue<'a>(exchange: &str, key: &'a str) -> Option<&'a str> {
    let id = key.strip_prefix(SERVER_NAMED).filter(|_| exchange == TOPIC_EXCHANGE)?.split('.').next()?;
    Some(&key[..SERVER_NAMED.len() + id.len()])
}

/// Returns the name of the default dead-letter queue of a queue.
pub fn dead_letter_queue_of(source: &str) -> Str {
    format!("{DEAD_LETTER_PREFIX}{source}").into()
}

/// Returns the name of the source, if `name` is that of a default dead-letter queue.
pub fn source_of(name: &str) -> Option<&str> {
    name.strip_prefix(DEAD_LETTER_PREFIX).filter(|source| !is_reserved_name(source))
}

/// Returns `VirtualTopic.X` for the queue `Consumer.NAME.VirtualTopic.X`. `NAME` is one word, and not a wildcard.
pub fn virtual_topic_of(queue: &str) -> Option<&str> {
    let (consumer, topic) = queue.strip_prefix("Consumer.")?.split_once('.')?;
    (topic.starts_with(VIRTUAL_TOPIC) && !WILDCARDS.contains(&consumer)).then_some(topic)
}

/// Returns the binding key for a topic. ActiveMQ Classic writes a final `#` as `>`.
pub fn pattern_of(topic: &str) -> Str {
    match topic.strip_suffix('>') {
        Some(start) if start.is_empty() || start.ends_with('.') => format!("{start}#").into(),
        _ => topic.into(),
    }
}

/// Returns the binding of a queue to the JMS topics that match `key`.
pub fn topic_binding(queue: &Str, key: &Str) -> Binding {
    Binding {
        source: Str::from_static(TOPIC_EXCHANGE),
        destination: Destination::Queue(queue.clone()),
        routing_key: key.clone(),
        arguments: Table::default(),
    }
}

impl QueueDeclaration {
    /// Returns the binding that the name implies, if this declares the JMS queue of a virtual topic. A declaration with
    /// [`SUBSCRIPTION`] implies none: it comes from a link or from exported definitions, which have their own bindings.
    pub fn implied_binding(&self) -> Option<Binding> {
        let topic = virtual_topic_of(&self.name)?;
        let is_classic = self.arguments.get(QUEUE_TYPE).is_none_or(|kind| kind.as_str() == Some("classic"));
        (is_classic && arguments::is_jms(&self.arguments) && self.arguments.get(SUBSCRIPTION).is_none())
            .then(|| topic_binding(&self.name, &pattern_of(topic)))
    }

    /// Returns the declaration of the default dead-letter queue with this name.
    pub fn of_dead_letter_queue(name: Str) -> Self {
        let arguments = Table::default().with(QUEUE_TYPE, "classic").with(JMS, Value::Boolean(true));
        Self { name, is_durable: true, arguments, ..Self::default() }
    }
}

impl QueueDefinition {
    /// Returns whether this is the default dead-letter queue of another queue.
    pub fn is_dead_letter_queue(&self) -> bool {
        source_of(&self.name).is_some() && self.is_jms()
    }

    /// Returns the name of the default dead-letter queue if the queue uses it. It need not exist yet.
    pub fn dead_letter_queue(&self) -> Option<&Str> {
        self.settings.dead_letter_routing_key.as_ref().filter(|_| self.settings.uses_dead_letter_queue)
    }

    /// Returns whether the queue outlives its consumers and its connection.
    pub fn is_permanent(&self) -> bool {
        self.topic().is_some() && !self.is_auto_delete
    }
}
