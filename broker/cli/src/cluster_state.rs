//! A snapshot of cluster health as a client sees it: node liveness, replica state, and whether a node can be
//! stopped safely.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::time::Duration;

use broker_model::config::broker_ids::IDS_PER_NODE;
use broker_model::metadata::topic_name::OFFSETS_TOPIC;
use broker_model::metadata::version;
use serde_json::{Value, json};
use wire::kafka::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use wire::kafka::describe_log_dirs::DescribeLogDirsRequest;
use wire::kafka::describe_quorum::{
    DescribeQuorumRequest, QuorumPartition, QuorumPartitionResult, QuorumTopic,
};
use wire::kafka::list_partition_reassignments::ListPartitionReassignmentsRequest;
use wire::kafka::metadata::MetadataResponseTopic;
use wire::kafka::{Str, Uuid};

use super::cluster::{Cluster, IfMissing};
use super::connection::Connection;
use super::corruption;
use super::error::CliError;
use super::permissions;
use super::topic::{RESOURCE_TOPIC, SOURCE_TOPIC, pluralize};

const TOPICS_PER_REQUEST: usize = 1_000;
/// A node that does not respond within this time is considered down.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// The state of a cluster at one point in time.
#[derive(Debug, Default)]
pub(super) struct ClusterState {
    id: String,
    /// The cluster version.
    pub(super) version: i16,
    /// The first broker ID of each node that runs with `listen=direct`.
    direct: BTreeSet<i32>,
    controller: Option<i32>,
    pub(super) nodes: BTreeMap<i32, Node>,
    pub(super) partitions: Vec<PartitionState>,
    /// Number of partitions that are being reassigned.
    reassigning: usize,
}

#[derive(Debug, Default)]
#[allow(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(super) struct Node {
    /// The advertised address or, for a fenced node, its inter-broker address.
    pub(super) address: Option<String>,
    pub(super) rack: Option<String>,
    /// Whether the node responded to this command.
    is_reachable: bool,
    is_leaving: bool,
    lacks_disk: bool,
    /// Whether the node's disk is full or has failed. Such a node remains in the ISR of idle partitions.
    rejects_writes: bool,
    /// Whether the node responded to this command and knows a controller.
    pub(super) is_up: bool,
    pub(super) is_voter: bool,
    pub(super) is_voter_only: bool,
    pub(super) directory: Uuid,
    /// The highest cluster version that the node supports, or 0 if unknown.
    max_version: i16,
}

/// The replication state of one partition.
#[derive(Debug)]
pub(super) struct PartitionState {
    pub(super) topic: String,
    pub(super) index: i32,
    leader: i32,
    /// The nodes with a replica, preferred leader first.
    pub(super) replicas: Vec<i32>,
    /// The ISR members whose nodes are up.
    in_sync: BTreeSet<i32>,
    /// The expected ISR size. A replica that a reassignment is still adding does not count as missing.
    expected_isr: usize,
    /// `min.insync.replicas`, capped at the number of replicas.
    min_isr: usize,
}

impl ClusterState {
    /// Queries every node directly, because a node that has just failed or is partitioned is not fenced yet.
    /// Returns the address of the node with the newest metadata.
    fn probe_nodes(&mut self, seed: &mut Cluster) -> Result<Option<String>, CliError> {
        let topic = QuorumTopic {
            topic_name: Str::from_static("__cluster_metadata"),
            partitions: vec![QuorumPartition { partition_index: 0 }],
        };
        let request = DescribeQuorumRequest { topics: vec![topic] };
        let quorum_at = |connection: &mut Connection| {
            connection
                .call(&request)
                .ok()?
                .topics
                .pop()?
                .partitions
                .pop()
                .filter(|quorum| quorum.error_code == 0)
        };
        let members = quorum_at(seed.bootstrap())
            .into_iter()
            .flat_map(|quorum| quorum.current_voters.into_iter().chain(quorum.observers));
        self.direct = members.filter(|member| member.is_direct).map(|member| member.replica_id).collect();
        let mut newest: Option<(String, QuorumPartitionResult)> = None;
        for broker in seed.metadata(Some(&[]), IfMissing::Fail)?.brokers {
            let (id, address) = (self.node(broker.node_id), format!("{}:{}", &*broker.host, broker.port));
            let Entry::Vacant(node) = self.nodes.entry(id) else { continue };
            let node = node.insert(Node::default());
            (node.address, node.rack) = (Some(address.clone()), broker.rack.as_deref().map(str::to_owned));
            let Ok(mut connection) = Connection::open_with_timeout(&address, NODE_TIMEOUT) else { continue };
            let Some(quorum) = quorum_at(&mut connection) else { continue };
            let dirs = connection
                .call(&DescribeLogDirsRequest { topics: Some(Vec::new()) })
                .unwrap_or_default()
                .results;
            node.rejects_writes =
                dirs.iter().any(|dir| dir.error_code != 0 && !corruption::is_nested_failure(dir, &dirs));
            (node.is_reachable, node.is_up) = (true, quorum.leader_id >= 0);
            self.controller =
                self.controller.or((quorum.leader_id >= 0).then(|| self.node(quorum.leader_id)));
            // Older binaries report fewer fields, so break ties by version.
            let rank = |quorum: &QuorumPartitionResult| (quorum.high_watermark, quorum.cluster_version);
            if newest.as_ref().is_none_or(|(_, known)| rank(known) < rank(&quorum)) {
                newest = Some((address, quorum));
            }
        }
        Ok(newest.inspect(|(_, quorum)| self.apply_quorum(quorum)).map(|(address, _)| address))
    }

