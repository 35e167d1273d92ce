//! Reports the queues that a shard hosts to the metrics.

use std::rc::{Rc, Weak};

use broker_metadata::messaging::queue::{QueueDefinition, QueueType};
use broker_metrics::discards::{Reason, Resource};
use broker_metrics::queues::{QueueEvent, QueueEvents, QueueGauges, QueueReport};

use super::StoreCounters;
use super::attention::{self, Pass};
use super::queue::Host;
use crate::Messaging;

/// Returns the state of every loaded part on this shard, and its events since the previous call. Also publishes
/// the symptoms of those parts.
pub(crate) async fn report_queues(messaging: Rc<Messaging>) -> Vec<QueueReport> {
    super::subscription::review(&messaging);
    let (mut reports, mut pass) = (Vec::new(), Pass::new(&messaging));
    for host in messaging.hosts.all() {
        reports.extend(report(&host));
        pass.add(&host);
        reactor::yield_if_needed().await;
    }
    pass.publish();
    reports
}

/// Takes the measurements of this shard's queues that may need a read, so that [`report_queues`] never waits for the disk.
pub(crate) async fn measure_queues(messaging: &Messaging) {
    // The pass can take long, and must not keep closed hosts alive.
    let hosts: Vec<_> = messaging.hosts.all().iter().map(Rc::downgrade).collect();
    for host in hosts.iter().filter_map(Weak::upgrade) {
        attention::measure(&host).await;
        reactor::yield_if_needed().await;
    }
}

/// Counts the messages that a closed host has left behind, if its queue no longer exists.
pub(super) fn count_if_deleted(
    messaging: &Messaging,
    queue: &QueueDefinition,
    reason: Reason,
    messages: u64,
) {
    if !only_appends(queue) && messaging.topology().queue_by_id(&queue.id).is_none() {
        let name = if queue.is_delay_queue { Resource::exchange } else { Resource::queue };
        messaging.context.shard.discards.count(reason, name(&queue.vhost, &queue.name), messages);
    }
}

fn report(host: &Host) -> Option<QueueReport> {
    let (queue, status) = (host.queue(), host.status()?);
    if only_appends(&queue) {
        return None;
    }
    if queue.is_delay_queue {
        let (in_backoff, due) =
            (status.depth.ready + status.depth.unacknowledged, status.depth.dead_letters_waiting);
        return Some(QueueReport {
            // A delay queue has the name of its exchange. No client can declare a queue with this prefix.
            name: (queue.vhost.clone(), format!("amq.delayed.{}", queue.name).into()),
            gauges: QueueGauges { in_backoff, dead_letters_waiting: due, ..QueueGauges::default() },
            new_events: QueueEvents::default(),
        });
    }
    let expired = host.store().map_or(0, |store| store.expired_messages());
    let gauges = QueueGauges {
        // The messages that a stream retains, and the expired ones in a dead-letter queue, are not a backlog.
        ready: if queue.kind == QueueType::Stream { 0 } else { status.depth.ready.saturating_sub(expired) },
        in_flight: status.depth.unacknowledged,
        dead_letters_waiting: status.depth.dead_letters_waiting,
        oldest_age_ms: host.state.borrow().watch.oldest_age_ms,
        consumers: status.consumers.len() as u64 + u64::from(queue.rule.is_some()),
        ..QueueGauges::default()
    };
    let new_events = take_increase(host, status.counters);
    Some(QueueReport { name: (queue.vhost.clone(), queue.name.clone()), gauges, new_events })
}

/// Returns whether a queue belongs to a rule to Kafka, and so has no messages of its own.
fn only_appends(queue: &QueueDefinition) -> bool {
    queue.rule.as_ref().is_some_and(|rule| rule.is_to_kafka())
}

/// Returns the increase of each counter since the previous call. A canceled delivery lowers a counter, which then
/// reports no increase until it has caught up.
pub(super) fn take_increase(host: &Host, counters: StoreCounters) -> QueueEvents {
    let (mut reported, mut increase) = (host.reported_events.get(), QueueEvents::default());
    for (event, count) in [
        (QueueEvent::Published, counters.published),
        (QueueEvent::Delivered, counters.delivered),
        (QueueEvent::Redelivered, counters.redelivered),
        (QueueEvent::Accepted, counters.acknowledged),
        (QueueEvent::DeadLettered, counters.dead_lettered),
    ] {
        increase[event as usize] = count.saturating_sub(reported[event as usize]);
        reported[event as usize] += increase[event as usize];
    }
    host.reported_events.set(reported);
    increase
}
