//! Keeps a node's view of the cluster's health and activity up to date.
//!
//! Every shard periodically scans its own partitions. The first shard also combines the state of all shards
//! into a [`NodeReport`], fetches the reports of the other nodes, and publishes a [`ClusterReport`]. Metrics and
//! requests only read the latest results, so they cause no work.

mod attention;
mod dead_letters;
mod disk_probe;
mod groups;
mod local;
mod traffic;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use broker_config::ids::{NodeId, ShardAddress, ShardId};
use broker_controller::cluster::messages::QuorumStatus;
use broker_metadata::image::MetadataImage;
use broker_metrics::ConsumerLags;
use broker_metrics::activity::{ClusterReport, HistorySample, NodeReport, PartitionScan};
use broker_metrics::health::{Facts, NodeFacts, NodeState, PartitionFacts, PartitionTallies};
use broker_metrics::protocols::ByProtocol;
use broker_shard::rpc::NodeReportRequest;
use broker_shard::traffic::PartitionScanner;
use futures_util::future::join;
use reactor::metrics::Gauge;
use reactor::{Instant, Priority, YieldBudget};
use tracing::warn;

use crate::context::Context;
use crate::limits::{
    ACTIVITY_INTERVAL, HEALTH_CHECK_INTERVAL, HISTORY_SAMPLES_MAX, NODE_REPORT_AGE_MAX, NODE_REPORT_TIMEOUT,
    PARTITION_SCAN_PAUSE, PARTITION_TALLY_PAUSE, PARTITIONS_PER_YIELD,
};
use crate::rpc;
pub use attention::Attention;
pub(crate) use groups::serve_lag;
pub use groups::wholly_visible_groups;
use local::LocalReporter;

/// The shard that publishes the reports.
pub const MONITOR_SHARD: ShardId = ShardId(0);

/// The latest results of a shard's monitoring tasks.
#[derive(Debug, Default)]
pub struct Monitor {
    /// The number of stalled links whose control loops run on this shard, which is [`MONITOR_SHARD`].
    pub stalled_links: Gauge,
    /// The reports for the list "Needs attention".
    pub attention: Attention,
    /// Whether a write that checks this shard's disk for `corelane cluster may-stop` is in flight.
    is_probing_disk: Cell<bool>,
    scan: RefCell<Arc<PartitionScan>>,
    groups: groups::GroupMonitor,
    node: RefCell<Option<NodeReport>>,
    /// The activity of each protocol on this node. Only [`MONITOR_SHARD`] has it.
    protocols: Cell<ByProtocol<traffic::ProtocolActivity>>,
    cluster: RefCell<Option<Arc<ClusterReport>>>,
}

impl Monitor {
    /// Returns the latest scan of this shard's partitions.
    pub fn partition_scan(&self) -> Arc<PartitionScan> {
        self.scan.borrow().clone()
    }

    /// Returns the largest lags of the groups that this shard coordinates.
    pub fn consumer_lags(&self) -> Arc<ConsumerLags> {
        self.groups.lags.borrow().clone()
    }

    /// Returns this node's report. Only [`MONITOR_SHARD`] has one, and only while all shards respond.
    pub fn node_report(&self) -> Option<NodeReport> {
        self.node.borrow().clone()
    }

    /// Returns the latest view of the cluster. Only [`MONITOR_SHARD`] has one.
    pub fn cluster_report(&self) -> Option<Arc<ClusterReport>> {
        self.cluster.borrow().clone()
    }
}

/// Starts the monitoring tasks of a shard, and registers their operations.
pub fn spawn(context: &Rc<Context>) {
    traffic::register(context);
    disk_probe::register(context);
    groups::spawn(context);
    reactor::spawn(Priority::Background, "partition-scan", scan_partitions(Rc::clone(context))).detach();
    let connections = Rc::clone(&context.connections);
    reactor::spawn(Priority::Background, "client-load", async move { connections.sample_load().await })
        .detach();
    if context.shard.index == MONITOR_SHARD {
        reactor::spawn(Priority::Background, "health", watch_cluster(Rc::clone(context))).detach();
        reactor::spawn(Priority::Background, "attention", attention::watch(Rc::clone(context))).detach();
    }
}

