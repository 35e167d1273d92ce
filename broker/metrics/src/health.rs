//! The health verdict of a cluster.
//!
//! [`Facts::assess`] is the only place that decides whether a cluster is healthy. The CLI collects the facts
//! by asking every node, and each node collects them from its peers for its metrics.

// The rkyv derives generate undocumented types.
#![allow(missing_docs)]

use std::collections::BTreeMap;
use std::fmt;

use broker_config::security_transition;
use rkyv::{Archive, Deserialize, Serialize};

/// The text of [`ProblemKind::BucketUnavailable`]. The CLI recognizes it among a node's reasons, so it must not change.
pub const BUCKET_REASON: &str = "the bucket with the tiered records is not configured, unavailable or fenced; run `corelane remote status`";
/// The text of [`ProblemKind::Restoring`]. Like [`BUCKET_REASON`], it must not change.
pub const RESTORE_REASON: &str =
    "a restore is running, and its topics reject requests until it ends; run `corelane backup status`";
/// The text of [`ProblemKind::RecordsLost`]. Like [`BUCKET_REASON`], it must not change.
pub const LOSS_REASON: &str =
    "acknowledged records may have been lost in a leader election; run `corelane cluster losses`";
/// The text of [`ProblemKind::LinkStalled`]. Like [`BUCKET_REASON`], it must not change.
pub const LINK_REASON: &str = "a link has stopped copying records or group offsets; run `corelane link list`";

const RECOVERY_GUIDE: &str = "docs/operate/disaster-recovery.md";
/// The number of characters of a setting's value that a problem quotes.
const QUOTED_CHARACTERS_MAX: usize = 200;

/// The overall state of a cluster, from best to worst. The discriminant is the value of the metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// There are no known problems.
    Healthy = 0,
    /// Every partition that is not being restored accepts requests, but something needs attention.
    Degraded = 1,
    /// Some or all partitions cannot be read or written.
    Unavailable = 2,
}

/// The types of problem, in the order in which they are reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProblemKind {
    NoController,
    Leaderless,
    BelowMinIsr,
    RecordsLost,
    NodeDown,
    DiskOffline,
    RejectingWrites,
    CorruptData,
    BucketUnavailable,
    Restoring,
    UnderReplicated,
    ConfigDrift,
    SecurityTransition,
    LinkStalled,
}

/// One reason why a cluster is not healthy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    pub kind: ProblemKind,
    /// The verdict that this problem alone would cause.
    pub severity: Verdict,
    /// The explanation for an operator. It may contain topic names, paths and the values of settings.
    pub text: String,
}

/// The result of [`Facts::assess`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Health {
    /// The problems, most severe first.
    pub problems: Vec<Problem>,
}

/// The known state of a cluster.
#[derive(Debug, Clone, Default)]
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
pub struct Facts {
    /// Whether a controller is known. Without one, the metadata may be stale, so no node counts as up and no
    /// partition as having a leader.
    pub has_controller: bool,
    pub nodes: Vec<NodeFacts>,
    pub partitions: PartitionTallies,
    /// Whether the cluster has tiered records, and some node cannot use the bucket.
    pub has_bucket_fault: bool,
    /// Whether a cluster backup is being restored.
    pub is_restoring: bool,
    /// The number of loss reports.
    pub loss_reports: u64,
    /// Whether an active link has a stopped mirror, or has been unable to copy offsets for a long time.
    pub has_stalled_link: bool,
    /// Describes what the pending elections wait for, if the observer has asked.
    pub election_waits: Option<String>,
}

/// The known state of one node.
#[derive(Debug, Clone)]
pub struct NodeFacts {
    pub id: i32,
    pub state: NodeState,
    pub storage: StorageFaults,
    /// The paths or positions of the offline disks, if the node has several.
    pub offline_disks: Vec<String>,
    /// The names and values of the settings that must be the same on all nodes. Empty if they are unknown.
    pub settings: Vec<(String, String)>,
}

/// Whether a node takes part in the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeState {
    Up,
    /// The node is not fenced, but it does not report its state in time.
    Unresponsive,
    /// The node is not fenced, but the observer cannot reach it at this advertised address.
    Unreachable(String),
    /// The node is running, but it is stopping, is fenced or has no controller.
    Out,
    Down,
}

/// The storage problems of one node.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default, PartialEq, Eq)]
pub struct StorageFaults {
    /// Why the node rejects all writes, if it does.
    pub rejects_writes: Option<String>,
    /// Whether the node rejects the writes that need a new file.
    pub is_low_on_inodes: bool,
    /// The partitions whose replica on this node has corrupt or missing files.
    pub corrupt: Tally,
}

