//! Collects the metrics of queues in the background, so that a scrape only reads the latest result.
//!
//! One shard gathers a report of every queue on the node and adds them up by group and topic. Reports never
//! wait for the disk: the age of the oldest record, which takes a read, is measured by a separate task on each
//! shard. The same pass finds the symptoms that need attention.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use broker_config::ids::ShardId;
use broker_metrics::queues::{QueueEvent, QueueEvents, QueueGauges, QueueReport, QueueTotals};
use broker_queue::Counters;
use broker_server::monitor::MONITOR_SHARD;
use reactor::{Instant, Priority};
use wire::kafka::{Str, Uuid};

use super::Queues;
use super::attention::Watcher;
use super::handle::Queue;
use super::owner::{follow_metadata, follow_settings};
use crate::Features;

/// The shortest and the longest pause between two passes over the queues.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Between those limits, a pause is this many times as long as the pass before it.
const PAUSE_FACTOR: u32 = 20;
/// The maximum number of closed queues per shard whose last events wait for the next pass.
const CLOSED_QUEUES_MAX: usize = 4_096;

/// The group, topic ID and unreported events of each queue that has closed since the last pass.
pub(super) type ClosedEvents = RefCell<Vec<(Str, Uuid, QueueEvents)>>;

/// What the metrics remember about one queue.
pub(super) struct Meter {
    /// The highest value of each of the queue's counters that has been reported.
    reported: Cell<QueueEvents>,
    pub(super) oldest_age_ms: Cell<u64>,
    closed_events: Rc<ClosedEvents>,
}

/// Starts the tasks that collect the metrics of this shard's queues, and that wake their owners.
pub(crate) fn spawn(features: &Rc<Features>) {
    reactor::spawn(Priority::Background, "queue-settings", follow_settings(Rc::clone(features))).detach();
    reactor::spawn(Priority::Background, "queue-metadata", follow_metadata(Rc::clone(features))).detach();
    reactor::spawn(Priority::Background, "queue-ages", measure_ages(Rc::clone(features))).detach();
    if features.context.shard.index == MONITOR_SHARD {
        reactor::spawn(Priority::Background, "queue-metrics", collect(Rc::clone(features))).detach();
    }
}

impl Meter {
    pub(super) fn new(queues: &Queues) -> Self {
        let closed_events = Rc::clone(&queues.closed_events);
        Self { reported: Cell::default(), oldest_age_ms: Cell::new(0), closed_events }
    }

    /// Returns the increase of each counter since the previous call. A canceled delivery lowers a counter, which
    /// then reports no increase until it has caught up.
    fn take_increase(&self, counters: Counters) -> QueueEvents {
        let (mut reported, mut increase) = (self.reported.get(), QueueEvents::default());
        for (event, count) in [
            (QueueEvent::Delivered, counters.delivered),
            (QueueEvent::Redelivered, counters.redelivered),
            (QueueEvent::Accepted, counters.accepted),
            (QueueEvent::Released, counters.released),
            (QueueEvent::Rejected, counters.rejected),
            (QueueEvent::LockExpired, counters.lock_expired),
            (QueueEvent::DeadLettered, counters.dead_lettered),
            (QueueEvent::Expired, counters.expired),
        ] {
            increase[event as usize] = count.saturating_sub(reported[event as usize]);
            reported[event as usize] += increase[event as usize];
        }
        self.reported.set(reported);
        increase
    }
}

impl Queue {
    /// Keeps the unreported events of a queue that is closing for the next pass.
    pub(super) fn save_last_events(&self) {
        let (events, mut closed) = (self.take_new_events(), self.meter.closed_events.borrow_mut());
        if events != QueueEvents::default()
            && self.driver.rules().reports_metrics
            && closed.len() < CLOSED_QUEUES_MAX
        {
            closed.push((self.group.clone(), self.partition.id.topic, events));
        }
    }

    pub(super) fn take_new_events(&self) -> QueueEvents {
        self.meter.take_increase(self.machine.borrow().counters())
    }

    fn gauges(&self) -> QueueGauges {
        let stats = self.stats_with_age(self.meter.oldest_age_ms.get());
        QueueGauges {
            ready: stats.ready,
            in_flight: stats.in_flight,
            in_backoff: stats.in_backoff,
            blocked: stats.blocked,
            dead_letters_waiting: stats.dead_letters_waiting,
            dead: stats.dead,
            oldest_age_ms: if stats.lag() == 0 { 0 } else { stats.oldest_age_ms },
            holding_consumers: stats.holding_consumers.into(),
            waiting_consumers: stats.waiting_consumers.into(),
            blocked_partitions: stats.blocking_offset.is_some().into(),
            consumers: 0,
        }
    }
}

async fn collect(features: Rc<Features>) {
    let (mut totals, mut finished_at) = (QueueTotals::default(), reactor::now());
    let mut watcher = Watcher::default();
    loop {
        let started_at = reactor::now();
        for shard in 0..features.context.mesh.shards() {
            let Ok(reports) = features.on_shard_uncounted(ShardId(shard), report_queues).await else {
                return;
            };
            for report in reports {
                totals.add(report);
                reactor::yield_if_needed().await;
            }
        }
        let elapsed = std::mem::replace(&mut finished_at, reactor::now()).elapsed();
        let series =
            totals.finish_round(elapsed, features.context.config.operation.lag_series_max as usize).await;
        features.queues.series.replace(Some(Arc::new(series)));
        watcher.run_pass(&features).await;
        pause(started_at).await;
    }
}

async fn report_queues(features: Rc<Features>) -> Vec<QueueReport> {
    let (image, mut reports) = (features.context.shard.image(), Vec::new());
    let mut add = |group: &Str, topic: Uuid, gauges, new_events| {
        let name = image.topic_by_id(&topic).map(|topic| (group.clone(), topic.name.clone()));
        reports.extend(name.map(|name| QueueReport { name, gauges, new_events }));
    };
    for_each_queue(&features, async |queue| {
        add(&queue.group, queue.partition.id.topic, queue.gauges(), queue.take_new_events());
    })
    .await;
    for (group, topic, events) in features.queues.closed_events.take() {
        add(&group, topic, QueueGauges::default(), events);
    }
    reports
}

async fn measure_ages(features: Rc<Features>) {
    loop {
        let started_at = reactor::now();
        for_each_queue(&features, async |queue| {
            queue.count_gaps().await;
            queue.meter.oldest_age_ms.set(queue.oldest_age_ms().await);
        })
        .await;
        pause(started_at).await;
    }
}

/// Visits the open queues of this shard's share and POP groups, except standbys, which should have no consumers.
pub(super) async fn for_each_queue(features: &Features, mut visit: impl AsyncFnMut(&Queue)) {
    let owners = features.queues.group_owners();
    for queue in owners.iter().flat_map(|owner| owner.queues()) {
        if queue.check_open().is_ok()
            && queue.driver.rules().reports_metrics
            && !queue.is_standby(&queue.machine.borrow())
        {
            visit(&queue).await;
        }
        reactor::yield_if_needed().await;
    }
}

/// Waits between two passes over the queues, in proportion to the length of the pass that has just ended.
pub async fn pause(pass_started_at: Instant) {
    reactor::tick((pass_started_at.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX)).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn canceled_deliveries_are_not_counted_again() {
        let meter = Meter::new(&Queues::default());
        let increase = |delivered| {
            meter.take_increase(Counters { delivered, ..Counters::default() })[QueueEvent::Delivered as usize]
        };
        assert_eq!([10, 4, 9, 12].map(increase), [10, 0, 0, 2]);
    }
}
