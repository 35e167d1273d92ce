//! Combines the state of this node's shards into its [`NodeReport`].

use std::rc::Rc;

use broker_config::ids::ShardId;
use broker_metadata::shared_settings::shared_settings;
use broker_metrics::activity::{Activity, LatencyBuckets, NodeReport};
use broker_metrics::health::StorageFaults;
use broker_metrics::protocols::{ByProtocol, ClientProtocol};
use reactor::Instant;
use wire::kafka::ApiKey;

use super::traffic::{ProtocolActivity, ProtocolCounters};
use crate::context::Context;
use crate::join::join_all;

/// Produces this node's reports.
#[derive(Default)]
pub(super) struct LocalReporter {
    /// When the current sampling interval started, and each shard's counters at that time.
    baseline: Option<(Instant, Vec<ShardCounters>)>,
    /// The activity during the last complete interval.
    activity: Activity,
    /// The shared settings, and the image version that they were read from.
    settings: Option<(u64, Vec<(String, String)>)>,
}

/// The counters of one shard since startup.
struct ShardCounters {
    protocols: ByProtocol<ProtocolCounters>,
    cpu_us: u64,
    produce_latency: LatencyBuckets,
    fsync_latency: LatencyBuckets,
}

impl LocalReporter {
    /// Asks every shard for its state, and starts a new sampling interval if `is_sample_due`. Returns `None` if
    /// a shard has exited.
    pub(super) async fn report(&mut self, context: &Rc<Context>, is_sample_due: bool) -> Option<NodeReport> {
        let calls = (0..context.mesh.shards()).map(|shard| {
            context.on_shard_uncounted(ShardId(shard), |owner| async move { read_shard(&owner) })
        });
        let (mut counters, mut storage) = (Vec::new(), StorageFaults::default());
        for response in join_all(calls).await {
            let (shard_counters, faults) = response.ok()?;
            counters.push(shard_counters);
            storage.merge(&faults);
        }
        if let Some((started_at, before)) = self.baseline.take_if(|_| is_sample_due) {
            let (activity, protocols) = activity_since(started_at, &before, &counters);
            self.activity = activity;
            context.monitor.protocols.set(protocols);
        }
        self.baseline.get_or_insert((reactor::now(), counters));
        let image = context.shard.image();
        self.settings.take_if(|(version, _)| *version != image.version());
        let (_, settings) =
            self.settings.get_or_insert_with(|| (image.version(), shared_settings(&context.config, &image)));
        Some(NodeReport {
            storage,
            has_bucket_fault: context.hooks.get().is_some_and(|features| features.has_bucket_fault()),
            has_stalled_link: context.monitor.stalled_links.get() > 0,
            settings: settings.iter().cloned().chain(context.login_fingerprints()).collect(),
            activity: self.activity.clone(),
        })
    }
}

fn read_shard(context: &Context) -> (ShardCounters, StorageFaults) {
    let (metrics, store) = (context.shard.metrics.snapshot(), context.shard.store.stats());
    let produce = metrics.latencies.iter().find(|(key, _)| *key == ApiKey::Produce);
    let counters = ShardCounters {
        protocols: ClientProtocol::ALL.map(|protocol| ProtocolCounters {
            traffic: metrics.protocols[protocol as usize],
            discarded: context.shard.discards.total_of_protocol(protocol),
        }),
        cpu_us: reactor::stats().cpu_us,
        produce_latency: produce.map(|(_, latency)| latency.buckets).unwrap_or_default(),
        fsync_latency: store.commits.latency_us_log2,
    };
    let rejection = store.poisoned.then_some("has failed").or(store.no_space.then_some("is full"));
    // An offline disk is reported through the metadata, because the node's other disks still accept writes.
    let image = context.shard.image();
    if !image.disks_of(image.local_node()).is_shard_online(context.shard.index) {
        return (counters, StorageFaults::default());
    }
    let faults = StorageFaults {
        rejects_writes: rejection.map(|state| match context.config.disk_count() {
            1 => format!("its disk {state}"),
            _ => format!("its disk {} {state}", context.config.disk_of(context.shard.index)),
        }),
        is_low_on_inodes: store.low_inodes,
        corrupt: context.monitor.partition_scan().corrupt.clone(),
    };
    (counters, faults)
}

fn activity_since(
    started_at: Instant,
    before: &[ShardCounters],
    after: &[ShardCounters],
) -> (Activity, ByProtocol<ProtocolActivity>) {
    let mut protocols = ByProtocol::<ProtocolActivity>::default();
    let (mut activity, elapsed) = (Activity::default(), started_at.elapsed());
    for (before, after) in before.iter().zip(after) {
        for (index, protocol) in protocols.iter_mut().enumerate() {
            protocol.add_shard(&before.protocols[index], &after.protocols[index], elapsed);
        }
        let cpu_us = after.cpu_us.saturating_sub(before.cpu_us);
        activity.core_loads.push((cpu_us as f32 / elapsed.as_micros().max(1) as f32).min(1.0));
        add_increase(&mut activity.produce_latency, &before.produce_latency, &after.produce_latency);
        add_increase(&mut activity.fsync_latency, &before.fsync_latency, &after.fsync_latency);
    }
    for protocol in &protocols {
        activity.rates += protocol.rates();
    }
    (activity, protocols)
}

fn add_increase(sum: &mut LatencyBuckets, before: &LatencyBuckets, after: &LatencyBuckets) {
    for (sum, (before, after)) in sum.iter_mut().zip(before.iter().zip(after)) {
        *sum += after.saturating_sub(*before);
    }
}