/// A number of partitions, and the name of one of them.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default, PartialEq, Eq)]
pub struct Tally {
    pub count: u64,
    first: String,
}

/// The replication state of one partition. Only replicas on nodes that are up count.
#[derive(Debug, Clone, Copy)]
pub struct PartitionFacts {
    pub has_leader: bool,
    pub in_sync: usize,
    /// The number of in-sync replicas whose nodes accept writes.
    pub writable: usize,
    /// The size of a complete ISR. A replica that a reassignment is still adding does not count as missing.
    pub expected_isr: usize,
    pub min_isr: usize,
}

/// The partitions that have each kind of problem.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PartitionTallies {
    pub leaderless: Tally,
    /// The partitions that have a leader, but reject `acks=all` writes.
    pub below_min_isr: Tally,
    /// The partitions that have a leader, but no in-sync replica that accepts writes.
    pub unwritable: Tally,
    pub under_replicated: Tally,
}

/// A setting whose value is not the same on all nodes that have it.
#[derive(Debug, PartialEq, Eq)]
pub struct Drift<'a> {
    pub setting: &'a str,
    /// The nodes that have each value. An empty value means that the setting is not set.
    nodes_by_value: BTreeMap<&'a str, Vec<i32>>,
}

impl Verdict {
    /// Returns the verdict with this discriminant.
    pub fn from_code(code: i8) -> Option<Self> {
        [Self::Healthy, Self::Degraded, Self::Unavailable].into_iter().find(|verdict| *verdict as i8 == code)
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Degraded => "degraded",
            Self::Unavailable => "unavailable",
        }
    }
}

impl ProblemKind {
    pub const ALL: [Self; 14] = [
        Self::NoController,
        Self::Leaderless,
        Self::BelowMinIsr,
        Self::RecordsLost,
        Self::NodeDown,
        Self::DiskOffline,
        Self::RejectingWrites,
        Self::CorruptData,
        Self::BucketUnavailable,
        Self::Restoring,
        Self::UnderReplicated,
        Self::ConfigDrift,
        Self::SecurityTransition,
        Self::LinkStalled,
    ];

    /// Returns the metric label of this kind.
    pub fn name(self) -> &'static str {
        match self {
            Self::NoController => "no_controller",
            Self::Leaderless => "leaderless",
            Self::BelowMinIsr => "below_min_isr",
            Self::RecordsLost => "records_lost",
            Self::NodeDown => "node_down",
            Self::DiskOffline => "disk_offline",
            Self::RejectingWrites => "rejecting_writes",
            Self::CorruptData => "corrupt_data",
            Self::BucketUnavailable => "bucket_unavailable",
            Self::Restoring => "restoring",
            Self::UnderReplicated => "under_replicated",
            Self::ConfigDrift => "config_drift",
            Self::SecurityTransition => "security_transition",
            Self::LinkStalled => "link_stalled",
        }
    }
}

impl Health {
    /// Returns the severity of the worst problem.
    pub fn verdict(&self) -> Verdict {
        self.problems.iter().map(|problem| problem.severity).max().unwrap_or(Verdict::Healthy)
    }

    /// Describes the problems without topic names, paths or settings, for users who may not see those.
    pub fn public_reasons(&self) -> Vec<String> {
        let reason = |problem: &Problem| {
            let text = match problem.kind {
                ProblemKind::NoController | ProblemKind::NodeDown => &problem.text,
                ProblemKind::Leaderless => "some partitions have no leader",
                ProblemKind::BelowMinIsr => "some partitions are below min.insync.replicas",
                ProblemKind::DiskOffline => "a disk is offline",
                ProblemKind::RejectingWrites => "a node is rejecting writes",
                ProblemKind::CorruptData => "a node has corrupt or missing data",
                ProblemKind::BucketUnavailable => BUCKET_REASON,
                ProblemKind::Restoring => RESTORE_REASON,
                ProblemKind::RecordsLost => LOSS_REASON,
                ProblemKind::LinkStalled => LINK_REASON,
                ProblemKind::UnderReplicated => "some partitions are under-replicated",
                ProblemKind::ConfigDrift => "the configuration differs between nodes",
                ProblemKind::SecurityTransition => "a change of the security between nodes is unfinished",
            };
            text.to_owned()
        };
        let mut reasons: Vec<String> = self.problems.iter().map(reason).collect();
        reasons.dedup();
        reasons
    }
}

