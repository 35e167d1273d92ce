//! Reports the queues that a shard hosts to the metrics. The last report of a queue at rest stands until it changes.

use std::collections::BTreeMap;
use std::rc::Rc;

use broker_metadata::messaging::queue::{QueueDefinition, QueueType};
use broker_metrics::attention::{BACKLOGS_MAX, Backlog, Omitted, rank};
use broker_metrics::discards::{Reason, Resource};
use broker_metrics::queues::{QueueEvent, QueueEvents, QueueGauges, QueueName, QueueReport, QueueUpdate};
use broker_server::yielding;
use reactor::Instant;

use super::StoreCounters;
use super::attention::{self, Pass};
use super::changed::Visitor;
use super::queue::Host;
use crate::Messaging;
use crate::topology::QueuePart;

/// The last reports of the parts at rest.
#[derive(Default)]
pub(super) struct Resting {
    parts: BTreeMap<QueuePart, RestingPart>,
    /// The backlogs by their [`rank`], each with the time of its report.
    backlogs: BTreeMap<(Rank, QueuePart), Box<(Backlog, Instant)>>,
    /// The messages in `backlogs`.
    messages: u64,
}

type Rank = (bool, u64);

struct RestingPart {
    instance: u64,
    name: QueueName,
    rank: Rank,
}

impl Resting {
    pub(super) fn contains(&self, part: QueuePart) -> bool {
        self.parts.contains_key(&part)
    }

    fn insert(&mut self, host: &Host, name: QueueName, backlog: Option<Backlog>) {
        let rank = backlog.as_ref().map_or_else(Rank::default, |it| rank(it.may_wait, it.messages));
        self.parts.insert(host.part, RestingPart { instance: host.instance, name, rank });
        if let Some(backlog) = backlog {
            self.messages += backlog.messages;
            self.backlogs.insert((rank, host.part), Box::new((backlog, reactor::now())));
        }
    }

    fn remove(&mut self, part: QueuePart) -> Option<RestingPart> {
        let removed = self.parts.remove(&part)?;
        self.messages -= self.backlogs.remove(&(removed.rank, part)).map_or(0, |it| it.0.messages);
        Some(removed)
    }

    /// Returns as many backlogs as a report can keep, with their current ages, and the messages of the others.
    fn largest(&self) -> (Vec<Backlog>, Omitted) {
        let current = |(backlog, since): &(Backlog, Instant)| {
            let rested_ms = since.elapsed().as_millis() as u64;
            let age_ms = backlog.age_ms.map(|age_ms| if age_ms > 0 { age_ms + rested_ms } else { 0 });
            Backlog { age_ms, ..backlog.clone() }
        };
        let largest: Vec<_> = self.backlogs.values().rev().take(BACKLOGS_MAX).map(|it| current(it)).collect();
        let messages = self.messages - largest.iter().map(|it| it.messages).sum::<u64>();
        (largest, Omitted { messages, findings: 0 })
    }
}

/// Returns the state of the loaded parts on this shard that may have changed, and their events since the previous call.
/// Also publishes the backlogs and symptoms of all parts.
pub(crate) async fn report_queues(messaging: Rc<Messaging>) -> Vec<QueueUpdate> {
    super::subscription::review(&messaging);
    let (hosts, mut updates, mut pass) = (&messaging.hosts, Vec::new(), Pass::new(&messaging));
    for part in hosts.changed_parts(Visitor::Reports) {
        reactor::yield_if_needed().await;
        let woken = hosts.resting.borrow_mut().remove(part);
        let has_rested = woken.is_some();
        updates.extend(woken.map(|it| QueueUpdate::Woken(it.instance, it.name)));
        let Some(host) = hosts.visit(Visitor::Reports, part) else { continue };
        if hosts.is_changed(Visitor::Ages, part) {
            hosts.revisit(Visitor::Reports, part);
        }
        if has_rested || !hosts.is_changed(Visitor::Reports, part) {
            host.state.borrow_mut().watch.advance_age();
        }
        match (report(&host), pass.examine(&host)) {
            (Some(report), backlog) if !hosts.is_changed(Visitor::Reports, part) => {
                hosts.resting.borrow_mut().insert(&host, report.name.clone(), backlog);
                updates.push(QueueUpdate::Resting(host.instance, report));
            }
            (report, backlog) => {
                updates.extend(report.map(QueueUpdate::Active));
                if let Some(backlog) = backlog {
                    pass.report.add_backlog(backlog);
                }
            }
        }
    }
    let (backlogs, omitted) = hosts.resting.borrow().largest();
    yielding::for_each(backlogs, |backlog| pass.report.add_backlog(backlog)).await;
    pass.report.add_omitted(omitted);
    pass.publish();
    updates
}

/// Takes the measurements of this shard's queues that may need a read, so that [`report_queues`] never waits for the disk.
pub(crate) async fn measure_queues(messaging: &Messaging) {
    let hosts = &messaging.hosts;
    for part in hosts.changed_parts(Visitor::Ages) {
        if let Some(host) = hosts.visit(Visitor::Ages, part) {
            attention::measure(&host).await;
            if !host.is_closed() {
                hosts.revisit(Visitor::Reports, part);
            }
            // The read has failed, or the message has only just arrived.
            if host.has_waiting_message() && host.state.borrow().watch.oldest_age_ms == 0 {
                hosts.revisit(Visitor::Ages, part);
            }
        }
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
