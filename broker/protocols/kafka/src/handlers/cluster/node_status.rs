//! The Corelane extension of `DescribeCluster` that reports a node's health verdict, activity and shared
//! settings.

use std::rc::Rc;

use broker_metadata::shared_settings::shared_settings;
use broker_metadata::view::Access;
use broker_metrics::health::{Health, ProblemKind, Verdict};
use broker_server::monitor::MONITOR_SHARD;
use reactor::SlowPath;
use wire::kafka::Str;
use wire::kafka::describe_cluster::{NodeSlowPath, NodeStatus, SharedSetting};
use wire::kafka::types::Float64;

use crate::handlers::{Context, IncomingRequest};

/// Returns the node's status. Every client gets the verdict; the other fields depend on its permissions.
pub(super) async fn describe(context: &Rc<Context>, request: &IncomingRequest) -> NodeStatus {
    let read =
        |owner: Rc<Context>| async move { (owner.monitor.node_report(), owner.monitor.cluster_report()) };
    let (node, cluster) = context.on_shard_uncounted(MONITOR_SHARD, read).await.unwrap_or_default();
    let image = context.shard.image();
    let may = |access| image.view_for(&request.session).unaudited().authorize_cluster(access).is_ok();
    let mut health = cluster.map(|cluster| cluster.health.clone());
    // A script may ask as soon as its restore has ended, before the next health check.
    if let Some(health) = health.as_mut().filter(|_| !image.backups().is_restoring()) {
        health.problems.retain(|problem| problem.kind != ProblemKind::Restoring);
    }
    let mut status = NodeStatus {
        node_id: image.local_node().0,
        has_controller: context.has_controller(),
        verdict: health.as_ref().map_or(Verdict::Unavailable, Health::verdict) as i8,
        reasons: health.iter().flat_map(Health::public_reasons).map(Str::from).collect(),
        ..Default::default()
    };
    if let Some(activity) = node.filter(|_| may(Access::Describe)).map(|node| node.activity) {
        status.bytes_in_rate = Float64(activity.rates.bytes_in.into());
        status.records_in_rate = Float64(activity.rates.records_in.into());
        status.bytes_out_rate = Float64(activity.rates.bytes_out.into());
        status.core_loads = activity.core_loads.into_iter().map(|load| Float64(load.into())).collect();
    }
    if may(Access::Describe) {
        status.io_backend = Str::from_static(context.config.server.io_backend.word());
        let taken = |path: SlowPath| {
            Some(NodeSlowPath {
                name: Str::from_static(path.name()),
                reason: Str::from_static(path.reason()?),
            })
        };
        status.slow_paths = SlowPath::ALL.into_iter().filter_map(taken).collect();
    }
    if may(Access::DescribeConfigs) {
        let setting =
            |(name, value): (String, String)| SharedSetting { name: name.into(), value: value.into() };
        let settings = shared_settings(&context.config, &image).into_iter();
        status.settings = settings.chain(context.login_fingerprints()).map(setting).collect();
    }
    status
}