    /// Returns the node ID for a broker ID.
    fn node(&self, broker: i32) -> i32 {
        let node = broker / IDS_PER_NODE as i32;
        if broker >= 0 && self.direct.contains(&(node * IDS_PER_NODE as i32)) { node } else { broker }
    }

    /// Returns the first broker ID of a node.
    pub(super) fn broker(&self, node: i32) -> i32 {
        node.checked_mul(IDS_PER_NODE as i32).filter(|first| self.direct.contains(first)).unwrap_or(node)
    }

    /// Returns the highest cluster version that any node supports, if it is above the cluster's version.
    pub(super) fn newer_version(&self) -> Option<i16> {
        self.nodes.values().map(|node| node.max_version).max().filter(|newest| *newest > self.version)
    }

    /// Fetches the full cluster state.
    pub(super) fn fetch(server: &str) -> Result<Self, CliError> {
        Self::fetch_with(server, |_, _| true)
    }

    /// Fetches enough state to report current health, but not to predict the effect of stopping a node.
    /// Fetching `min.insync.replicas` is the slowest step, so it is done only for under-replicated topics.
    pub(super) fn fetch_for_status(server: &str) -> Result<Self, CliError> {
        Self::fetch_with(server, |state, topic| {
            topic.partitions.iter().any(|partition| {
                partition.isr_nodes.iter().filter(|id| state.is_up(state.node(**id))).count()
                    < partition.replica_nodes.len()
            })
        })
    }

    fn fetch_with(
        server: &str,
        needs_min_isr: fn(&Self, &MetadataResponseTopic) -> bool,
    ) -> Result<Self, CliError> {
        let (mut seed, mut state) = (Cluster::connect(server)?, Self::default());
        let mut cluster =
            state.probe_nodes(&mut seed)?.map_or(Ok(seed), |address| Cluster::connect(&address))?;
        let moving = cluster
            .bootstrap()
            .call(&ListPartitionReassignmentsRequest { topics: None, ..Default::default() })?;
        permissions::check(moving.error_code)?;
        let moving = moving.topics.iter().flat_map(|topic| {
            topic.partitions.iter().map(|partition| ((&*topic.name, partition.partition_index), partition))
        });
        let moving: BTreeMap<_, _> = moving.collect();
        state.reassigning = moving.len();
        let metadata = cluster.metadata(None, IfMissing::Fail)?;
        permissions::check_none_hidden(&mut cluster, &metadata.topics)?;
        metadata.cluster_id.as_deref().unwrap_or("(no ID)").clone_into(&mut state.id);
        let live: BTreeSet<i32> = metadata.brokers.iter().map(|broker| state.node(broker.node_id)).collect();
        for (id, node) in &mut state.nodes {
            node.is_up &= live.contains(id);
        }
        for topics in metadata.topics.chunks(TOPICS_PER_REQUEST) {
            let min_isr =
                fetch_min_isr(&mut cluster, topics.iter().filter(|topic| needs_min_isr(&state, topic)))?;
            for topic in topics {
                let name = topic.name.as_deref().unwrap_or_default();
                for partition in &topic.partitions {
                    let in_sync = partition
                        .isr_nodes
                        .iter()
                        .map(|id| state.node(*id))
                        .filter(|id| state.is_up(*id))
                        .collect();
                    let mut adding = moving
                        .get(&(name, partition.partition_index))
                        .into_iter()
                        .flat_map(|reassignment| &reassignment.adding_replicas);
                    let is_added = adding
                        .any(|id| partition.replica_nodes.contains(id) && !partition.isr_nodes.contains(id));
                    state.partitions.push(PartitionState {
                        topic: name.to_owned(),
                        index: partition.partition_index,
                        leader: Some(state.node(partition.leader_id))
                            .filter(|id| state.is_up(*id))
                            .unwrap_or(-1),
                        expected_isr: partition.replica_nodes.len() - usize::from(is_added),
                        replicas: partition.replica_nodes.iter().map(|id| state.node(*id)).collect(),
                        in_sync,
                        min_isr: min_isr
                            .get(name)
                            .map_or(1, |min_isr| partition.replica_nodes.len().min(*min_isr)),
                    });
                }
            }
        }
        Ok(state)
    }