impl Facts {
    /// Derives the problems, and so the verdict.
    pub fn assess(&self) -> Health {
        let mut problems = Vec::new();
        let mut report = |kind, severity, text| problems.push(Problem { kind, severity, text });
        if self.has_controller {
            self.assess_partitions(&mut report);
        } else {
            let text = format!(
                "no controller: a majority of the voters must be up and able to reach each other, or leaders \
                 cannot be confirmed or elected; see {RECOVERY_GUIDE}"
            );
            report(ProblemKind::NoController, Verdict::Unavailable, text);
        }
        for node in &self.nodes {
            if let Some(text) = self.liveness_problem(node) {
                report(ProblemKind::NodeDown, Verdict::Degraded, text);
            }
            self.assess_storage(node, &mut report);
        }
        if self.has_bucket_fault {
            report(ProblemKind::BucketUnavailable, Verdict::Degraded, BUCKET_REASON.to_owned());
        }
        if self.loss_reports > 0 {
            report(ProblemKind::RecordsLost, Verdict::Degraded, LOSS_REASON.to_owned());
        }
        if self.is_restoring {
            report(ProblemKind::Restoring, Verdict::Degraded, RESTORE_REASON.to_owned());
        }
        if self.has_stalled_link {
            report(ProblemKind::LinkStalled, Verdict::Degraded, LINK_REASON.to_owned());
        }
        for drift in self.drift() {
            report(ProblemKind::ConfigDrift, Verdict::Degraded, drift.to_string());
        }
        self.assess_security_transition(&mut report);
        problems.sort_by_key(|problem| (std::cmp::Reverse(problem.severity), problem.kind));
        Health { problems }
    }

    /// Returns the settings that differ between nodes. A node that does not report a setting, because it
    /// lacks that listener, is not compared.
    pub fn drift(&self) -> Vec<Drift<'_>> {
        let mut settings = BTreeMap::<&str, BTreeMap<&str, Vec<i32>>>::new();
        for node in &self.nodes {
            for (name, value) in &node.settings {
                settings.entry(name).or_default().entry(value).or_default().push(node.id);
            }
        }
        let differing = settings.into_iter().filter(|(_, values)| values.len() > 1);
        differing.map(|(setting, nodes_by_value)| Drift { setting, nodes_by_value }).collect()
    }

    fn assess_partitions(&self, report: &mut impl FnMut(ProblemKind, Verdict, String)) {
        let PartitionTallies { leaderless, below_min_isr, under_replicated, .. } = &self.partitions;
        if leaderless.count > 0 && self.nodes.iter().any(|node| !node.offline_disks.is_empty()) {
            let text = format!("no leader for {leaderless}; the records may be on an offline disk");
            report(ProblemKind::Leaderless, Verdict::Unavailable, text);
        } else if leaderless.count > 0 {
            let waits = self
                .election_waits
                .as_deref()
                .unwrap_or("an election may be waiting for a node that is down");
            let text = format!("no leader for {leaderless}; {waits}; see {RECOVERY_GUIDE}");
            report(ProblemKind::Leaderless, Verdict::Unavailable, text);
        }
        if below_min_isr.count > 0 {
            let text = format!("acks=all writes are rejected (below min.insync.replicas) by {below_min_isr}");
            report(ProblemKind::BelowMinIsr, Verdict::Unavailable, text);
        }
        if under_replicated.count > 0 {
            report(
                ProblemKind::UnderReplicated,
                Verdict::Degraded,
                format!("under-replicated: {under_replicated}"),
            );
        }
    }

    fn assess_security_transition(&self, report: &mut impl FnMut(ProblemKind, Verdict, String)) {
        for setting in security_transition::SETTINGS {
            let nodes =
                self.nodes.iter().filter(|node| node.settings.iter().any(|(name, _)| name == setting));
            let ids: Vec<i32> = nodes.map(|node| node.id).collect();
            if !ids.is_empty() {
                let text = security_transition::reminder(setting, &node_list(&ids));
                report(ProblemKind::SecurityTransition, Verdict::Degraded, text);
            }
        }
    }

    fn liveness_problem(&self, node: &NodeFacts) -> Option<String> {
        let id = node.id;
        match &node.state {
            NodeState::Up => None,
            NodeState::Unresponsive => Some(format!("node {id} is not responding; see its log")),
            NodeState::Unreachable(address) => Some(format!(
                "node {id} is down, or its advertised address {address} is not reachable from this host"
            )),
            NodeState::Out => self.has_controller.then(|| {
                format!("node {id} is running, but it is stopping, is fenced or cannot reach the controller")
            }),
            NodeState::Down => Some(format!("node {id} is down")),
        }
    }

    fn assess_storage(&self, node: &NodeFacts, report: &mut impl FnMut(ProblemKind, Verdict, String)) {
        let (id, StorageFaults { rejects_writes, is_low_on_inodes, corrupt }) = (node.id, &node.storage);
        for disk in &node.offline_disks {
            let text =
                format!("disk {disk} of node {id} is offline; see the node's log and docs/operate/disks.md");
            report(ProblemKind::DiskOffline, Verdict::Degraded, text);
        }
        if let Some(reason) = rejects_writes {
            let is_outage = self.partitions.unwritable.count > 0
                || self.nodes.iter().all(|node| node.storage.rejects_writes.is_some());
            let severity = if is_outage { Verdict::Unavailable } else { Verdict::Degraded };
            report(
                ProblemKind::RejectingWrites,
                severity,
                format!("node {id} is rejecting writes: {reason}"),
            );
        }
        if *is_low_on_inodes {
            let text = format!(
                "node {id} is rejecting writes that need a new file, such as the first records of a partition: \
                 its disk is low on inodes; delete topics or other files on that disk"
            );
            report(ProblemKind::RejectingWrites, Verdict::Degraded, text);
        }
        if corrupt.count > 0 {
            let text = format!("node {id} has corrupt or missing data in {corrupt}; see {RECOVERY_GUIDE}");
            report(ProblemKind::CorruptData, Verdict::Degraded, text);
        }
    }
}

