//! The metrics of a node's queues, by group and topic. AMQP queues have separate totals of the same types, by
//! virtual host and name.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::time::Duration;

use reactor::Instant;
use wire::kafka::Str;

use crate::GROUP_LABEL_BYTES_MAX;

/// How long the series of a group and topic outlive their last queue on the node, so that a scrape sees the
/// final values of their counters.
const SERIES_LINGER: Duration = Duration::from_secs(300);

/// A group ID and a topic name, or the virtual host and the name of an AMQP queue.
pub type QueueName = (Str, Str);

/// Something that happens to a record in a queue. The metric declarations describe each event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "the variants are named after their metrics")]
pub enum QueueEvent {
    /// Counted only for AMQP queues.
    Published,
    Delivered,
    Redelivered,
    Accepted,
    Released,
    Rejected,
    LockExpired,
    DeadLettered,
    Expired,
}

/// A number of records for each [`QueueEvent`], indexed by it.
pub type QueueEvents = [u64; QueueEvent::Expired as usize + 1];

/// The state of one or more queues. The metric declarations describe each field.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their metrics")]
pub struct QueueGauges {
    pub ready: u64,
    pub in_flight: u64,
    pub in_backoff: u64,
    pub blocked: u64,
    pub dead_letters_waiting: u64,
    pub dead: u64,
    pub oldest_age_ms: u64,
    pub holding_consumers: u64,
    pub waiting_consumers: u64,
    pub blocked_partitions: u64,
    /// The consumers of an AMQP queue. Each subscribes to all of its partitions.
    pub consumers: u64,
}

/// What a shard reports about one queue.
#[derive(Debug, Clone)]
pub struct QueueReport {
    /// The group and topic of the queue.
    pub name: QueueName,
    /// The current state, which is all zeros if the queue has closed.
    pub gauges: QueueGauges,
    /// The events since the queue's previous report.
    pub new_events: QueueEvents,
}

/// A [`QueueReport`] from a shard that reports only the queues that have changed. The number identifies the queue.
#[derive(Debug)]
pub enum QueueUpdate {
    /// A report for the current round.
    Active(QueueReport),
    /// A report that stands until the queue wakes. Only its age grows.
    Resting(u64, QueueReport),
    /// Withdraws the report of a resting queue.
    Woken(u64, QueueName),
}

/// The series that a node exports.
#[derive(Debug, Default)]
pub struct QueueSeries {
    /// The state of each exported group and topic, and its events on this node.
    pub exported: Vec<(QueueName, QueueGauges, QueueEvents)>,
    /// The number of groups and topics that are not exported.
    pub omitted: u64,
}

/// Adds up the reports of a node's queues by group and topic.
///
/// The counters accumulate increases. A sum of the queues' own counters would fall whenever one partition
/// moves away or is reset, and Prometheus would count the remainder as new events.
#[derive(Debug, Default)]
pub struct QueueTotals {
    totals: BTreeMap<QueueName, Total>,
    /// The totals that may be exported, by their [`Total::rank`].
    ranked: BTreeSet<(Reverse<u64>, QueueName)>,
    /// The totals that the current round must visit. The others have only resting queues.
    changed: BTreeSet<QueueName>,
}

#[derive(Debug, Default)]
struct Total {
    /// The sum of the active queues that have been reported in the current round, if there are any.
    reported: Option<QueueGauges>,
    /// The sum of the active queues in the last round.
    active: QueueGauges,
    /// The resting queues, each with the time of its report.
    resting: Vec<(u64, QueueGauges, Instant)>,
    events: QueueEvents,
    /// The number of records that were unfinished or dead in the last round, which decides whether the series are exported.
    rank: u64,
    /// The time since a queue was last reported.
    absent_for: Duration,
}

impl QueueGauges {
    fn add(&mut self, other: &Self) {
        self.ready += other.ready;
        self.in_flight += other.in_flight;
        self.in_backoff += other.in_backoff;
        self.blocked += other.blocked;
        self.dead_letters_waiting += other.dead_letters_waiting;
        self.dead += other.dead;
        self.oldest_age_ms = self.oldest_age_ms.max(other.oldest_age_ms);
        self.holding_consumers += other.holding_consumers;
        self.waiting_consumers += other.waiting_consumers;
        self.blocked_partitions += other.blocked_partitions;
        self.consumers = self.consumers.max(other.consumers);
    }
}

impl Total {
    fn gauges(&self) -> QueueGauges {
        let mut sum = self.active;
        for (_, gauges, since) in &self.resting {
            let rested_ms = if gauges.oldest_age_ms > 0 { since.elapsed().as_millis() as u64 } else { 0 };
            sum.add(&QueueGauges { oldest_age_ms: gauges.oldest_age_ms + rested_ms, ..*gauges });
        }
        sum
    }
}

impl QueueTotals {
    /// Adds a report to the current round.
    pub fn add(&mut self, report: QueueReport) {
        self.change(report.name, report.new_events).reported.get_or_insert_default().add(&report.gauges);
    }

    /// Applies an update in the current round.
    pub fn update(&mut self, update: QueueUpdate) {
        match update {
            QueueUpdate::Active(report) => self.add(report),
            QueueUpdate::Resting(id, QueueReport { name, gauges, new_events }) => {
                let resting = &mut self.change(name, new_events).resting;
                // Most totals have one queue.
                resting.reserve_exact(1);
                resting.push((id, gauges, reactor::now()));
            }
            QueueUpdate::Woken(id, name) => {
                self.change(name, QueueEvents::default()).resting.retain(|(other, ..)| *other != id);
            }
        }
    }