    fn apply_quorum(&mut self, quorum: &QuorumPartitionResult) {
        let members = || {
            quorum
                .current_voters
                .iter()
                .map(|member| (member, true))
                .chain(quorum.observers.iter().map(|member| (member, false)))
        };
        self.version = quorum.cluster_version.max(version::OLDEST.into());
        let known: Vec<i32> = members().map(|(member, _)| self.node(member.replica_id)).collect();
        for ((member, is_voter), id) in members().zip(&known) {
            let node = self.nodes.entry(*id).or_default();
            (node.is_voter_only, node.directory, node.max_version) =
                (member.is_voter_only, member.replica_directory_id, member.max_cluster_version);
            (node.is_voter, node.is_leaving, node.lacks_disk) =
                (is_voter, member.is_leaving, member.is_disk_lost);
            node.address = node
                .address
                .take()
                .or_else(|| (!member.address.is_empty()).then(|| member.address.to_string()));
        }
        self.nodes.retain(|id, node| node.is_up || known.contains(id));
    }

    pub(super) fn check_node(&self, id: i32) -> Result<(), CliError> {
        let not_found =
            || CliError::Usage(format!("node {id} does not exist; see `corelane cluster status`"));
        self.nodes.get(&id).map(drop).ok_or_else(not_found)
    }

    /// Describes a node removal or reassignment that is in progress, if any.
    pub(super) fn operation_in_progress(&self) -> Option<String> {
        let leaving = self
            .nodes
            .iter()
            .find(|(_, node)| node.is_leaving)
            .and_then(|(id, _)| self.removal_progress(*id));
        leaving.or_else(|| {
            (self.reassigning > 0)
                .then(|| format!("{} being reassigned", pluralize(self.reassigning, "partition")))
        })
    }

    /// Describes the remaining work of removing a node. Returns `None` once the node is gone.
    pub(super) fn removal_progress(&self, id: i32) -> Option<String> {
        let replicas = self.partitions.iter().filter(|partition| partition.replicas.contains(&id)).count();
        let delay_reason = self.worst_problem().map_or_else(
            || "; the rate is limited by leader.replication.throttled.rate, if set".to_owned(),
            |problem| format!("; {problem}"),
        );
        self.nodes.get(&id).map(|_| {
            format!(
                "node {id} is being removed and has {} left{delay_reason}",
                pluralize(replicas, "replica")
            )
        })
    }

