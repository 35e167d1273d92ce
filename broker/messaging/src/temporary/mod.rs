//! Temporary queues and their bindings, which every shard of the cluster knows although they are not in the metadata
//! log.

pub mod reply;

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use broker_model::metadata::messaging::bindings::{Binding, Bindings};
use broker_model::metadata::messaging::queue::QueueDefinition;
use reactor::sync::Notify;
use wire::amqp::Exception;
use wire::kafka::Uuid;

use crate::Messaging;

/// One shard's knowledge of temporary queues.
#[derive(Default)]
pub(crate) struct Directory {
    pub(crate) queues: RefCell<Arc<TemporaryQueues>>,
    /// Notified whenever `queues` is replaced.
    pub(crate) changed: Notify,
}

/// An immutable snapshot of the temporary queues of all nodes.
#[derive(Debug, Clone, Default)]
pub(crate) struct TemporaryQueues {}

impl TemporaryQueues {
    pub(crate) fn queue(&self, _vhost: &str, _name: &str) -> Option<&Arc<QueueDefinition>> {
        None
    }

    pub(crate) fn queue_by_id(&self, _id: &Uuid) -> Option<&Arc<QueueDefinition>> {
        None
    }

    pub(crate) fn queues<'a>(
        &'a self,
        _vhost: &str,
    ) -> impl Iterator<Item = &'a Arc<QueueDefinition>> + use<'a> {
        std::iter::empty()
    }

    pub(crate) fn bindings(&self, _vhost: &str) -> Option<&Bindings> {
        None
    }
}

/// Creates a queue on this shard, and waits until every live node knows it. Returns the queue that has the name
/// afterwards, which is another one if a concurrent declaration won.
pub(crate) async fn create(
    _messaging: &Rc<Messaging>,
    _queue: QueueDefinition,
) -> Result<Arc<QueueDefinition>, Exception> {
    todo!()
}

/// Deletes a temporary queue of any node, with its bindings and the auto-delete exchanges that this leaves unused.
pub(crate) async fn delete(_messaging: &Rc<Messaging>, _queue: &QueueDefinition) -> Result<(), Exception> {
    todo!()
}

/// Adds a valid binding to a temporary queue of any node, and waits until every live node knows it.
pub(crate) async fn bind(
    _messaging: &Rc<Messaging>,
    _queue: &QueueDefinition,
    _binding: Binding,
) -> Result<(), Exception> {
    todo!()
}

/// Removes a binding to a temporary queue of any node.
pub(crate) async fn unbind(
    _messaging: &Rc<Messaging>,
    _queue: &QueueDefinition,
    _binding: Binding,
) -> Result<(), Exception> {
    todo!()
}

/// Deletes the exclusive queues of a connection of this shard.
pub async fn connection_closed(_messaging: &Rc<Messaging>, _connection: u64) {
    todo!()
}

/// Waits until this node has the temporary queues of all live nodes. A connection must not be opened before.
pub async fn synchronized(_messaging: &Messaging) {
    todo!()
}

/// Waits until this node has lost contact with the cluster and dropped its temporary queues. Its connections must
/// then be closed, so that their clients reconnect and declare the queues again.
pub async fn disconnected(_messaging: &Messaging) {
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

/// Starts the background tasks of this module.
pub(crate) fn start(_messaging: &Rc<Messaging>) {}
