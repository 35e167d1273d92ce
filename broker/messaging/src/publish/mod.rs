//! Routes messages, sends them to the hosts of their queues in batches, and reports when they are stored.

use std::rc::Rc;

use wire::amqp::Exception;
use wire::kafka::Str;

use crate::auth::Client;
use crate::store::Store;
use crate::topology::QueuePart;
use crate::{Message, Messaging};

/// The publishing state of one shard.
#[derive(Default)]
pub(crate) struct Publishing {}

/// Receives the results of a [`Publisher`]. Its methods must not call the publisher.
pub trait ConfirmSink {
    /// Reports the result of all messages up to the one with the number `last` that were not reported before.
    /// Messages are numbered from 1, in the order of [`Publisher::send`].
    fn confirm(&self, last: u64, is_stored: bool);
}

/// The destinations of one message.
#[derive(Debug, Clone, Default)]
pub struct Routes {}

impl Routes {
    /// Returns whether the message is unroutable, so that a mandatory one is returned.
    pub fn is_empty(&self) -> bool {
        todo!()
    }
}

/// Publishes the messages of one channel. Each queue receives them in order. Messages that were sent are still
/// stored after the publisher is dropped.
pub struct Publisher {}

impl Publisher {
    /// Creates a publisher.
    pub fn new(_messaging: &Rc<Messaging>, _client: &Rc<Client>, _sink: Rc<dyn ConfirmSink>) -> Self {
        todo!()
    }

    /// Authorizes, validates (`user_id`, `expiration`, `CC`, `BCC`) and routes a message, and removes its `BCC`.
    pub fn route(&self, _message: &mut Message) -> Result<Routes, Exception> {
        todo!()
    }

    /// Copies a message into the pending batch of each destination. An unroutable message counts as stored.
    pub fn send(&self, _routes: &Routes, _message: &Message) {
        todo!()
    }

    /// Returns whether the caller may send another message. If not, it must first wait for [`Self::ready`].
    pub fn is_ready(&self) -> bool {
        todo!()
    }

    /// Waits until the unconfirmed messages fit into their memory limits, and the client's quota allows more.
    pub async fn ready(&self) {
        todo!()
    }

    /// Waits until every message sent so far has a result.
    pub async fn flush(&self) {
        todo!()
    }
}

/// Returns why publishing is blocked on this node, such as a full disk, for `connection.blocked`.
pub fn blocked_reason(_messaging: &Messaging) -> Option<Str> {
    todo!()
}

/// Routes the due messages in the delay queue of an `x-delayed-message` exchange. The queue's host runs this until it
/// closes.
pub(crate) async fn forward_delayed(_messaging: Rc<Messaging>, _part: QueuePart, _store: Rc<dyn Store>) {
    todo!()
}

/// The requests that this module serves.
#[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, Debug)]
pub(crate) enum Request {
    Placeholder,
}

/// The response to a [`Request`].
#[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, Debug)]
pub(crate) enum Response {
    Placeholder,
}

pub(crate) async fn serve(_messaging: Rc<Messaging>, _request: Request) -> Response {
    todo!()
}
