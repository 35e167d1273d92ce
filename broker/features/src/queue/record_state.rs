//! Reports the state of one record in all queues of its partition.

use std::collections::BTreeMap;
use std::rc::Rc;

use broker_metadata::messaging::queue::QueueDefinition;
use broker_metadata::topic_name::SHARE_TOPIC;
use broker_queue::RecordStatus;
use broker_shard::PartitionId;
use wire::amqp::properties::Properties;
use wire::kafka::describe_record::{DeliveryState, DescribedDelivery};
use wire::kafka::record_view::RecordView;
use wire::kafka::{ErrorCode, Str};

use super::handle::Queue;
use super::inspection::{priority_header, priority_level};
use super::journal::now_ms;
use super::owner::Owner;
use crate::Features;
use crate::record_features::key_index::AMQP_PROPERTIES_HEADER;

/// Returns the state of a visible record in each queue of a partition that this shard leads, ordered by group. Like
/// [`find`](super::find), this waits until the queues are loaded.
///
/// The result includes the internal groups of AMQP queues, regardless of their `x-filter`.
pub(crate) async fn describe(
    features: &Rc<Features>,
    partition: PartitionId,
    record: &RecordView<'_>,
) -> Result<Vec<DescribedDelivery>, ErrorCode> {
    let context = &features.context;
    // Loading the queues would create this topic on a cluster that has never had any.
    if context.shard.image().topic(SHARE_TOPIC).is_none() {
        return Ok(Vec::new());
    }
    let (owner, mut described) = (Owner::load(features, partition).await?, Vec::new());
    let image = context.shard.image();
    let definitions: BTreeMap<_, _> =
        image.messaging().queues_of_topic(&partition.topic).map(|queue| (queue.group(), queue)).collect();
    for queue in owner.queues() {
        queue.refresh_config(context);
        let level =
            definitions.get(&queue.group).map_or_else(|| priority_level(record), |it| amqp_level(it, record));
        described.push(describe_in(&queue, record, level));
        reactor::yield_if_needed().await;
    }
    owner.journal.check_open().map(|()| described)
}

fn amqp_level(queue: &QueueDefinition, record: &RecordView<'_>) -> u8 {
    let property = || Properties::parse(record.header(AMQP_PROPERTIES_HEADER)?).ok()?.priority;
    queue.level_of_record(priority_header(record), property)
}

fn describe_in(queue: &Queue, record: &RecordView<'_>, level: u8) -> DescribedDelivery {
    let (config, machine) = (queue.config(), queue.machine.borrow());
    let (status, deliveries) = machine.status_of(record.offset, level);
    let is_filtered_out = queue.filter.borrow().as_ref().is_some_and(|filter| !filter.matches(record));
    let (state, member, deadline_ms) = match status {
        RecordStatus::Ready | RecordStatus::Finished if is_filtered_out => {
            (DeliveryState::FilteredOut, None, None)
        }
        RecordStatus::Ready => (DeliveryState::Ready, None, None),
        RecordStatus::Acquired { consumer, until_ms } => {
            (DeliveryState::InFlight, Some(consumer), Some(until_ms))
        }
        RecordStatus::InBackoff { until_ms } => (DeliveryState::InBackoff, None, Some(until_ms)),
        RecordStatus::Blocked => (DeliveryState::Blocked, None, None),
        RecordStatus::Archiving => (DeliveryState::DeadLetterWaiting, None, None),
        RecordStatus::Revivable => (DeliveryState::Dead, None, None),
        RecordStatus::Finished => (DeliveryState::Finished, None, None),
    };
    DescribedDelivery {
        group_id: queue.group.clone(),
        state: state.code(),
        delivery_count: deliveries.map_or(-1, |count| i16::try_from(count).unwrap_or(i16::MAX)),
        member_id: member.map(Str::from),
        until_ms: deadline_ms
            .map_or(-1, |deadline_ms| deadline_ms.saturating_add(reactor::wall_clock_ms() - now_ms())),
        dead_letter_topic: config.dead_letter_topic.as_deref().map(Str::from),
    }
}
