//! Serves a shard's metrics snapshots to the admin port, and logs reactor stalls.

#[cfg(test)]
mod open_metrics_tests;

use std::rc::Rc;

use async_channel::Receiver;
use broker_features::lifecycle::{self, Observation};
use broker_ledger::{Budget, Report};
use broker_link::metrics::{LinkMetrics, LinkSnapshot};
use broker_messaging::Messaging;
use broker_messaging::stats::metrics::{self as amqp_metrics, Amqp10Snapshot, AmqpSnapshot, StompSnapshot};
use broker_messaging::topology::forwards::{self, ForwardSnapshot};
use broker_metrics::{BudgetSnapshot, MemoryUse, Metrics, Sample, ShardSnapshot, SnapshotRequest};
use broker_mqtt_sessions::{Mqtt, MqttSnapshot};
use broker_rocketmq::{RocketMq, RocketMqSnapshot};
use broker_server::context::Context;

use crate::limits::{STALL_LOG_INTERVAL, STALL_LOG_THRESHOLD};

/// Serves snapshot requests until the request channel closes.
pub(super) async fn serve_snapshots(
    messaging: Rc<Messaging>,
    links: Rc<LinkMetrics>,
    requests: Receiver<SnapshotRequest>,
) {
    amqp_metrics::spawn(&messaging);
    while let Ok(reply) = requests.recv().await {
        // The requester may have timed out.
        let _ = reply.try_send(Box::new(snapshot(&messaging, &links)));
    }
}

/// Logs the task that blocked the reactor the longest if it exceeded the threshold, at most once per
/// [`STALL_LOG_INTERVAL`].
pub(super) async fn log_stalls(context: Rc<Context>) {
    loop {
        reactor::tick(STALL_LOG_INTERVAL).await;
        let longest = reactor::take_longest_poll().filter(|(_, duration)| *duration >= STALL_LOG_THRESHOLD);
        if let Some((task, duration)) = longest {
            let ms = duration.as_secs_f64() * 1e3;
            tracing::warn!(shard = %context.shard.index, task, ms, "task stalled the reactor");
        }
    }
}

fn feature_samples(messaging: &Messaging, links: &LinkMetrics) -> Vec<Sample> {
    let mqtt = Mqtt::of(messaging).map(|mqtt| mqtt.metrics()).unwrap_or_default();
    [
        Sample::read_all(AmqpSnapshot::METRICS, &messaging.stats.amqp_metrics()),
        Sample::read_all(Amqp10Snapshot::METRICS, &messaging.stats.amqp10_metrics()),
        Sample::read_all(StompSnapshot::METRICS, &messaging.stats.stomp_metrics()),
        Sample::read_all(ForwardSnapshot::METRICS, &forwards::metrics(messaging)),
        Sample::read_all(MqttSnapshot::METRICS, &mqtt),
        Sample::read_all(RocketMqSnapshot::METRICS, &RocketMq::snapshot(&messaging.context)),
        Sample::read_all(LinkSnapshot::METRICS, &links.snapshot()),
    ]
    .concat()
}

fn snapshot(messaging: &Messaging, links: &LinkMetrics) -> ShardSnapshot {
    let context = &*messaging.context;
    let shard = &context.shard;
    // Node-wide metrics are summed across shards like all others, so only shard 0 reports them.
    if shard.index.index() == 0 {
        let Metrics { open_listeners, certificate_us, .. } = &shard.metrics;
        open_listeners.change(
            open_listeners.get(),
            context.listener_security.iter().filter(|listener| listener.is_open).count() as u64,
        );
        let expiries = context.listener_security.iter().filter_map(|listener| {
            Some(listener.certificates.as_ref()?.seconds_until_expiry().max(1) * 1_000_000)
        });
        certificate_us.change(certificate_us.get(), expiries.min().unwrap_or(0));
    }
    let Observation { queues, queue_bytes, timers, message_ids } = lifecycle::observe(&messaging.features);
    shard.metrics.message_ids.change(shard.metrics.message_ids.get(), message_ids as u64);
    ShardSnapshot {
        counters: shard.metrics.snapshot(),
        discards: shard.discards.snapshot(),
        reactor: reactor::stats(),
        store: shard.store.stats(),
        poisoned: shard.store.poisoned(),
        disk: context.config.disk_of(shard.index),
        is_isolated: context.is_isolated(),
        connections: context.connections.count() as u64,
        clients: context.connections.client_totals(),
        mesh_queued: (context.mesh.queued_calls() + context.produce_mesh.queued_calls()) as u64,
        requests: request_budget(context, messaging),
        memory: memory_usage(messaging, queue_bytes),
        partitions: shard.partition_count() as u64,
        groups: context.groups.group_count() as u64,
        lags: context.monitor.consumer_lags(),
        queues,
        amqp_queues: messaging.stats.queue_series(),
        features: feature_samples(messaging, links),
        timers,
        namespace_storage: context.namespace_storage.totals(),
        partition_scan: context.monitor.partition_scan(),
        cluster: context.monitor.cluster_report(),
    }
}

/// Returns the request memory snapshot. Connections that were closed for response memory also count as
/// evicted.
fn request_budget(context: &Context, messaging: &Messaging) -> BudgetSnapshot {
    let requests = context.shard.request_budget.snapshot();
    BudgetSnapshot {
        evicted: requests.evicted + context.unread.evicted_count() + messaging.unread.evicted_count(),
        ..requests
    }
}

/// Returns the usage of the shard's budgets, after asking the state that counts itself.
fn memory_usage(messaging: &Messaging, queue_bytes: usize) -> Vec<MemoryUse> {
    let Context { shard, groups, transactions, .. } = &*messaging.context;
    let store = shard.store.stats();
    let state = [
        (Budget::Groups, groups.memory().used(), groups.memory().limit()),
        (Budget::Queues, queue_bytes, messaging.features.queues.memory().reported_limit()),
        (Budget::Transactions, transactions.used_bytes(), transactions.limit_bytes()),
        (Budget::Producers, store.producer_bytes as usize, store.producer_bytes_max as usize),
        (Budget::Indexes, store.index_bytes as usize, store.index_bytes_max as usize),
    ];
    let mut reports = shard.request_budget.usage().to_vec();
    reports.extend(state.map(|(budget, used_bytes, limit_bytes)| Report { budget, used_bytes, limit_bytes }));
    reports.push(broker_messaging::temporary::memory_report(messaging));
    reports.extend(Mqtt::memory_reports(messaging));
    shard.memory.reads.apply_releases();
    shard.ledger.usage(&reports)
}