async fn scan_partitions(context: Rc<Context>) {
    let (mut scanner, mut started_at) = (PartitionScanner::default(), reactor::now());
    let mut dead_letters = dead_letters::DeadLetterTopics::default();
    loop {
        let elapsed = std::mem::replace(&mut started_at, reactor::now()).elapsed();
        let scan = scanner.scan(&context.shard, elapsed).await;
        let pause = ACTIVITY_INTERVAL + PARTITION_SCAN_PAUSE * scan.sizes.len() as u32;
        context.monitor.scan.replace(Arc::new(scan));
        dead_letters.publish(&context, &context.monitor.partition_scan()).await;
        reactor::tick(pause).await;
    }
}

async fn watch_cluster(context: Rc<Context>) {
    let (mut local, mut watcher) = (LocalReporter::default(), ClusterWatcher::default());
    let mut sample_at = reactor::next_tick(ACTIVITY_INTERVAL);
    loop {
        let is_sample_due = reactor::now() >= sample_at;
        let own = reactor::timeout(NODE_REPORT_TIMEOUT, local.report(&context, is_sample_due)).await;
        context.monitor.node.replace(own.ok().flatten());
        let sampling = async { if is_sample_due { traffic::message_rates(&context).await } else { None } };
        let ((), message_rates) = join(watcher.collect_reports(&context), sampling).await;
        let quorum = match &context.replica_manager {
            Some(replica_manager) => replica_manager.cluster().status().await,
            None => None,
        };
        if context.replica_manager.is_some() && quorum.is_none() {
            return;
        }
        let facts = watcher.facts(&context.shard.image(), quorum.as_ref()).await;
        if is_sample_due {
            sample_at = reactor::next_tick(ACTIVITY_INTERVAL);
            watcher.record_history(message_rates);
            watcher.log_drift(&context, &facts);
        }
        context.monitor.cluster.replace(Some(Arc::new(ClusterReport {
            health: facts.assess(),
            facts,
            history: Arc::clone(&watcher.history),
            attention: context.monitor.attention.summary(),
        })));
        reactor::tick(HEALTH_CHECK_INTERVAL).await;
    }
}

/// The state that is carried from one health check to the next.
#[derive(Default)]
struct ClusterWatcher {
    /// The latest report of each node that is being asked for one, and when it arrived. Until the first one
    /// does, the entry holds an empty report and the time of the first request.
    reports: BTreeMap<NodeId, (Instant, NodeReport)>,
    /// The last partition tallies, and the inputs that they were counted from.
    tallies: Option<(TallyInputs, PartitionTallies)>,
    /// The earliest time at which the partitions are counted again.
    recount_at: Instant,
    history: Arc<VecDeque<HistorySample>>,
    /// The number of consecutive samples in which each setting has differed between nodes.
    drift_samples: BTreeMap<String, u64>,
}

#[derive(PartialEq, Eq)]
struct TallyInputs {
    image_version: u64,
    /// Whether each node that is up accepts writes.
    accepts_writes: BTreeMap<NodeId, bool>,
}

impl ClusterWatcher {
    async fn collect_reports(&mut self, context: &Rc<Context>) {
        let request = |first: ShardAddress| (ShardAddress::new(first.node, MONITOR_SHARD), NodeReportRequest);
        let requests = rpc::live_nodes(context).into_iter().map(request).collect();
        let responses = rpc::gather(context, requests, NODE_REPORT_TIMEOUT).await;
        let mut previous = std::mem::take(&mut self.reports);
        for (ShardAddress { node, .. }, response) in responses {
            let latest = response.map(|report| (reactor::now(), *report)).or_else(|| previous.remove(&node));
            self.reports.insert(node, latest.unwrap_or_else(|| (reactor::now(), NodeReport::default())));
        }
    }

