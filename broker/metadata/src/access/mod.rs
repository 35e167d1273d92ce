//! The authorization decision for every protocol, and the [audit log](audit).
//!
//! An [`Actor`] asks for an [`Action`], and the first of these steps that applies decides:
//!
//! 1. The broker itself is allowed.
//! 2. A disabled user is refused.
//! 3. A user in `super.users` is allowed.
//! 4. A matching DENY ACL refuses. It also covers the queues, streams and views of its topic.
//! 5. A grant allows.
//! 6. The protocol's own rules decide: Kafka's ACLs, or RabbitMQ's patterns and tags and MQTT's topic filters.
//!
//! For a client with [scopes](crate::scopes), those replace steps 5 and 6 in virtual hosts and for tags.
//!
//! Enforcement and explanation share one evaluator, so they cannot disagree. `docs/reference/permissions.md` lists
//! the result for each operation. Kafka's handlers ask through the [`view`](crate::view).
//!
//! See `design/security.md` for the design and its reasons.

mod action;
pub mod audit;
mod decision;
mod evaluator;
pub mod forwards;
mod grants;
mod kafka;
mod listing;
mod mqtt;
mod reason;
#[cfg(test)]
mod tests;
mod vhost;

pub(crate) use self::action::DEFAULT_EXCHANGE;
pub use self::action::{Action, Actor, QueueOperation, Role, VhostAction};
pub use self::decision::{Denial, Explanation};
pub use self::mqtt::{MqttRights, filter_of_key, topic_of_key};
pub use crate::records::access::{
    AccessRecord, Authority, ForwardId, Incarnation, Object, Rights, SERVER_NAMED_QUEUES,
};