    /// Returns whether there is no queue, and no series lingers.
    pub fn is_empty(&self) -> bool {
        self.totals.is_empty()
    }

    /// Ends a round that began `elapsed` ago, and returns the series of the `limit` groups and topics with the
    /// most records that are unfinished or dead. At most `limit` of them linger without a queue.
    pub async fn finish_round(&mut self, elapsed: Duration, limit: usize) -> QueueSeries {
        let mut lingering = 0;
        for name in take(&mut self.changed) {
            reactor::yield_if_needed().await;
            let Some(total) = self.totals.get_mut(&name) else { continue };
            self.ranked.remove(&(Reverse(total.rank), name.clone()));
            let reported = total.reported.take();
            if reported.is_some() || !total.resting.is_empty() {
                total.absent_for = Duration::ZERO;
            } else {
                total.absent_for += elapsed;
                if total.absent_for > SERIES_LINGER || lingering == limit {
                    self.totals.remove(&name);
                    continue;
                }
                lingering += 1;
            }
            total.active = reported.unwrap_or_default();
            let QueueGauges { ready, in_flight, in_backoff, blocked, dead_letters_waiting, dead, .. } =
                total.gauges();
            total.rank = ready + in_flight + in_backoff + blocked + dead_letters_waiting + dead;
            if name.0.len() <= GROUP_LABEL_BYTES_MAX {
                self.ranked.insert((Reverse(total.rank), name.clone()));
            }
            if reported.is_some() || total.resting.is_empty() {
                self.changed.insert(name);
            }
        }
        let mut exported = Vec::new();
        for (_, name) in self.ranked.iter().take(limit) {
            let total = &self.totals[name];
            exported.push((name.clone(), total.gauges(), total.events));
            reactor::yield_if_needed().await;
        }
        QueueSeries { omitted: (self.totals.len() - exported.len()) as u64, exported }
    }

    fn change(&mut self, name: QueueName, new_events: QueueEvents) -> &mut Total {
        self.changed.insert(name.clone());
        let total = self.totals.entry(name).or_default();
        total.events.iter_mut().zip(new_events).for_each(|(sum, new)| *sum += new);
        total
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Runs a round with a report for each group, number of ready records and number of new deliveries.
    /// Returns the same for each series, and the number of omitted ones.
    fn round(
        totals: &mut QueueTotals,
        elapsed: Duration,
        reports: &[(&str, u64, u64)],
    ) -> (Vec<(String, u64, u64)>, u64) {
        for &(group, ready, delivered) in reports {
            let mut new_events = QueueEvents::default();
            new_events[QueueEvent::Delivered as usize] = delivered;
            let gauges = QueueGauges { ready, ..QueueGauges::default() };
            totals.add(QueueReport { name: (group.to_owned().into(), "t".into()), gauges, new_events });
        }
        let mut moved = take(totals);
        let finish = async move { (moved.finish_round(elapsed, 2).await, moved) };
        let series;
        (series, *totals) = reactor::Builder::new("test").run(|| finish).unwrap();
        let summary = |(name, gauges, events): &(QueueName, QueueGauges, QueueEvents)| {
            (name.0.to_string(), gauges.ready, events[QueueEvent::Delivered as usize])
        };
        (series.exported.iter().map(summary).collect(), series.omitted)
    }

    #[test]
    fn counters_do_not_fall_when_partitions_leave() {
        let totals = &mut QueueTotals::default();
        assert_eq!(round(totals, SECOND, &[("g", 1, 10), ("g", 2, 20)]).0, [("g".into(), 3, 30)]);
        assert_eq!(round(totals, SECOND, &[("g", 2, 5)]).0, [("g".into(), 2, 35)]);
        assert_eq!(round(totals, SERIES_LINGER, &[]).0, [("g".into(), 0, 35)]);
        assert_eq!(round(totals, SECOND, &[]), (vec![], 0));
    }

    #[test]
    fn resting_queue_is_exported_without_a_visit_until_it_wakes() {
        let run = || async {
            let (mut totals, name) = (QueueTotals::default(), QueueName::default());
            let gauges = QueueGauges { ready: 3, ..QueueGauges::default() };
            let report = QueueReport { name: name.clone(), gauges, new_events: QueueEvents::default() };
            totals.update(QueueUpdate::Resting(7, report));
            for _ in 0..3 {
                assert_eq!(totals.finish_round(SERIES_LINGER, 2).await.exported[0].1, gauges);
                assert!(totals.changed.is_empty());
            }
            totals.update(QueueUpdate::Woken(7, name));
            assert_eq!(totals.finish_round(SECOND, 2).await.exported[0].1.ready, 0);
            totals.finish_round(SERIES_LINGER, 2).await;
            assert!(totals.is_empty() && totals.ranked.is_empty());
        };
        reactor::Builder::new("test").run(run).unwrap();
    }

    #[test]
    fn largest_backlogs_are_exported_and_omitted_ones_keep_counting() {
        let (totals, long) = (&mut QueueTotals::default(), "x".repeat(256));
        let first = round(totals, SECOND, &[("a", 1, 7), ("b", 3, 0), ("c", 2, 0), (&long, 9, 0)]);
        assert_eq!(first, (vec![("b".into(), 3, 0), ("c".into(), 2, 0)], 2));
        assert_eq!(round(totals, SECOND, &[("a", 1, 1)]).0[0], ("a".into(), 1, 8));
        assert_eq!(totals.totals.len(), 3, "only two groups may linger");
    }
}
