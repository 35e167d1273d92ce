//! Republishes messages that a queue has given up to its dead-letter exchange.

use std::rc::Rc;

use broker_model::metadata::messaging::queue::QueueDefinition;

use crate::{Message, Messaging};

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
pub(crate) async fn publish(
    _messaging: &Rc<Messaging>,
    _queue: &QueueDefinition,
    _messages: Vec<(Message, DeathReason)>,
) -> Vec<bool> {
    todo!()
}
