//! Exchanges.

use std::sync::Arc;

use wire::amqp::Table;
use wire::kafka::Str;

use super::queue::QueueDefinition;

/// The type of an exchange that delays messages.
pub const DELAYED_TYPE: &str = "x-delayed-message";
/// The internal exchange in which AMQP 1.0 messages wait for their delivery time. The broker creates it on first use.
/// It has neither an owner nor bindings: each message continues to the exchange to which it was published.
pub const SYSTEM_DELAYS: &str = "amq.delayed";

/// The exchanges that every virtual host has, and whether each is internal.
pub(super) const PREDECLARED: [(&str, ExchangeKind, bool); 7] = [
    ("", ExchangeKind::Direct, false),
    ("amq.direct", ExchangeKind::Direct, false),
    ("amq.fanout", ExchangeKind::Fanout, false),
    ("amq.headers", ExchangeKind::Headers, false),
    ("amq.match", ExchangeKind::Headers, false),
    ("amq.rabbitmq.trace", ExchangeKind::Topic, true),
    ("amq.topic", ExchangeKind::Topic, false),
];

/// How an exchange matches messages with its bindings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ExchangeKind {
    /// By equal routing keys.
    Direct,
    /// Every binding matches.
    Fanout,
    /// By patterns of dot-separated words, with the wildcards `*` and `#`.
    Topic,
    /// By message headers, as selected by `x-match`.
    Headers,
    /// By a JMS selector: the type `x-jms-topic`.
    JmsTopic,
    /// To one binding, by a hash of the message and the weights of the bindings: the type `x-consistent-hash`.
    ConsistentHash,
}

/// An exchange.
#[derive(Debug, Clone)]
pub struct Exchange {
    /// The name, which is empty for the default exchange.
    pub name: Str,
    /// The routing rule. For the type `x-delayed-message`, this is its `x-delayed-type`.
    pub kind: ExchangeKind,
    /// Whether it was declared as durable.
    pub is_durable: bool,
    /// Whether it is deleted when its last binding is removed.
    pub is_auto_delete: bool,
    /// Whether clients are forbidden to publish to it.
    pub is_internal: bool,
    /// The arguments, as declared.
    pub arguments: Table,
    /// The exchange for messages that match no binding, from the arguments or the policy.
    pub alternate: Option<Str>,
    /// For the type `x-delayed-message`, the internal queue in which messages wait until they are due.
    pub delay_queue: Option<Arc<QueueDefinition>>,
}

impl Exchange {
    /// Returns the type with which the exchange was declared, such as `topic` or `x-delayed-message`.
    pub fn type_name(&self) -> &'static str {
        if self.delay_queue.is_some() { DELAYED_TYPE } else { self.kind.name() }
    }
}

impl ExchangeKind {
    /// Returns the name of the exchange type.
    pub fn name(self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Fanout => "fanout",
            Self::Topic => "topic",
            Self::Headers => "headers",
            Self::JmsTopic => "x-jms-topic",
            Self::ConsistentHash => "x-consistent-hash",
        }
    }

    /// Returns the kind with this name.
    pub fn from_name(name: &str) -> Option<Self> {
        let all =
            [Self::Direct, Self::Fanout, Self::Topic, Self::Headers, Self::JmsTopic, Self::ConsistentHash];
        all.into_iter().find(|kind| kind.name() == name)
    }
}

/// Returns whether only the broker may create or delete an exchange with this name.
pub fn is_reserved_name(name: &str) -> bool {
    name.is_empty() || name.starts_with("amq.")
}