impl StorageFaults {
    /// Adds the faults of another shard of the same node.
    pub fn merge(&mut self, other: &Self) {
        self.rejects_writes = self.rejects_writes.take().or_else(|| other.rejects_writes.clone());
        self.is_low_on_inodes |= other.is_low_on_inodes;
        if self.corrupt.count == 0 {
            self.corrupt.first.clone_from(&other.corrupt.first);
        }
        self.corrupt.count += other.corrupt.count;
    }
}

impl Tally {
    /// Counts one partition. The tally names the first one that is not internal, and calls `name` only until it has that.
    pub fn add(&mut self, name: impl FnOnce() -> String) {
        let is_internal = |name: &str| name.starts_with("__");
        if self.count == 0 {
            self.first = name();
        } else if is_internal(&self.first)
            && let Some(name) = Some(name()).filter(|name| !is_internal(name))
        {
            self.first = name;
        }
        self.count += 1;
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.count {
            1 => write!(f, "partition {}", self.first),
            count => write!(f, "{count} partitions ({}, ...)", self.first),
        }
    }
}

impl PartitionTallies {
    /// Counts partition `index` of `topic` under each problem that it has.
    pub fn add(&mut self, topic: &str, index: i32, partition: PartitionFacts) {
        self.add_with_similar(topic, index, partition, 0);
    }

    /// Like [`Self::add`], but also counts `similar` other partitions that are in the same state.
    pub fn add_with_similar(&mut self, topic: &str, index: i32, partition: PartitionFacts, similar: usize) {
        let PartitionFacts { has_leader, in_sync, writable, expected_isr, min_isr } = partition;
        for (tally, applies) in [
            (&mut self.leaderless, !has_leader),
            (&mut self.below_min_isr, has_leader && in_sync < min_isr),
            (&mut self.unwritable, has_leader && writable == 0),
            (&mut self.under_replicated, in_sync < expected_isr),
        ] {
            if applies {
                tally.add(|| format!("{topic}-{index}"));
                tally.count += similar as u64;
            }
        }
    }
}

impl fmt::Display for Drift<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "configuration drift: {} is", self.setting)?;
        for (position, (value, nodes)) in self.nodes_by_value.iter().enumerate() {
            let separator = if position == 0 { "" } else { " but" };
            let value = if value.is_empty() { "not set" } else { value };
            write!(f, "{separator} {value:.QUOTED_CHARACTERS_MAX$} on {}", node_list(nodes))?;
        }
        Ok(())
    }
}

