//! Declares, binds and deletes queues and exchanges on behalf of a client.
//!
//! Each function checks the client's permissions, and returns once the change is visible on every live node.

use std::rc::Rc;

use broker_model::metadata::messaging::bindings::Binding;
use broker_model::metadata::messaging::queue::QueueDefinition;
use wire::amqp::Exception;
use wire::amqp::method::{ExchangeDeclare, ExchangeDelete, QueueDeclare, QueueDeclareOk, QueueDelete};
use wire::kafka::Str;

use crate::Messaging;
use crate::auth::Client;

type Result<T = ()> = std::result::Result<T, Exception>;

/// Serves `exchange.declare`.
pub async fn declare_exchange(
    _messaging: &Rc<Messaging>,
    _client: &Client,
    _request: ExchangeDeclare,
) -> Result {
    todo!()
}

/// Serves `exchange.delete`.
pub async fn delete_exchange(
    _messaging: &Rc<Messaging>,
    _client: &Client,
    _request: ExchangeDelete,
) -> Result {
    todo!()
}

/// Serves `queue.declare`. An empty name makes the broker choose one.
pub async fn declare_queue(
    _messaging: &Rc<Messaging>,
    _client: &Client,
    _request: QueueDeclare,
) -> Result<QueueDeclareOk> {
    todo!()
}

/// Serves `queue.delete`, and returns the number of ready messages that the queue had.
pub async fn delete_queue(
    _messaging: &Rc<Messaging>,
    _client: &Client,
    _request: QueueDelete,
) -> Result<u32> {
    todo!()
}

/// Serves `queue.purge`, and returns the number of messages that were removed.
pub async fn purge_queue(_messaging: &Rc<Messaging>, _client: &Client, _name: &str) -> Result<u32> {
    todo!()
}

/// Serves `queue.bind` and `exchange.bind`.
pub async fn bind(_messaging: &Rc<Messaging>, _client: &Client, _binding: Binding) -> Result {
    todo!()
}

/// Serves `queue.unbind` and `exchange.unbind`.
pub async fn unbind(_messaging: &Rc<Messaging>, _client: &Client, _binding: Binding) -> Result {
    todo!()
}

/// Deletes a stored or temporary queue on the broker's own authority, because it is auto-delete or has expired.
pub(crate) async fn delete_unused_queue(_messaging: &Rc<Messaging>, _queue: &QueueDefinition) -> Result {
    todo!()
}

/// Deletes those of `exchanges` that are auto-delete and have no bindings left. Call it with the sources of bindings
/// that were just removed.
pub(crate) async fn delete_unused_exchanges(_messaging: &Rc<Messaging>, _vhost: &str, _exchanges: Vec<Str>) {
    todo!()
}

/// Starts the background tasks of this module.
pub(crate) fn start(_messaging: &Rc<Messaging>) {}
