//! Applies the [size rule](backlog) to the queues of durable subscriptions, and to the messages that the
//! queue of a plain address gets from its topic.

use std::rc::Rc;

use broker_metadata::messaging::topic_permissions::MQTT_EXCHANGE;
use bytes::Bytes;
use tracing::warn;
use wire::kafka::record_batch::{HEADER_LEN, single_batch};
use wire::kafka::record_view::RecordViews;

use super::backlog;
use super::queue::Host;
use crate::Messaging;
use crate::limits::{FORWARD_WAIT_PERCENT, NEAR_LIMIT_PERCENT, SUBSCRIBER_STALL_TIMEOUT};
use crate::message::EXCHANGE_HEADER;
use crate::store::{StoreError, append};

/// Checks that the queue of a host takes a batch. Only a subscription without a length limit of its own can refuse it,
/// and only if none of its messages was sent to the queue itself.
pub(super) fn admit(messaging: &Messaging, host: &Rc<Host>, batch: &Bytes) -> Result<(), StoreError> {
    let Some(percent) = percent_full(messaging, host) else { return Ok(()) };
    if percent < FORWARD_WAIT_PERCENT.min(NEAR_LIMIT_PERCENT) || !is_from_topic(host, batch) {
        return Ok(());
    }
    if percent >= NEAR_LIMIT_PERCENT && messaging.stats.nearly_full.borrow_mut().insert(host.part) {
        let queue = host.queue();
        let (vhost, queue) = (&queue.vhost, &queue.name);
        if messaging.context.shard.log_limiter.allows() {
            warn!(?vhost, ?queue, "the backlog of a durable subscription is near its limit");
        }
    }
    if percent >= FORWARD_WAIT_PERCENT
        && host.settled_at.get().is_some_and(|at| at.elapsed() < SUBSCRIBER_STALL_TIMEOUT)
        && append::is_forwarded(batch)
    {
        Err(StoreError::SubscriberBehind)
    } else if percent >= 100 {
        Err(StoreError::BacklogLimit)
    } else {
        Ok(())
    }
}

/// Removes the subscriptions that are no longer near their limit from the metrics.
pub(super) fn review(messaging: &Messaging) {
    messaging.stats.nearly_full.borrow_mut().retain(|part| {
        let percent = messaging.hosts.running(*part).and_then(|host| percent_full(messaging, &host));
        percent.is_some_and(|percent| percent >= NEAR_LIMIT_PERCENT)
    });
}

/// Returns whether all messages of a batch reach the queue as a subscriber. An implicit queue is a work queue for every
/// exchange but `amq.topic`.
fn is_from_topic(host: &Host, batch: &Bytes) -> bool {
    let is_subscription = host.queue().is_subscription();
    let is_topic = |name: &[u8]| name == MQTT_EXCHANGE.as_bytes() || (is_subscription && !name.is_empty());
    single_batch(batch).is_ok_and(|batch| {
        RecordViews::new(&batch.header, &batch.bytes[HEADER_LEN..])
            .all(|record| record.is_ok_and(|record| record.header(EXCHANGE_HEADER).is_some_and(is_topic)))
    })
}

fn percent_full(messaging: &Messaging, host: &Host) -> Option<usize> {
    let queue = &host.state.borrow().queue;
    let may_subscribe = queue.is_subscription() || queue.is_implicit();
    if !may_subscribe || queue.settings.length_max.or(queue.settings.bytes_max).is_some() {
        return None;
    }
    Some((100 * host.store()?.depth().bytes / backlog::bounds(messaging, &queue.vhost).active) as usize)
}
