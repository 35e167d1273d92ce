//! Measures the storage of each namespace.
//!
//! Every node sums the partitions and MQTT backlogs that it leads, asks the other nodes for their sums, and hands the totals to its
//! shards. Nothing is stored, and no node depends on a particular other one.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use broker_config::ids::{NodeId, ShardAddress, ShardId};
use broker_metadata::namespaces::NamespaceQuota;
use broker_shard::partition::Role;
use reactor::YieldBudget;
use serde_derive::{Deserialize, Serialize};
use storage::types::Offset;

use super::{Subject, exist, for_each};
use crate::context::Context;
use crate::join::join_all;
use crate::limits::{
    NAMESPACE_RESERVE_BYTES_MIN, NAMESPACE_SCAN_IDLE_FACTOR, NAMESPACE_USAGE_INTERVAL,
    NAMESPACE_USAGE_INTERVAL_MAX, PARTITIONS_PER_YIELD,
};
use crate::operations::{Caller, Reply, gather_nodes};

broker_operations::operations! {
    "namespace/usage": ReportUsage => Usage;
}

/// Returns the sizes of the partitions that one node leads.
#[derive(Serialize, Deserialize)]
pub(super) struct ReportUsage {}

/// Sizes in bytes, by the prefix of their namespace.
type Sizes = BTreeMap<String, u64>;

/// The storage of all namespaces on a shard, on a node or in the cluster.
#[derive(Serialize, Deserialize, Clone, Default)]
pub(super) struct Usage {
    totals: Sizes,
    /// The part of `totals` that MQTT backlogs take.
    backlogs: Sizes,
}

/// Returns sizes in bytes, each with the name of its virtual host.
type MeasureBacklogs = Box<dyn Fn() -> Vec<(String, u64)>>;

/// The latest storage measurements.
#[derive(Default)]
pub struct StorageUsage {
    totals: RefCell<Arc<Sizes>>,
    backlog_totals: RefCell<Arc<Sizes>>,
    /// The sizes of the partitions that this node leads. Only the first shard has them.
    local: RefCell<Usage>,
    backlogs: OnceCell<MeasureBacklogs>,
}

impl StorageUsage {
    /// Returns the bytes that each namespace stores in the cluster, by prefix. Empty namespaces are omitted.
    pub fn totals(&self) -> Arc<BTreeMap<String, u64>> {
        self.totals.borrow().clone()
    }

    /// Adds the messages that this shard stores in internal topics to all later measurements. `measure` returns their
    /// bytes by the name of their virtual host, which may occur several times.
    pub fn count_backlogs(&self, measure: impl Fn() -> Vec<(String, u64)> + 'static) {
        self.backlogs.get_or_init(|| Box::new(measure));
    }

    /// Returns the bytes that MQTT backlogs take in the namespace with a prefix.
    pub fn backlog_bytes(&self, prefix: &str) -> u64 {
        self.backlog_totals.borrow().get(prefix).copied().unwrap_or(0)
    }

    pub(super) fn bytes(&self, prefix: &str) -> u64 {
        self.totals.borrow().get(prefix).copied().unwrap_or(0)
    }
}

/// Returns whether `subject` is in a namespace that exceeds its storage quota.
///
/// If MQTT sessions are bounded by the free quota, their backlogs count with at most half of it. The measurements are
/// late, so many sessions can overshoot together, which would otherwise block the namespace until they are deleted.
pub fn is_full(context: &Context, subject: Subject<'_>) -> bool {
    exceeds_quota(context, subject, |_| 0)
}

/// Like [`is_full`], for the copies of failed messages, without which their consumers cannot continue. These have a
/// reserve of the size of the quota.
pub fn is_reserve_full(context: &Context, subject: Subject<'_>) -> bool {
    exceeds_quota(context, subject, |limit| limit.max(NAMESPACE_RESERVE_BYTES_MIN))
}

fn exceeds_quota(context: &Context, subject: Subject<'_>, reserve_bytes: fn(u64) -> u64) -> bool {
    let mut is_full = false;
    for_each(context, subject, |namespace| {
        let Some(limit) = namespace.settings.quota(NamespaceQuota::StorageBytes) else { return };
        let (usage, prefix) = (&context.namespace_storage, &namespace.prefix);
        let excused_bytes = || {
            let is_bounded = context.shard.dynamic_settings().mqtt.applies_size_rule();
            if is_bounded { usage.backlog_bytes(prefix).saturating_sub(limit / 2) } else { 0 }
        };
        let bytes = usage.bytes(prefix).saturating_sub(reserve_bytes(limit));
        is_full |= bytes > limit && bytes - limit > excused_bytes();
    });
    is_full
}

