//! The metrics of a node's queues, by group and topic. AMQP queues have separate totals of the same types, by
//! virtual host and name.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::mem::take;
use std::time::Duration;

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
}

#[derive(Debug, Default)]
struct Total {
    gauges: QueueGauges,
    events: QueueEvents,
    /// Whether a queue has been reported in the current round.
    is_reported: bool,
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
    /// Returns the number of records that are unfinished or were not processed, which decides whether the
    /// series are exported.
    fn rank(&self) -> u64 {
        let QueueGauges { ready, in_flight, in_backoff, blocked, dead_letters_waiting, dead, .. } =
            self.gauges;
        ready + in_flight + in_backoff + blocked + dead_letters_waiting + dead
    }
}

impl QueueTotals {
    /// Adds a report to the current round.
    pub fn add(&mut self, report: QueueReport) {
        let total = self.totals.entry(report.name).or_default();
        total.gauges.add(&report.gauges);
        total.events.iter_mut().zip(report.new_events).for_each(|(sum, new)| *sum += new);
        total.is_reported = true;
    }

    /// Ends a round that began `elapsed` ago, and returns the series of the `limit` groups and topics with the
    /// most records that are unfinished or dead. At most `limit` of them linger without a queue.
    pub async fn finish_round(&mut self, elapsed: Duration, limit: usize) -> QueueSeries {
        let (mut largest, mut lingering) = (BTreeMap::new(), 0);
        for (name, mut total) in take(&mut self.totals) {
            reactor::yield_if_needed().await;
            if take(&mut total.is_reported) {
                total.absent_for = Duration::ZERO;
            } else {
                total.absent_for += elapsed;
                if total.absent_for > SERIES_LINGER || lingering == limit {
                    continue;
                }
                lingering += 1;
            }
            if name.0.len() <= GROUP_LABEL_BYTES_MAX {
                largest.insert((Reverse(total.rank()), name.clone()), (total.gauges, total.events));
                if largest.len() > limit {
                    largest.pop_last();
                }
            }
            self.totals.insert(name, Total { gauges: QueueGauges::default(), ..total });
        }
        QueueSeries {
            omitted: (self.totals.len() - largest.len()) as u64,
            exported: largest
                .into_iter()
                .map(|((_, name), (gauges, events))| (name, gauges, events))
                .collect(),
        }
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
    fn largest_backlogs_are_exported_and_omitted_ones_keep_counting() {
        let (totals, long) = (&mut QueueTotals::default(), "x".repeat(256));
        let first = round(totals, SECOND, &[("a", 1, 7), ("b", 3, 0), ("c", 2, 0), (&long, 9, 0)]);
        assert_eq!(first, (vec![("b".into(), 3, 0), ("c".into(), 2, 0)], 2));
        assert_eq!(round(totals, SECOND, &[("a", 1, 1)]).0[0], ("a".into(), 1, 8));
        assert_eq!(totals.totals.len(), 3, "only two groups may linger");
    }
}
