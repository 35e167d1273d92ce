//! Counts the records that a queue discards, under the name by which its users know the queue.

use std::cell::OnceCell;
use std::rc::Rc;
use std::sync::Arc;

use broker_metadata::messaging::queue::QueueDefinition;
use broker_metrics::discards::{Reason, Resource};
use broker_queue::{DeadReason, DiscardCause};
use broker_shard::shard::Shard;
use wire::kafka::{Str, Uuid};

/// Counts the discards of one group on one partition.
pub(super) struct DiscardCounter {
    shard: Rc<Shard>,
    group: Str,
    topic: Uuid,
    /// The AMQP queue whose state the group holds, if any. The first discard looks it up.
    amqp: OnceCell<Option<Arc<QueueDefinition>>>,
}

impl DiscardCounter {
    pub(super) fn new(shard: &Rc<Shard>, group: &Str, topic: Uuid) -> Self {
        Self { shard: Rc::clone(shard), group: group.clone(), topic, amqp: OnceCell::new() }
    }

    pub(super) fn count(&self, reason: Reason, records: u64) {
        self.shard.with_image(|image| {
            let find = || {
                image
                    .messaging()
                    .queues_of_topic(&self.topic)
                    .find(|queue| queue.group() == self.group)
                    .cloned()
            };
            let resource = match (self.amqp.get_or_init(find), image.topic_by_id(&self.topic)) {
                (Some(queue), _) if queue.is_delay_queue => Resource::exchange(&queue.vhost, &queue.name),
                (Some(queue), _) => Resource::queue(&queue.vhost, &queue.name),
                (None, Some(topic)) => Resource::group(&self.group, &topic.name),
                // The deletion of the topic has counted its records.
                (None, None) => return,
            };
            self.shard.discards.count(reason, resource, records);
        });
    }
}

pub(super) fn reason_for(cause: DiscardCause) -> Reason {
    match cause {
        DiscardCause::Dead(DeadReason::Rejected) => Reason::Rejected,
        DiscardCause::Dead(DeadReason::DeliveryLimit) => Reason::DeliveryLimit,
        DiscardCause::Dead(DeadReason::Expired) => Reason::Expired,
        DiscardCause::Dead(DeadReason::Overflow) => Reason::LengthLimit,
        DiscardCause::Purged => Reason::Purged,
        DiscardCause::Deleted => Reason::Overtaken,
    }
}
