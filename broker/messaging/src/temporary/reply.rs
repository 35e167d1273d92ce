//! Direct reply-to: responses that go straight to the channel of a requester, without a queue, at most once.

use std::rc::Rc;

use wire::kafka::Str;

use crate::{Message, Messaging};

/// The pseudo-queue from which a requester consumes. Every reply address starts with this name and a dot.
pub const PSEUDO_QUEUE: &str = "amq.rabbitmq.reply-to";

/// The address of one consumer of [`PSEUDO_QUEUE`]. It stops existing when this value is dropped.
pub struct ReplyAddress {}

impl ReplyAddress {
    /// Creates an address in a virtual host. `deliver` is called with each response.
    pub fn new(_messaging: &Rc<Messaging>, _vhost: &Str, _deliver: Box<dyn Fn(Message)>) -> Self {
        todo!()
    }

    /// Returns the text that replaces the `reply_to` property of requests.
    pub fn name(&self) -> &Str {
        todo!()
    }
}

/// Sends a response to the address in its routing key, in order and without waiting. It is dropped if the address
/// does not exist in this virtual host, or if too many are waiting.
pub(crate) fn send(_messaging: &Rc<Messaging>, _vhost: &Str, _message: &Message) {
    todo!()
}

/// Returns whether an address exists in a virtual host.
pub(crate) async fn exists(_messaging: &Rc<Messaging>, _vhost: &Str, _address: &str) -> bool {
    todo!()
}
