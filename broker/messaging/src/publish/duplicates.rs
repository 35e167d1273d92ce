//! Prepares queues for messages with a [`DuplicateId`].
//!
//! The topic of a stored queue gets its deduplication window with the first such message, so other queues pay nothing.

use std::rc::Rc;

use broker_controller::commands::messaging::{ChangeDefinitions, VhostChange};
use broker_metadata::messaging::arguments::precondition_failed;
use broker_metadata::messaging::queue::QueueStorage;
use broker_shard::PartitionId;
use wire::amqp::Exception;
use wire::kafka::Uuid;

use super::Routes;
use crate::store::StoreError;
use crate::topology::QueuePart;
use crate::{DuplicateId, Message, Messaging, changes};

/// Checks that the queue to which a message with an ID is addressed can deduplicate it. The subscribers of an exchange
/// are not checked, because any of them could otherwise fail its publishers.
pub(super) fn check(routes: &Routes, message: &Message) -> Result<(), Exception> {
    let source = routes.queues().find(|queue| matches!(queue.storage, QueueStorage::Source(_)));
    let Some(queue) = source.filter(|_| message.exchange.is_empty()) else { return Ok(()) };
    Err(precondition_failed(format!(
        "queue '{}' has an x-source, and cannot deduplicate by {}; send the ID as x-msg-id instead, and set \
         dedup.window.ms on the topic",
        queue.name,
        DuplicateId::PROPERTY
    )))
}

/// Waits until the topic of a part that this shard hosts deduplicates, if the queue owns one.
pub(super) async fn prepare_queue(messaging: &Rc<Messaging>, part: QueuePart) -> Result<(), StoreError> {
    let Some(queue) = messaging.topology().queue_by_id(&Uuid(part.queue)).cloned() else {
        return Ok(());
    };
    let (QueueStorage::Topic(topic), false) = (queue.storage, queue.is_delay_queue) else { return Ok(()) };
    let shard = &messaging.context.shard;
    let is_off = || match shard.partition(PartitionId { topic, index: part.partition }) {
        Some(partition) => partition.config().dedup_window_ms == 0,
        None => shard.image().topic_by_id(&topic).is_some_and(|topic| topic.config.dedup_window_ms == 0),
    };
    if is_off() {
        let change = ChangeDefinitions::InVhost(queue.vhost.clone(), VhostChange::Deduplicate(queue.id));
        if Box::pin(changes::commit(messaging, None, change)).await.is_err() || is_off() {
            return Err(StoreError::Unavailable);
        }
    }
    Ok(())
}
