//! Exchanges.

use std::sync::Arc;

use wire::amqp::Table;
use wire::kafka::Str;

use super::queue::QueueDefinition;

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
        todo!()
    }
}