    fn is_up(&self, id: i32) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.is_up)
    }

    /// Describes the partitions that match `predicate` by their count and the first one. Returns `None` if
    /// none match.
    fn describe_matching(&self, predicate: impl Fn(&PartitionState) -> bool) -> Option<String> {
        let mut matching = self.partitions.iter().filter(|partition| predicate(partition));
        let first = matching.next().map(|first| format!("{}-{}", first.topic, first.index))?;
        Some(match matching.count() {
            0 => format!("partition {first}"),
            more => format!("{} partitions ({first}, ...)", more + 1),
        })
    }

    /// Returns the most severe health problem, or `None` if the cluster is healthy.
    pub(super) fn worst_problem(&self) -> Option<String> {
        if self.controller.is_none() {
            return Some(
                "no controller: a majority of the voters must be up and able to reach each other".to_owned(),
            );
        }
        let down =
            || self.nodes.iter().find(|(_, node)| !node.is_up).map(|(id, _)| format!("node {id} is down"));
        let describe = |prefix: &str, predicate: &dyn Fn(&PartitionState) -> bool| {
            self.describe_matching(predicate).map(|partitions| format!("{prefix} {partitions}"))
        };
        describe("no leader for", &|partition| partition.leader < 0)
            .or_else(|| {
                describe("acks=all writes are rejected (below min.insync.replicas) by", &|partition| {
                    partition.in_sync.len() < partition.min_isr
                })
            })
            .or_else(down)
            .or_else(|| {
                let (id, _) = self.nodes.iter().find(|(_, node)| node.rejects_writes)?;
                Some(format!("node {id} is rejecting writes; run `corelane status` for details"))
            })
            .or_else(|| {
                describe("under-replicated:", &|partition| partition.in_sync.len() < partition.expected_isr)
            })
    }

    /// Returns the reason why stopping node `id` is unsafe, or `None` if it is safe. At least half of each
    /// partition's replicas must remain in sync, so that a leader election succeeds whichever replicas are in
    /// the ISR.
    pub(super) fn stop_blocker(&self, id: i32) -> Option<String> {
        if self.controller.is_none() {
            return self.worst_problem();
        }
        let voters = || self.nodes.iter().filter(|(_, node)| node.is_voter);
        let (total, remaining) =
            (voters().count(), voters().filter(|(other, node)| **other != id && node.is_up).count());
        if remaining <= total / 2 {
            return Some(format!(
                "only {remaining} of {} would remain, which is not a majority",
                pluralize(total, "voter")
            ));
        }
        if let Some(partitions) = self
            .describe_matching(|partition| partition.replicas.len() == 1 && partition.in_sync.contains(&id))
        {
            return Some(format!(
                "it has the only replica of {partitions}; add replicas with `corelane cluster balance \
                 --replicas 3`"
            ));
        }
        let stays =
            |other: &&i32| **other != id && self.nodes.get(other).is_some_and(|node| !node.rejects_writes);
        let falls_below = |partition: &PartitionState, needed: usize| {
            partition.in_sync.contains(&id) && partition.in_sync.iter().filter(stays).count() < needed
        };
        let leaderless =
            self.describe_matching(|partition| falls_below(partition, partition.replicas.len().div_ceil(2)));
        let below_min_isr = || self.describe_matching(|partition| falls_below(partition, partition.min_isr));
        leaderless
            .map(|partitions| format!("fewer than half of the replicas of {partitions} would be in sync"))
            .or_else(|| {
                below_min_isr().map(|partitions| {
                    format!("{partitions} would fall below min.insync.replicas and reject acks=all writes")
                })
            })
    }

    fn role(&self, id: i32) -> &'static str {
        match (self.controller == Some(id), self.nodes[&id].is_voter) {
            (true, _) => "controller",
            (false, true) => "voter",
            (false, false) => "observer",
        }
    }

    pub(super) fn json(&self) -> Value {
        let nodes = self.nodes.iter().map(|(id, node)| {
            json!({
                "node": id,
                "address": node.address,
                "rack": node.rack,
                "up": node.is_up,
                "leaving": node.is_leaving,
                "role": self.role(*id),
                "leads": self.partitions.iter().filter(|partition| partition.leader == *id).count(),
                "replicas": self.partitions.iter().filter(|partition| partition.replicas.contains(id)).count(),
                "in_sync": self.partitions.iter().filter(|partition| partition.in_sync.contains(id)).count(),
            })
        });
        let partitions = self.partitions.iter().map(|partition| {
            let leader = (partition.leader >= 0).then_some(partition.leader);
            json!({ "topic": partition.topic, "partition": partition.index, "leader": leader, "replicas": partition.replicas, "in_sync": partition.in_sync })
        });
        let mut status = json!({ "cluster": self.id, "version": self.version, "problem": self.worst_problem(), "moving": self.reassigning });
        (status["nodes"], status["partitions"]) = (nodes.collect(), partitions.collect());
        status
    }

    pub(super) fn print(&self, out: &mut impl Write) -> Result<(), CliError> {
        let version =
            if self.nodes.len() > 1 { format!(", cluster version {}", self.version) } else { String::new() };
        writeln!(out, "cluster {}, {}{version}", self.id, pluralize(self.nodes.len(), "node"))?;
        let count = |predicate: &dyn Fn(&PartitionState) -> bool| {
            self.partitions.iter().filter(|partition| predicate(partition)).count()
        };
        for (id, node) in &self.nodes {
            let role = self.role(*id);
            let (liveness, detail) = match node {
                Node { lacks_disk: true, .. } => ("DOWN", "; awaiting disk replacement"),
                Node { is_up: false, is_reachable: true, .. } => {
                    ("OUT", "; running, but fenced or without a controller")
                }
                Node { is_up: false, .. } => ("DOWN", ""),
                Node { .. } => ("up", ""),
            };
            let (address, leaving) = (
                node.address.as_deref().unwrap_or("-"),
                if node.is_leaving { "; being removed" } else { "" },
            );
            let rack = node.rack.as_ref().map(|rack| format!("; rack {rack}")).unwrap_or_default();
            let supports = if node.max_version > self.version {
                format!("; supports cluster version {}", node.max_version)
            } else {
                String::new()
            };
            let voter_only = if node.is_voter_only { "; voter only" } else { "" };
            let (leads, in_sync) = (
                count(&|partition| partition.leader == *id),
                count(&|partition| partition.in_sync.contains(id)),
            );
            writeln!(
                out,
                "{id:>3}  {address:<21}  {liveness:<4}  {role:<10}  leader of {leads}, in ISR of \
                 {in_sync}{rack}{voter_only}{supports}{detail}{leaving}"
            )?;
        }
        Ok(writeln!(
            out,
            "{}: {} without a leader, {} under-replicated, {} below min.insync.replicas, {} being \
             reassigned",
            pluralize(self.partitions.len(), "partition"),
            count(&|partition| partition.leader < 0),
            count(&|partition| partition.in_sync.len() < partition.expected_isr),
            count(&|partition| partition.in_sync.len() < partition.min_isr),
            self.reassigning,
        )?)
    }
}

