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
    NAMESPACE_SCAN_IDLE_FACTOR, NAMESPACE_USAGE_INTERVAL, NAMESPACE_USAGE_INTERVAL_MAX, PARTITIONS_PER_YIELD,
};
use crate::operations::{Caller, Reply, gather_nodes};

broker_operations::operations! {
    "namespace/usage": ReportUsage => Sizes;
}

/// Returns the sizes of the partitions that one node leads.
#[derive(Serialize, Deserialize)]
pub(super) struct ReportUsage {}

/// Sizes in bytes, by the prefix of their namespace.
type Sizes = BTreeMap<String, u64>;

/// Returns sizes in bytes, each with the name of its virtual host.
type MeasureBacklogs = Box<dyn Fn() -> Vec<(String, u64)>>;

/// The latest storage measurements.
#[derive(Default)]
pub struct StorageUsage {
    totals: RefCell<Arc<Sizes>>,
    /// The sizes of the partitions that this node leads. Only the first shard has them.
    local: RefCell<Sizes>,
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

    pub(super) fn bytes(&self, prefix: &str) -> u64 {
        self.totals.borrow().get(prefix).copied().unwrap_or(0)
    }
}

/// Returns whether `subject` is in a namespace that exceeds its storage quota.
pub fn is_full(context: &Context, subject: Subject<'_>) -> bool {
    let mut is_full = false;
    for_each(context, subject, |namespace| {
        let limit = namespace.settings.quota(NamespaceQuota::StorageBytes);
        is_full |= limit.is_some_and(|limit| context.namespace_storage.bytes(&namespace.prefix) > limit);
    });
    is_full
}

/// Keeps the totals of all shards current for as long as namespaces exist.
pub(super) async fn run(context: Rc<Context>) {
    let shards = || (0..context.mesh.shards()).map(ShardId);
    let mut reports: BTreeMap<NodeId, Sizes> = BTreeMap::new();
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
        let totals = Arc::new(sum(reports.values()).await);
        for shard in shards() {
            let totals = Arc::clone(&totals);
            let publish =
                move |owner: Rc<Context>| async move { drop(owner.namespace_storage.totals.replace(totals)) };
            // This fails only while the node is stopping.
            let _ = context.on_shard_uncounted(shard, publish).await;
        }
        reactor::sleep(pause.clamp(NAMESPACE_USAGE_INTERVAL, NAMESPACE_USAGE_INTERVAL_MAX)).await;
    }
}

pub(super) async fn report(caller: Caller, _: ReportUsage) -> Reply<Sizes> {
    Ok(caller.context.namespace_storage.local.borrow().clone())
}

/// Sums the partitions that one shard leads. Records that are both local and tiered count once.
async fn measure(context: Rc<Context>) -> Sizes {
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
    let backlogs = context.namespace_storage.backlogs.get().map(|measure| measure()).unwrap_or_default();
    for (vhost, bytes) in backlogs.into_iter().filter(|(_, bytes)| *bytes > 0) {
        for_each(&context, Subject::Vhost(&vhost), |namespace| {
            *sizes.entry(namespace.prefix.to_string()).or_default() += bytes;
        });
        budget.step().await;
    }
    sizes
}

async fn sum(parts: impl Iterator<Item = &Sizes>) -> Sizes {
    let (mut totals, mut budget) = (Sizes::new(), YieldBudget::every(PARTITIONS_PER_YIELD));
    for (prefix, bytes) in parts.flatten() {
        *totals.entry(prefix.clone()).or_default() += bytes;
        budget.step().await;
    }
    totals
}
