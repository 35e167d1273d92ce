//! The host of a queue: its consumers, the order in which they are served, and its lifetime.
#![allow(missing_docs, reason = "the rkyv derives generate undocumented types")]

use std::rc::Rc;

use broker_model::metadata::messaging::queue::QueueDefinition;
use rkyv::{Archive, Deserialize, Serialize};
use wire::amqp::Exception;

use crate::Messaging;
pub use crate::store::{Depth, StoreCounters, StoredMessage};
use crate::store::{Store, StoreError};
use crate::topology::QueuePart;

/// The queues that one shard hosts.
#[derive(Default)]
pub(crate) struct Hosts {}

/// The state of a queue, or of one of its parts.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default)]
pub struct QueueStatus {
    pub depth: Depth,
    /// The event counts since the host started.
    pub counters: StoreCounters,
    pub consumers: Vec<ConsumerStatus>,
}

/// A consumer, as its host sees it.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub struct ConsumerStatus {
    /// The shard of its connection.
    pub gateway: crate::calls::ShardAddress,
    /// The ID of its connection on that shard.
    pub connection: u64,
    pub channel: u16,
    pub tag: String,
    pub no_ack: bool,
    pub is_exclusive: bool,
    /// Whether it receives messages. A standby for a single active consumer does not.
    pub is_active: bool,
    pub prefetch: u16,
    /// The encoded table of its arguments.
    pub arguments: Vec<u8>,
}

/// Returns the state of a queue on any node, summed over its parts. Retries through a failover. With `is_use`, this
/// also restarts the time of `x-expires`.
pub async fn status(
    _messaging: &Rc<Messaging>,
    _queue: &QueueDefinition,
    _is_use: bool,
) -> Result<QueueStatus, Exception> {
    todo!()
}

/// Removes the ready messages of a queue on any node, and returns their number.
pub async fn purge(_messaging: &Rc<Messaging>, _queue: &QueueDefinition) -> Result<u64, Exception> {
    todo!()
}

/// Returns the next ready messages of a queue on any node, without delivering them.
pub async fn peek(
    _messaging: &Rc<Messaging>,
    _queue: &QueueDefinition,
    _count: u32,
) -> Result<Vec<StoredMessage>, Exception> {
    todo!()
}

/// Returns the state of every part that this shard hosts and has loaded.
pub(crate) async fn local_statuses(_messaging: &Messaging) -> Vec<(QueuePart, QueueStatus)> {
    todo!()
}

/// Returns the store of a part that this shard hosts. Starts the host if necessary, and waits until it is loaded.
pub(crate) async fn local_store(
    _messaging: &Rc<Messaging>,
    _part: QueuePart,
) -> Result<Rc<dyn Store>, StoreError> {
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