/// Fetches `min.insync.replicas` by topic, omitting topics that have been deleted in the meantime. For the
/// offsets topic, only a topic-level override counts.
fn fetch_min_isr<'a>(
    cluster: &mut Cluster,
    topics: impl Iterator<Item = &'a MetadataResponseTopic>,
) -> Result<BTreeMap<String, usize>, CliError> {
    let resource = |topic: &MetadataResponseTopic| DescribeConfigsResource {
        resource_type: RESOURCE_TOPIC,
        resource_name: topic.name.clone().unwrap_or_default(),
        configuration_keys: Some(vec![Str::from_static("min.insync.replicas")]),
    };
    let request = DescribeConfigsRequest { resources: topics.map(resource).collect(), ..Default::default() };
    let results = cluster.bootstrap().call(&request)?.results;
    results.iter().try_for_each(|result| permissions::check(result.error_code))?;
    let found = results.iter().filter_map(|result| {
        let name = &result.resource_name;
        let config = result
            .configs
            .first()
            .filter(|config| config.config_source == SOURCE_TOPIC || **name != *OFFSETS_TOPIC)?;
        Some((name.to_string(), config.value.as_deref()?.parse().ok()?))
    });
    Ok(found.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a cluster with one partition and five nodes, of which the first three are voters.
    fn cluster_state(down: &[i32], replicas: usize, in_sync: &[i32], min_isr: usize) -> ClusterState {
        let node = |id| (id, Node { is_up: !down.contains(&id), is_voter: id <= 3, ..Node::default() });
        let in_sync = in_sync.iter().copied().collect();
        let partitions = vec![PartitionState {
            topic: "t".to_owned(),
            index: 0,
            leader: 4,
            expected_isr: replicas,
            replicas: vec![0; replicas],
            in_sync,
            min_isr,
        }];
        ClusterState {
            controller: Some(1),
            nodes: (1..=5).map(node).collect(),
            partitions,
            ..ClusterState::default()
        }
    }

    #[test]
    fn node_can_stop_only_if_quorum_and_partitions_stay_available() {
        let stoppable = |down: &[i32], (replicas, in_sync, min_isr)| {
            let state = cluster_state(down, replicas, in_sync, min_isr);
            (1..=5).filter(|id| state.stop_blocker(*id).is_none()).collect::<Vec<_>>()
        };
        assert_eq!(stoppable(&[], (3, &[3, 4, 5], 2)), [1, 2, 3, 4, 5]);
        assert_eq!(stoppable(&[2], (3, &[3, 4, 5], 2)), [2, 4, 5], "the other voters are needed");
        assert_eq!(stoppable(&[], (3, &[4, 5], 1)), [1, 2, 3], "one replica is out of sync");
        assert_eq!(stoppable(&[], (3, &[3, 4, 5], 3)), [1, 2]);
        assert_eq!(stoppable(&[], (2, &[4, 5], 1)), [1, 2, 3, 4, 5]);
        assert_eq!(stoppable(&[], (1, &[4], 1)), [1, 2, 3, 5], "node 4 has the only replica");
        let mut failed = cluster_state(&[], 3, &[3, 4, 5], 1);
        failed.nodes.get_mut(&5).unwrap().rejects_writes = true;
        assert_eq!([4, 5].map(|id| failed.stop_blocker(id).is_none()), [false, true]);
        assert!(failed.worst_problem().unwrap().starts_with("node 5 is rejecting writes"));
    }
}
