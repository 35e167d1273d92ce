//! Provides the Prometheus metrics of AMQP. Sums over connections and queues are collected in the
//! background, so that a scrape only reads the latest result.

use std::rc::Rc;
use std::sync::Arc;

use broker_config::ids::ShardId;
use broker_metrics::amqp::AmqpSnapshot;
use broker_metrics::queues::QueueTotals;
use broker_server::monitor::MONITOR_SHARD;
use broker_server::queue::metrics::pause;
use broker_server::yielding;
use reactor::Priority;
use reactor::metrics::{Counter, Gauge};

use super::{ConnectionInfo, Event};
use crate::Messaging;
use crate::host::metrics::report_queues;

/// The metrics of a shard's STOMP clients.
#[derive(Debug, Default)]
pub struct StompMetrics {
    /// The open connections.
    pub connections: Gauge,
    /// The messages that the clients have published.
    pub published: Counter,
    /// The `MESSAGE` frames that were sent to them.
    pub delivered: Counter,
}

/// Sums over the connections of a shard.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ConnectionGauges {
    blocked: u64,
    channels: u64,
    consumers: u64,
}

impl ConnectionGauges {
    pub(super) fn add(&mut self, connection: &ConnectionInfo) {
        self.blocked += u64::from(connection.is_blocked.get());
        for channel in connection.channels.borrow().values() {
            self.channels += 1;
            self.consumers += u64::from(channel.consumers.get());
        }
    }
}

/// Starts the task that collects the series of the node's queues, if this is the shard that exports them.
pub fn spawn(messaging: &Rc<Messaging>) {
    if messaging.context.shard.index == MONITOR_SHARD {
        reactor::spawn(Priority::Background, "amqp-metrics", collect(Rc::clone(messaging))).detach();
    }
}

/// Returns the metrics of this shard.
pub fn snapshot(messaging: &Messaging) -> AmqpSnapshot {
    let registry = &messaging.stats;
    let (gauges, totals) = (registry.connection_gauges.get(), registry.events.totals());
    let total = |event: Event| totals[event as usize];
    AmqpSnapshot {
        connections: registry.connections.borrow().len() as u64,
        connections_opened: registry.connections_opened.get(),
        blocked_connections: gauges.blocked,
        channels: gauges.channels,
        consumers: gauges.consumers,
        published: total(Event::Publish),
        confirmed: total(Event::Confirm),
        nacked: total(Event::PublishFailed),
        returned: total(Event::Return),
        unroutable_dropped: total(Event::DropUnroutable),
        delivered: total(Event::Deliver) + total(Event::DeliverNoAck),
        delivered_by_get: total(Event::Get) + total(Event::GetNoAck),
        empty_gets: total(Event::GetEmpty),
        redelivered: total(Event::Redeliver),
        acknowledged: total(Event::Acknowledge),
        stomp_connections: registry.stomp.connections.get(),
        stomp_published: registry.stomp.published.get(),
        stomp_delivered: registry.stomp.delivered.get(),
        queues: registry.queue_series.borrow().clone(),
    }
}

/// Adds up the reports of all shards periodically, but sleeps while there are neither queues nor series.
async fn collect(messaging: Rc<Messaging>) {
    let limit = messaging.context.config.operation.lag_series_max as usize;
    let (mut totals, mut finished_at, mut has_series) = (QueueTotals::default(), reactor::now(), false);
    loop {
        while !has_series && !messaging.topology().has_queues() {
            messaging.topology_changed().await;
        }
        let started_at = reactor::now();
        for shard in 0..messaging.context.mesh.shards() {
            let Some(reports) = messaging.on_shard(ShardId(shard), report_queues).await else { return };
            yielding::for_each(reports, |report| totals.add(report)).await;
        }
        let elapsed = std::mem::replace(&mut finished_at, reactor::now()).elapsed();
        let series = totals.finish_round(elapsed, limit).await;
        has_series = !series.exported.is_empty();
        messaging.stats.queue_series.replace(Some(Arc::new(series)));
        pause(started_at).await;
    }
}