/// Keeps the totals of all shards current for as long as namespaces exist.
pub(super) async fn run(context: Rc<Context>) {
    let shards = || (0..context.mesh.shards()).map(ShardId);
    let mut reports: BTreeMap<NodeId, Usage> = BTreeMap::new();
    while !context.stopping.has_begun() {
        if !exist(&context) && context.namespace_storage.totals().is_empty() {
            context.shard.wait_for_image(context.shard.image_version() + 1).await;
            continue;
        }
        let started = reactor::now();
        let measured = join_all(shards().map(|shard| context.on_shard_uncounted(shard, measure))).await;
        context.namespace_storage.local.replace(sum(measured.iter().flatten()).await);
        let pause = started.elapsed() * NAMESPACE_SCAN_IDLE_FACTOR;

        let mut previous = std::mem::take(&mut reports);
        for (ShardAddress { node, .. }, reply) in gather_nodes(&context, &ReportUsage {}).await {
            // A node that does not respond keeps its last report until it is fenced and its partitions move.
            reports.extend(reply.ok().or_else(|| previous.remove(&node)).map(|sizes| (node, sizes)));
        }
        let Usage { totals, backlogs } = sum(reports.values()).await;
        let (totals, backlogs) = (Arc::new(totals), Arc::new(backlogs));
        for shard in shards() {
            let (totals, backlogs) = (Arc::clone(&totals), Arc::clone(&backlogs));
            let publish = move |owner: Rc<Context>| async move {
                owner.namespace_storage.totals.replace(totals);
                owner.namespace_storage.backlog_totals.replace(backlogs);
            };
            // This fails only while the node is stopping.
            let _ = context.on_shard_uncounted(shard, publish).await;
        }
        reactor::tick(pause.clamp(NAMESPACE_USAGE_INTERVAL, NAMESPACE_USAGE_INTERVAL_MAX)).await;
    }
}

pub(super) async fn report(caller: Caller, _: ReportUsage) -> Reply<Usage> {
    Ok(caller.context.namespace_storage.local.borrow().clone())
}

/// Sums the partitions that one shard leads. Records that are both local and tiered count once.
async fn measure(context: Rc<Context>) -> Usage {
    let (image, mut sizes) = (context.shard.image(), Sizes::new());
    let mut budget = YieldBudget::every(PARTITIONS_PER_YIELD);
    for partition in (0..).map_while(|index| context.shard.partition_at(index)) {
        budget.step().await;
        let is_leader = partition.leadership().role == Role::Leader;
        let Some(topic) = image.topic_by_id(&partition.id.topic).filter(|_| is_leader) else { continue };
        for namespace in image.namespaces().containing(&topic.name) {
            let start = partition.log_start_offset();
            let remote =
                image.remote().pointer(&topic.id, partition.id.index).filter(|pointer| pointer.end > start);
            let (remote_bytes, local_start) =
                remote.map_or((0, start), |pointer| (pointer.bytes, pointer.end));
            if let bytes @ 1.. = remote_bytes + partition.log.estimated_bytes_from(Offset(local_start)) {
                *sizes.entry(namespace.prefix.to_string()).or_default() += bytes;
            }
        }
    }
    let mut usage = Usage { totals: sizes, backlogs: Sizes::new() };
    let backlogs = context.namespace_storage.backlogs.get().map(|measure| measure()).unwrap_or_default();
    for (vhost, bytes) in backlogs.into_iter().filter(|(_, bytes)| *bytes > 0) {
        for_each(&context, Subject::Vhost(&vhost), |namespace| {
            for sizes in [&mut usage.totals, &mut usage.backlogs] {
                *sizes.entry(namespace.prefix.to_string()).or_default() += bytes;
            }
        });
        budget.step().await;
    }
    usage
}

async fn sum(parts: impl Iterator<Item = &Usage>) -> Usage {
    let (mut sum, mut budget) = (Usage::default(), YieldBudget::every(PARTITIONS_PER_YIELD));
    for part in parts {
        for (sums, sizes) in [(&mut sum.totals, &part.totals), (&mut sum.backlogs, &part.backlogs)] {
            for (prefix, bytes) in sizes {
                *sums.entry(prefix.clone()).or_default() += bytes;
                budget.step().await;
            }
        }
    }
    sum
}
