//! The metrics of queues, which have a `group` and a `topic` label.

use broker_metrics::queues::{QueueEvent, QueueEvents, QueueGauges, QueueSeries};
use reactor::metrics::{Metric, Section};

use super::families::{Family, Reader, Scrape, Series, group_and_topic, unlabeled};

/// Declares a family from its name, help text and alert hint, and a function of a queue's gauges and events.
macro_rules! family {
    ($name:literal, $help:literal, $hint:literal, $value:expr) => {
        Family {
            metric: Metric { section: Section::Queues, name: $name, help: $help, alert_hint: $hint },
            read: Reader::Integer(|scrape| by_queue(scrape, $value)),
        }
    };
}

pub(super) const QUEUE_FAMILIES: &[Family] = &[
    family! {
        "corelane_queue_ready_records",
        "records of the `topic` that consumers of the share `group` can acquire",
        "keeps growing: add consumers, or check that they are running",
        |gauges, _| gauges.ready
    },
    family! {
        "corelane_queue_in_flight_records",
        "records that consumers have acquired and not yet acknowledged",
        "stays at `share.partition.max.record.locks` per partition: raise it",
        |gauges, _| gauges.in_flight
    },
    family! {
        "corelane_queue_in_backoff_records",
        "records that wait for their next delivery",
        "keeps growing: consumers are failing",
        |gauges, _| gauges.in_backoff
    },
    family! {
        "corelane_queue_blocked_records",
        "records that wait for an earlier record with their key",
        "",
        |gauges, _| gauges.blocked
    },
    family! {
        "corelane_queue_dead_letter_waiting_records",
        "records that wait for their dead letter to be written",
        "above 0 for minutes: `corelane queue describe` gives the reason",
        |gauges, _| gauges.dead_letters_waiting
    },
    family! {
        "corelane_queue_dead_records",
        "records that were dead-lettered or given up since the queue was created or reset",
        "",
        |gauges, _| gauges.dead
    },
    family! {
        "corelane_queue_oldest_age_seconds",
        "age of the oldest unfinished record, by the newest timestamp in its batch",
        "above the time within which records should be processed",
        |gauges, _| gauges.oldest_age_ms.saturating_mul(1_000)
    },
    family! {
        "corelane_queue_holding_consumers",
        "consumers that hold records, counted once per partition",
        "",
        |gauges, _| gauges.holding_consumers
    },
    family! {
        "corelane_queue_waiting_consumers",
        "consumers that wait for records, counted once per partition",
        "",
        |gauges, _| gauges.waiting_consumers
    },
    family! {
        "corelane_queue_blocked_partitions",
        "partitions that deliver no new records because 100,000 records wait for their key",
        "above 0: `corelane queue describe` gives the offset that they wait for",
        |gauges, _| gauges.blocked_partitions
    },
    family! {
        "corelane_queue_delivered_records_total",
        "deliveries, including redeliveries",
        "",
        |_, events| events[QueueEvent::Delivered as usize]
    },
    family! {
        "corelane_queue_redelivered_records_total",
        "deliveries after the first of a record",
        "a large part of all deliveries: consumers are failing or too slow",
        |_, events| events[QueueEvent::Redelivered as usize]
    },
    family! {
        "corelane_queue_accepted_records_total",
        "records that consumers accepted",
        "",
        |_, events| events[QueueEvent::Accepted as usize]
    },
    family! {
        "corelane_queue_released_records_total",
        "records that consumers released, or held when they left",
        "",
        |_, events| events[QueueEvent::Released as usize]
    },
    family! {
        "corelane_queue_rejected_records_total",
        "records that consumers rejected",
        "",
        |_, events| events[QueueEvent::Rejected as usize]
    },
    family! {
        "corelane_queue_lock_expired_records_total",
        "records whose lock expired before they were acknowledged",
        "grows: fetch fewer records at a time, renew the locks, or raise `share.record.lock.duration.ms`",
        |_, events| events[QueueEvent::LockExpired as usize]
    },
    family! {
        "corelane_queue_dead_lettered_records_total",
        "records that were written to the dead-letter topic",
        "grows: `corelane queue dead-letters` shows the reasons",
        |_, events| events[QueueEvent::DeadLettered as usize]
    },
    family! {
        "corelane_queue_expired_records_total",
        "records whose time to live ended",
        "",
        |_, events| events[QueueEvent::Expired as usize]
    },
    Family {
        metric: Metric {
            section: Section::Queues,
            name: "corelane_queue_series_omitted",
            help: "group and topic pairs on this node without queue series: over `metrics.lag.series.max`, or \
             with an id longer than 255 bytes",
            alert_hint: "above 0: alerts do not cover these queues",
        },
        read: Reader::Integer(|scrape| unlabeled(latest(scrape).map_or(0, |series| series.omitted))),
    },
];

fn latest(scrape: &Scrape) -> Option<&QueueSeries> {
    scrape.shards.iter().find_map(|shard| shard.last.queues.as_deref())
}

fn by_queue(scrape: &Scrape, value: fn(&QueueGauges, &QueueEvents) -> u64) -> Series<u64> {
    let exported = latest(scrape).into_iter().flat_map(|series| &series.exported);
    exported
        .map(|((group, topic), gauges, events)| (group_and_topic(group, topic), value(gauges, events)))
        .collect()
}