    /// Combines the metadata, the quorum's state and the reports. `quorum` is `None` on a standalone node.
    async fn facts(&mut self, image: &MetadataImage, quorum: Option<&QuorumStatus>) -> Facts {
        let has_controller = quorum.is_none_or(|quorum| quorum.controller.is_some() && !quorum.is_stalled);
        let is_running = |id: NodeId| {
            quorum.is_none_or(|quorum| quorum.nodes.iter().any(|node| node.id == id && node.recently_heard))
        };
        let (mut nodes, mut accepts_writes) = (Vec::new(), BTreeMap::new());
        let (mut has_bucket_fault, mut has_stalled_link) = (false, false);
        for node in image.nodes() {
            let is_up = has_controller && !node.is_fenced;
            if !is_up && !is_running(node.id) {
                self.reports.remove(&node.id);
            }
            let report = self.reports.get(&node.id);
            let state = match report {
                _ if !is_up && is_running(node.id) => NodeState::Out,
                _ if !is_up => NodeState::Down,
                Some((at, _)) if at.elapsed() >= NODE_REPORT_AGE_MAX => NodeState::Unresponsive,
                _ => NodeState::Up,
            };
            let report = report.map(|(_, report)| report.clone()).unwrap_or_default();
            has_bucket_fault |= report.has_bucket_fault;
            has_stalled_link |= report.has_stalled_link;
            let NodeReport { storage, settings, .. } = report;
            accepts_writes.extend(is_up.then_some((node.id, storage.rejects_writes.is_none())));
            let offline = (0..node.disks.count).filter(|disk| is_up && node.disks.offline.contains(*disk));
            let offline_disks = offline.map(|disk| disk.to_string()).collect();
            nodes.push(NodeFacts { id: node.id.0, state, storage, offline_disks, settings });
        }
        let inputs = TallyInputs { image_version: image.version(), accepts_writes };
        // Counting visits every partition, so it must not run continuously during a large failover.
        let may_recount = self.recount_at <= reactor::now();
        let (inputs, partitions) = match self.tallies.take() {
            Some(last) if last.0 == inputs || !may_recount => last,
            _ => {
                let tallies = tally_partitions(image, &inputs.accepts_writes).await;
                self.recount_at = reactor::now() + PARTITION_TALLY_PAUSE * image.partition_count() as u32;
                (inputs, tallies)
            }
        };
        self.tallies = Some((inputs, partitions.clone()));
        Facts {
            has_controller,
            nodes,
            partitions,
            has_bucket_fault,
            has_stalled_link,
            is_restoring: image.backups().is_restoring(),
            loss_reports: image.losses().count(),
            election_waits: None,
        }
    }

    fn record_history(&mut self, message_rates: Option<ByProtocol<[f32; 2]>>) {
        let activities = self
            .reports
            .values()
            .map(|(at, report)| (at.elapsed() < NODE_REPORT_AGE_MAX).then_some(&report.activity));
        let sample = HistorySample::new(reactor::wall_clock_ms(), activities);
        let history = Arc::make_mut(&mut self.history);
        if history.len() == HISTORY_SAMPLES_MAX {
            history.pop_front();
        }
        history.push_back(HistorySample { message_rates, ..sample });
    }

    /// Logs each setting once, when it differs in a second consecutive sample. A dynamic change reaches the
    /// nodes at different times, so it can differ in one.
    fn log_drift(&mut self, context: &Context, facts: &Facts) {
        let previous = std::mem::take(&mut self.drift_samples);
        for setting in facts.drift().into_iter().map(|drift| drift.setting) {
            let samples = previous.get(setting).map_or(1, |samples| samples + 1);
            if samples == 2 && context.shard.log_limiter.allows() {
                warn!(setting, "configuration differs between nodes; see corelane cluster status");
            }
            self.drift_samples.insert(setting.to_owned(), samples);
        }
    }
}

/// Counts the partitions with each kind of problem. `accepts_writes` has an entry for each node that is up.
async fn tally_partitions(
    image: &MetadataImage,
    accepts_writes: &BTreeMap<NodeId, bool>,
) -> PartitionTallies {
    let (mut tallies, mut budget) = (PartitionTallies::default(), YieldBudget::every(PARTITIONS_PER_YIELD));
    // The partitions of a standalone node can have no problem unless it rejects writes or lacks a disk.
    let has_all_disks = image.disks_of(image.local_node()).offline.0 == 0;
    if image.nodes().len() == 1 && has_all_disks && accepts_writes.values().eq([&true]) {
        return tallies;
    }
    for (topic, partition) in image.partitions() {
        let in_sync = || {
            let members =
                partition.replicas.iter().filter(|replica| replica.in_sync && image.is_disk_online(replica));
            members.filter_map(|replica| accepts_writes.get(&replica.node))
        };
        let facts = PartitionFacts {
            has_leader: partition.leader_replica().is_some_and(|leader| {
                accepts_writes.contains_key(&leader.node) && image.is_disk_online(leader)
            }),
            in_sync: in_sync().count(),
            writable: in_sync().filter(|accepts| **accepts).count(),
            expected_isr: partition
                .replicas
                .iter()
                .filter(|replica| replica.in_sync || !replica.is_adding)
                .count(),
            min_isr: topic.min_isr(partition),
        };
        tallies.add(&topic.name, partition.index, facts);
        budget.step().await;
    }
    tallies
}
