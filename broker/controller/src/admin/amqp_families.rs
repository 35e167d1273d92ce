//! The metrics of AMQP: the totals of a node, and series with a `vhost` and a `queue` label.

use broker_metrics::amqp::AmqpSnapshot;
use broker_metrics::queues::{QueueEvent, QueueEvents, QueueGauges, QueueSeries};
use reactor::metrics::{Metric, Section};

use super::families::{Family, Reader, Scrape, Series, escape, sum, unlabeled};

/// Declares a family from its name, help text, alert hint and reader.
macro_rules! family {
    ($name:literal, $help:literal, $hint:literal, $read:expr) => {
        Family {
            metric: Metric { section: Section::Amqp, name: $name, help: $help, alert_hint: $hint },
            read: Reader::Integer($read),
        }
    };
}

pub(super) const AMQP_FAMILIES: &[Family] = &[
    family! {
        "corelane_amqp_connections",
        "open AMQP, MQTT and STOMP connections",
        "",
        |scrape| total(scrape, |amqp| amqp.connections)
    },
    family! {
        "corelane_amqp_connections_opened_total",
        "AMQP, MQTT and STOMP connections that have completed their handshake",
        "close to the rate of messages: clients connect for every message",
        |scrape| total(scrape, |amqp| amqp.connections_opened)
    },
    family! {
        "corelane_amqp_blocked_connections",
        "connections that may not publish because a disk is full",
        "above 0: free disk space, or consume or purge the longest queues",
        |scrape| total(scrape, |amqp| amqp.blocked_connections)
    },
    family! {
        "corelane_amqp_channels",
        "open channels",
        "keeps growing: a client leaks channels",
        |scrape| total(scrape, |amqp| amqp.channels)
    },
    family! {
        "corelane_amqp_consumers",
        "consumers on the connections of this node",
        "",
        |scrape| total(scrape, |amqp| amqp.consumers)
    },
    family! {
        "corelane_amqp_published_messages_total",
        "messages that clients have published",
        "",
        |scrape| total(scrape, |amqp| amqp.published)
    },
    family! {
        "corelane_amqp_confirmed_messages_total",
        "published messages that the broker has confirmed",
        "",
        |scrape| total(scrape, |amqp| amqp.confirmed)
    },
    family! {
        "corelane_amqp_nacked_messages_total",
        "published messages that the broker has nacked",
        "grows: a queue or a disk is full, or a queue is unavailable",
        |scrape| total(scrape, |amqp| amqp.nacked)
    },
    family! {
        "corelane_amqp_returned_messages_total",
        "mandatory messages that were returned because no queue was bound",
        "",
        |scrape| total(scrape, |amqp| amqp.returned)
    },
    family! {
        "corelane_amqp_unroutable_dropped_messages_total",
        "other messages that were dropped because no queue was bound",
        "grows unexpectedly: a binding is missing, or a routing key is wrong",
        |scrape| total(scrape, |amqp| amqp.unroutable_dropped)
    },
    family! {
        "corelane_amqp_delivered_messages_total",
        "deliveries to consumers, including redeliveries",
        "",
        |scrape| total(scrape, |amqp| amqp.delivered)
    },
    family! {
        "corelane_amqp_get_messages_total",
        "deliveries for `basic.get`, including redeliveries",
        "",
        |scrape| total(scrape, |amqp| amqp.delivered_by_get)
    },
    family! {
        "corelane_amqp_empty_gets_total",
        "`basic.get` requests that found no message",
        "grows quickly: clients poll, and should use `basic.consume`",
        |scrape| total(scrape, |amqp| amqp.empty_gets)
    },
    family! {
        "corelane_amqp_redelivered_messages_total",
        "deliveries of either kind that were marked as redelivered",
        "",
        |scrape| total(scrape, |amqp| amqp.redelivered)
    },
    family! {
        "corelane_amqp_acknowledged_messages_total",
        "deliveries that clients have acknowledged",
        "",
        |scrape| total(scrape, |amqp| amqp.acknowledged)
    },
    family! {
        "corelane_amqp_queue_ready_messages",
        "messages of the `queue` in the `vhost` that wait for a consumer; 0 for a stream",
        "keeps growing: add consumers, or check that they are running",
        |scrape| by_queue(scrape, |gauges, _| gauges.ready)
    },
    family! {
        "corelane_amqp_queue_unacknowledged_messages",
        "messages that were delivered and are not yet acknowledged",
        "stays high while nothing is acknowledged: a consumer is stuck",
        |scrape| by_queue(scrape, |gauges, _| gauges.in_flight)
    },
    family! {
        "corelane_amqp_queue_dead_letter_waiting_messages",
        "messages that wait for their dead letter to be stored",
        "above 0 for minutes: a queue behind the dead-letter exchange is full or unavailable",
        |scrape| by_queue(scrape, |gauges, _| gauges.dead_letters_waiting)
    },
    family! {
        "corelane_amqp_queue_consumers",
        "consumers of the queue, on all nodes",
        "0 while messages are ready: start the consumers",
        |scrape| by_queue(scrape, |gauges, _| gauges.consumers)
    },
    family! {
        "corelane_amqp_queue_published_messages_total",
        "messages that were stored in the queue",
        "",
        |scrape| by_queue(scrape, |_, events| events[QueueEvent::Published as usize])
    },
    family! {
        "corelane_amqp_queue_delivered_messages_total",
        "deliveries from the queue, including redeliveries",
        "",
        |scrape| by_queue(scrape, |_, events| events[QueueEvent::Delivered as usize])
    },
    family! {
        "corelane_amqp_queue_redelivered_messages_total",
        "deliveries after the first of a message",
        "a large part of all deliveries: consumers are failing",
        |scrape| by_queue(scrape, |_, events| events[QueueEvent::Redelivered as usize])
    },
    family! {
        "corelane_amqp_queue_acknowledged_messages_total",
        "messages that were acknowledged, or delivered without acknowledgement",
        "",
        |scrape| by_queue(scrape, |_, events| events[QueueEvent::Accepted as usize])
    },
    family! {
        "corelane_amqp_queue_dead_lettered_messages_total",
        "messages that were passed to the dead-letter exchange",
        "",
        |scrape| by_queue(scrape, |_, events| events[QueueEvent::DeadLettered as usize])
    },
    family! {
        "corelane_amqp_queue_dropped_messages_total",
        "messages that were rejected, expired or pushed out of a queue without a dead-letter exchange",
        "grows unexpectedly: set a dead-letter exchange to keep them",
        |scrape| by_queue(scrape, |_, events| events[QueueEvent::Discarded as usize])
    },
    family! {
        "corelane_amqp_queue_series_omitted",
        "AMQP queues on this node without series, because of `metrics.lag.series.max`",
        "above 0: alerts do not cover these queues",
        |scrape| unlabeled(latest(scrape).map_or(0, |series| series.omitted))
    },
    family! {
        "corelane_stomp_connections",
        "open STOMP connections",
        "",
        |scrape| total(scrape, |amqp| amqp.stomp_connections)
    },
    family! {
        "corelane_stomp_published_messages_total",
        "messages that STOMP clients have published",
        "",
        |scrape| total(scrape, |amqp| amqp.stomp_published)
    },
    family! {
        "corelane_stomp_delivered_messages_total",
        "deliveries to STOMP clients",
        "",
        |scrape| total(scrape, |amqp| amqp.stomp_delivered)
    },
];

fn total(scrape: &Scrape, value: fn(&AmqpSnapshot) -> u64) -> Series<u64> {
    unlabeled(sum(scrape, |shard| value(&shard.amqp)))
}

fn latest(scrape: &Scrape) -> Option<&QueueSeries> {
    scrape.shards.iter().find_map(|shard| shard.last.amqp.queues.as_deref())
}

fn by_queue(scrape: &Scrape, value: fn(&QueueGauges, &QueueEvents) -> u64) -> Series<u64> {
    let exported = latest(scrape).into_iter().flat_map(|series| &series.exported);
    exported
        .map(|((vhost, queue), gauges, events)| {
            (vec![("vhost", escape(vhost)), ("queue", escape(queue))], value(gauges, events))
        })
        .collect()
}
