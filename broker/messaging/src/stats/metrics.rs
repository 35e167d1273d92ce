//! Provides the Prometheus metrics of AMQP. Sums over connections and queues are collected in the
//! background, so that a scrape only reads the latest result.

use std::rc::Rc;
use std::sync::Arc;

use broker_config::ids::ShardId;
use broker_features::queue::metrics::pause;
use broker_metrics::queues::{QueueSeries, QueueTotals};
use broker_server::monitor::MONITOR_SHARD;
use broker_server::yielding;
use reactor::Priority;
use reactor::metrics::{Counter, Gauge};

use super::{ConnectionInfo, Event, Registry};
use crate::Messaging;
use crate::host::metrics::{measure_queues, report_queues};
use crate::transaction::CommitError;

reactor::metrics! {
    /// The counters of a shard that are not [`Event`]s.
    #[derive(Debug, Default)]
    pub struct Counters {
        connections_opened: Counter => Amqp Summed "corelane_amqp_connections_opened_total"
            "AMQP, MQTT and STOMP connections that have completed their handshake"
            "close to the rate of messages: clients connect for every message";
        commits: Counter => Amqp Summed "corelane_amqp10_commits_total"
            "transactions of AMQP 1.0, AMQP 0-9-1 and STOMP that were committed"
            "";
        rollbacks: Counter => Amqp Summed "corelane_amqp10_rollbacks_total"
            "such transactions that a client or a failed commit has rolled back"
            "";
        commits_in_doubt: Counter => Amqp Summed "corelane_amqp10_commits_in_doubt_total"
            "commits of such transactions whose outcome the client was told is unknown"
            "grows: a queue was unavailable, and a client that repeats its sends may create duplicates";
    }
    also {}
    /// The AMQP metrics of one shard at a point in time.
    #[derive(Debug)]
    pub struct AmqpSnapshot of (registry: &Registry) counted in registry.counters, {
        connections: u64 = registry.connections.borrow().len() as u64
            => Amqp Summed "corelane_amqp_connections"
            "open AMQP, MQTT and STOMP connections"
            "";
        blocked_connections: u64 = registry.connection_gauges.get().blocked
            => Amqp Summed "corelane_amqp_blocked_connections"
            "connections that may not publish because a disk is full"
            "above 0: free disk space, or consume or purge the longest queues";
        channels: u64 = registry.connection_gauges.get().channels => Amqp Summed "corelane_amqp_channels"
            "open channels"
            "keeps growing: a client leaks channels";
        consumers: u64 = registry.connection_gauges.get().consumers => Amqp Summed "corelane_amqp_consumers"
            "consumers on the connections of this node"
            "";
        overflow_bytes: u64 = registry.overflow_bytes.get() => Amqp Summed "corelane_amqp_temporary_overflow_bytes"
            "disk space that the backlogs of temporary queues occupy"
            "keeps growing: a subscriber has stalled, and will be disconnected";
        nearly_full_subscriptions: u64 = registry.nearly_full.borrow().len() as u64
            => Amqp Summed "corelane_amqp_nearly_full_subscriptions"
            "durable JMS and STOMP subscriptions at 80% or more of the limit of their backlog"
            "above 0: the log names them; connect or delete them";
        stalled_searches: u64 = registry.stalled_searches.get() => Amqp Summed "corelane_amqp_stalled_searches_total"
            "times that a selector or browser had no memory to search further"
            "any increase: matching messages are not delivered until the backlog shrinks";
        published: u64 = registry.total(Event::Publish)
            => Amqp Summed "corelane_amqp_published_messages_total"
            "messages that clients have published"
            "";
        confirmed: u64 = registry.total(Event::Confirm)
            => Amqp Summed "corelane_amqp_confirmed_messages_total"
            "published messages that the broker has confirmed"
            "";
        nacked: u64 = registry.total(Event::PublishFailed)
            => Amqp Summed "corelane_amqp_nacked_messages_total"
            "published messages that the broker has nacked"
            "grows: a queue or a disk is full, or a queue is unavailable";
        returned: u64 = registry.total(Event::Return) => Amqp Summed "corelane_amqp_returned_messages_total"
            "mandatory messages that were returned because no queue was bound"
            "";
        delivered: u64 = registry.total(Event::Deliver) + registry.total(Event::DeliverNoAck)
            => Amqp Summed "corelane_amqp_delivered_messages_total"
            "deliveries to consumers, including redeliveries"
            "";
        delivered_by_get: u64 = registry.total(Event::Get) + registry.total(Event::GetNoAck)
            => Amqp Summed "corelane_amqp_get_messages_total"
            "deliveries for `basic.get`, including redeliveries"
            "";
        empty_gets: u64 = registry.total(Event::GetEmpty) => Amqp Summed "corelane_amqp_empty_gets_total"
            "`basic.get` requests that found no message"
            "grows quickly: clients poll, and should use `basic.consume`";
        redelivered: u64 = registry.total(Event::Redeliver)
            => Amqp Summed "corelane_amqp_redelivered_messages_total"
            "deliveries of either kind that were marked as redelivered"
            "";
        acknowledged: u64 = registry.total(Event::Acknowledge)
            => Amqp Summed "corelane_amqp_acknowledged_messages_total"
            "deliveries that clients have acknowledged"
            "";
    }
}