/// Formats node IDs as "node 1" or "nodes 1, 2".
fn node_list(ids: &[i32]) -> String {
    let plural = if ids.len() == 1 { "" } else { "s" };
    format!("node{plural} {}", ids.iter().map(i32::to_string).collect::<Vec<_>>().join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    const IN_SYNC: PartitionFacts =
        PartitionFacts { has_leader: true, in_sync: 3, writable: 3, expected_isr: 3, min_isr: 2 };

    /// Returns the facts of a cluster with one partition.
    fn facts(states: &[NodeState], partition: PartitionFacts) -> Facts {
        let node = |(id, state): (i32, &NodeState)| NodeFacts {
            id,
            state: state.clone(),
            storage: StorageFaults::default(),
            offline_disks: Vec::new(),
            settings: Vec::new(),
        };
        let mut partitions = PartitionTallies::default();
        partitions.add("orders", 0, partition);
        Facts {
            has_controller: true,
            nodes: (1..).zip(states).map(node).collect(),
            partitions,
            ..Facts::default()
        }
    }

    fn all_up(partition: PartitionFacts) -> Facts {
        facts(&[NodeState::Up, NodeState::Up, NodeState::Up], partition)
    }

    fn summary(facts: &Facts) -> (Verdict, Vec<&'static str>) {
        let health = facts.assess();
        (health.verdict(), health.problems.iter().map(|problem| problem.kind.name()).collect())
    }

    #[test]
    fn lost_redundancy_is_degraded_and_lost_service_is_unavailable() {
        assert_eq!(summary(&all_up(IN_SYNC)), (Verdict::Healthy, vec![]));
        let one_down = |has_leader, in_sync| {
            let partition = PartitionFacts { has_leader, in_sync, writable: in_sync, ..IN_SYNC };
            summary(&facts(&[NodeState::Up, NodeState::Up, NodeState::Down], partition))
        };
        assert_eq!(one_down(true, 2), (Verdict::Degraded, vec!["node_down", "under_replicated"]));
        assert_eq!(
            one_down(true, 1),
            (Verdict::Unavailable, vec!["below_min_isr", "node_down", "under_replicated"])
        );
        assert_eq!(
            one_down(false, 0),
            (Verdict::Unavailable, vec!["leaderless", "node_down", "under_replicated"])
        );
    }

    #[test]
    fn missing_controller_is_unavailable_even_if_stale_metadata_looks_healthy() {
        let states = [NodeState::Out, NodeState::Down, NodeState::Down];
        let health = Facts { has_controller: false, ..facts(&states, IN_SYNC) }.assess();
        assert_eq!(health.verdict(), Verdict::Unavailable);
        assert_eq!(health.public_reasons()[1..], ["node 2 is down", "node 3 is down"]);
    }

    #[test]
    fn full_disk_is_unavailable_only_if_no_other_replica_accepts_writes() {
        for (writable, expected) in [(2, Verdict::Degraded), (0, Verdict::Unavailable)] {
            let mut facts = all_up(PartitionFacts { writable, ..IN_SYNC });
            facts.nodes[0].storage.rejects_writes = Some("its disk is full".to_owned());
            assert_eq!(summary(&facts), (expected, vec!["rejecting_writes"]));
        }
    }

    #[test]
    fn corruption_is_degraded_and_its_public_reason_names_no_topic() {
        let mut facts = all_up(IN_SYNC);
        facts.nodes[1].storage.corrupt.add(|| "orders-0".to_owned());
        let health = facts.assess();
        assert_eq!(health.verdict(), Verdict::Degraded);
        let text = &health.problems[0].text;
        assert!(text.contains("partition orders-0") && text.ends_with(RECOVERY_GUIDE), "{text}");
        assert_eq!(health.public_reasons(), ["a node has corrupt or missing data"]);
    }

    #[test]
    fn security_transition_is_degraded_even_if_all_nodes_agree() {
        let mut facts = all_up(IN_SYNC);
        for node in &mut facts.nodes {
            node.settings.push(("cluster.secret.optional".to_owned(), "set".to_owned()));
        }
        assert_eq!(summary(&facts), (Verdict::Degraded, vec!["security_transition"]));
        assert!(facts.assess().problems[0].text.contains("cluster.secret.optional is set on nodes 1, 2, 3"));
    }

    #[test]
    fn drift_compares_only_the_nodes_that_report_a_setting() {
        let mut facts = all_up(IN_SYNC);
        for (node, value) in facts.nodes.iter_mut().zip(["User:a", "User:a", ""]) {
            node.settings.push(("super.users".to_owned(), value.to_owned()));
        }
        facts.nodes[0].settings.push(("newer.setting".to_owned(), "1".to_owned()));
        let texts: Vec<String> = facts.assess().problems.into_iter().map(|problem| problem.text).collect();
        assert_eq!(texts, ["configuration drift: super.users is not set on node 3 but User:a on nodes 1, 2"]);
    }
}