reactor::metrics! {
    /// The metrics of a shard's STOMP clients.
    #[derive(Debug, Default)]
    pub struct StompMetrics {
        connections: Gauge => Amqp Summed "corelane_stomp_connections"
            "open STOMP connections"
            "";
        published: Counter => Amqp Summed "corelane_stomp_published_messages_total"
            "messages that STOMP clients have published"
            "";
        delivered: Counter => Amqp Summed "corelane_stomp_delivered_messages_total"
            "deliveries to STOMP clients"
            "";
    }
    also {}
    /// A point-in-time copy of [`StompMetrics`].
    #[derive(Debug)]
    pub struct StompSnapshot of (registry: &Registry) counted in registry.stomp, {}
}

reactor::metrics! {
    /// The metrics of a shard's AMQP 1.0 clients.
    #[derive(Debug, Default)]
    pub struct Amqp10Metrics {
        connections: Gauge => Amqp Summed "corelane_amqp10_connections"
            "open AMQP 1.0 connections"
            "";
        links: Gauge => Amqp Summed "corelane_amqp10_links"
            "attached AMQP 1.0 links"
            "keeps growing: a client leaks producers or consumers";
        links_refused: Counter => Amqp Summed "corelane_amqp10_refused_links_total"
            "AMQP 1.0 links that could not be attached"
            "grows: a client uses a missing address or an unsupported filter, or lacks a permission";
        drain_timeouts: Counter => Amqp Summed "corelane_amqp10_drain_timeouts_total"
            "times that a drain has waited 30 seconds for its queue; without a selector, the client then receives nothing"
            "grows: a queue is unavailable, or a selector is searching a long backlog";
    }
    also {}
    /// A point-in-time copy of [`Amqp10Metrics`].
    #[derive(Debug)]
    pub struct Amqp10Snapshot of (registry: &Registry) counted in registry.amqp10, {}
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

/// Starts the tasks that measure this shard's queues and, if this is the shard that exports them, collect the series of
/// the node's queues.
pub fn spawn(messaging: &Rc<Messaging>) {
    reactor::spawn(Priority::Background, "amqp-ages", measure(Rc::clone(messaging))).detach();
    if messaging.context.shard.index == MONITOR_SHARD {
        reactor::spawn(Priority::Background, "amqp-metrics", collect(Rc::clone(messaging))).detach();
    }
}

impl Registry {
    /// Counts a transaction that has ended before [`commit`](crate::transaction::commit), which counts the others.
    pub fn count_rollback(&self) {
        self.counters.rollbacks.add(1);
    }

    pub(crate) fn count_commit(&self, result: &Result<(), CommitError>) {
        match result {
            Ok(()) => self.counters.commits.add(1),
            Err(CommitError::RolledBack { .. }) => self.count_rollback(),
            Err(CommitError::Unknown(_)) => self.counters.commits_in_doubt.add(1),
        }
    }

    /// Returns the AMQP metrics of this shard.
    pub fn amqp_metrics(&self) -> AmqpSnapshot {
        AmqpSnapshot::of(self)
    }

    /// Returns the AMQP 1.0 metrics of this shard.
    pub fn amqp10_metrics(&self) -> Amqp10Snapshot {
        Amqp10Snapshot::of(self)
    }

    /// Returns the STOMP metrics of this shard.
    pub fn stomp_metrics(&self) -> StompSnapshot {
        StompSnapshot::of(self)
    }

    /// Returns the series of all queues on the node, if this is the shard that exports them.
    pub fn queue_series(&self) -> Option<Arc<QueueSeries>> {
        self.queue_series.borrow().clone()
    }

    fn total(&self, event: Event) -> u64 {
        self.events.totals()[event as usize]
    }
}

/// Takes the measurements that may wait for the disk periodically, but sleeps while there are no queues.
async fn measure(messaging: Rc<Messaging>) {
    loop {
        while !messaging.topology().has_queues() {
            messaging.topology_changed().await;
        }
        let started_at = reactor::now();
        measure_queues(&messaging).await;
        pause(started_at).await;
    }
}

/// Adds up the reports of all shards periodically, but sleeps once there are no queues and nothing is left to retract.
async fn collect(messaging: Rc<Messaging>) {
    let limit = messaging.context.config.operation.lag_series_max as usize;
    let (mut totals, mut finished_at, mut has_results) = (QueueTotals::default(), reactor::now(), false);
    loop {
        while !has_results && !messaging.topology().has_queues() {
            messaging.topology_changed().await;
        }
        let started_at = reactor::now();
        has_results = false;
        for shard in 0..messaging.context.mesh.shards() {
            let Some(updates) = messaging.on_shard(ShardId(shard), report_queues).await else { return };
            has_results |= !updates.is_empty();
            yielding::for_each(updates, |update| totals.update(update)).await;
        }
        let elapsed = std::mem::replace(&mut finished_at, reactor::now()).elapsed();
        let series = totals.finish_round(elapsed, limit).await;
        has_results |= !totals.is_empty();
        messaging.stats.queue_series.replace(Some(Arc::new(series)));
        pause(started_at).await;
    }
}
