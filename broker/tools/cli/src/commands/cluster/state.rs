//! A snapshot of cluster health as a client sees it: node liveness, replica state, and whether a node can be
//! stopped safely.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::panic::resume_unwind;
use std::thread;
use std::time::Duration;

use broker_client::cluster::{self, Cluster, IfMissing, PAGE_PARTITIONS, node_status};
use broker_client::configs::RESOURCE_TOPIC;
use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::output::pluralize;
use broker_config::broker_ids::IDS_PER_NODE;
use broker_config::topic_config::{self, DURABILITY, Overrides};
use broker_metrics::health::{Facts, NodeFacts, NodeState, PartitionFacts, PartitionTallies, StorageFaults};
use serde_json::{Value, json};
use wire::kafka::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use wire::kafka::describe_log_dirs::DescribeLogDirsRequest;
use wire::kafka::describe_quorum::{
    DescribeQuorumRequest, QuorumPartition, QuorumPartitionResult, QuorumTopic,
};
use wire::kafka::list_partition_reassignments::{
    ListPartitionReassignmentsRequest, OngoingPartitionReassignment,
};
use wire::kafka::metadata::{ListingRequest, MetadataResponseBroker, MetadataResponseTopic};
use wire::kafka::{Str, Uuid};
use wire_client::brokers;

use super::permissions;
use super::replication::{self, ReplicationStatus};
use crate::commands::disks;

const MIN_ISR: &str = "min.insync.replicas";
const TOPICS_PER_REQUEST: usize = 1_000;
/// A node that does not respond within this time is considered down.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// The state of a cluster at one point in time.
#[derive(Debug, Default)]
pub(crate) struct ClusterState {
    pub(crate) id: String,
    /// The cluster version, or 0 for a standalone node and for Kafka.
    pub(crate) version: i16,
    /// The first broker ID of each node that runs with `listen=direct`.
    direct: BTreeSet<i32>,
    controller: Option<i32>,
    pub(crate) nodes: BTreeMap<i32, Node>,
    /// The brokers in order of ID. A fenced node is represented by its first broker.
    pub(crate) brokers: Vec<Broker>,
    /// In a large cluster, one entry can stand for many partitions. See [`Self::count`].
    pub(crate) partitions: Vec<PartitionState>,
    pub(crate) replication: ReplicationStatus,
    /// Number of partitions that are being reassigned.
    reassigning: usize,
    /// Why the state is incomplete, if ACLs hide a part of it.
    denied: Option<String>,
    /// The error if no node could be reached at its advertised address, although the bootstrap server responded.
    advertised_failure: Option<CliError>,
}

/// A broker: a node or, with `listen=direct`, one of its shards.
#[derive(Debug)]
pub(crate) struct Broker {
    pub(crate) id: i32,
    pub(crate) node: i32,
    pub(crate) address: String,
    pub(crate) is_fenced: bool,
}

/// A node's response to being asked directly.
struct Probe {
    /// `None` if the node does not describe the quorum to this user.
    quorum: Option<QuorumPartitionResult>,
    has_controller: bool,
    rejects_writes: bool,
    replication: Option<broker_operations::replication::NodeStatus>,
}

#[derive(Debug, Default)]
#[allow(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(crate) struct Node {
    /// The advertised address or, for a fenced node, its inter-broker address.
    pub(crate) address: Option<String>,
    pub(crate) rack: Option<String>,
    /// Whether the node responded to this command.
    is_reachable: bool,
    /// Whether the metadata lists the node as a live broker.
    is_listed: bool,
    is_leaving: bool,
    lacks_disk: bool,
    /// Whether the node's disk is full or has failed. Such a node remains in the ISR of idle partitions.
    rejects_writes: bool,
    /// Whether the node responded to this command, knows a controller, and is not stopping.
    pub(crate) is_up: bool,
    /// Whether a disk has failed a probe, which only `may-stop` makes.
    pub(crate) is_hung: bool,
    pub(crate) is_voter: bool,
    pub(crate) is_voter_only: bool,
    pub(crate) directory: Uuid,
    /// The highest cluster version that the node supports, or 0 if unknown.
    max_version: i16,
}

/// The replication state of one partition.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(crate) struct PartitionState {
    pub(crate) topic: String,
    pub(crate) index: i32,
    pub(crate) is_internal: bool,
    pub(crate) is_async: bool,
    pub(crate) has_async_replication: bool,
    /// Whether the topic is known to be a memory topic, whose records are not expected to outlive their node.
    pub(crate) is_in_memory: bool,
    /// The number of other partitions that are in the same state and are not listed.
    similar: usize,
    /// The leader's node, or -1 if there is no leader or its node is not up.
    pub(crate) leader: i32,
    pub(crate) leader_broker: Option<i32>,
    /// The nodes with a replica, preferred leader first.
    pub(crate) replicas: Vec<i32>,
    /// The ISR members whose nodes are up.
    in_sync: BTreeSet<i32>,
    /// The expected ISR size. A replica that a reassignment is still adding does not count as missing.
    pub(crate) expected_isr: usize,
    /// `min.insync.replicas`, capped at the number of replicas.
    min_isr: usize,
}

impl Node {
    /// Returns "up", "down", or "out" for a node that is running but is fenced, stopping or without a controller.
    pub(crate) fn liveness(&self) -> &'static str {
        match self {
            Self { is_up: true, lacks_disk: false, .. } => "up",
            Self { is_reachable: true, lacks_disk: false, .. } => "out",
            Self { .. } => "down",
        }
    }
}

impl Probe {
    fn fetch(address: &str) -> Result<Self, CliError> {
        let mut connection = Connection::open_with_timeout(address, NODE_TIMEOUT)?;
        let quorum = describe_quorum(&mut connection)?;
        let has_controller = match &quorum {
            Some(quorum) => quorum.leader_id >= 0,
            None => node_status(&mut connection)?.is_none_or(|status| status.has_controller),
        };
        let request = DescribeLogDirsRequest { topics: Some(Vec::new()), ..Default::default() };
        let dirs = connection.call(&request).unwrap_or_default().results;
        let rejects_writes = dirs.iter().any(|dir| {
            dir.error_code != 0 && !disks::is_offline(dir, &dirs) && !cluster::is_nested_failure(dir, &dirs)
        });
        let may_ask = has_controller && quorum.is_some();
        let replication = may_ask.then(|| replication::fetch_node_status(&mut connection)).flatten();
        Ok(Self { quorum, has_controller, rejects_writes, replication })
    }

    /// Orders nodes by how current their metadata is.
    fn rank(&self) -> impl Ord + use<> {
        (self.has_controller, self.quorum.as_ref().map(|quorum| quorum.high_watermark))
    }
}

impl ClusterState {
    /// Queries every node directly, because a node that has just failed or is partitioned is not fenced yet.
    /// Returns the address of the node with the newest metadata.
    fn probe_nodes(&mut self, seed: &mut Cluster) -> Result<Option<String>, CliError> {
        let metadata = seed.metadata(Some(&[]), IfMissing::Fail)?;
        let members = describe_quorum(seed.bootstrap())?
            .into_iter()
            .flat_map(|quorum| quorum.current_voters.into_iter().chain(quorum.observers));
        self.direct = members.filter(|member| member.is_direct).map(|member| member.replica_id).collect();
        let mut addresses = BTreeMap::new();
        for broker in &metadata.brokers {
            let (id, rack) = (self.node(broker.node_id), broker.rack.as_deref().map(str::to_owned));
            let address = addresses.entry(id).or_insert_with(|| brokers::address(&broker.host, broker.port));
            self.nodes.entry(id).or_insert(Node { address: Some(address.clone()), rack, ..Node::default() });
        }
        // Ask all nodes at once, so that the timeouts of several dead nodes do not add up.
        let probes: Vec<_> = thread::scope(|scope| {
            let threads: Vec<_> =
                addresses.values().map(|address| scope.spawn(|| Probe::fetch(address))).collect();
            threads
                .into_iter()
                .map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)))
                .collect()
        });
        let (mut newest, mut failure): (Option<(String, Probe)>, _) = (None, None);
        for ((id, address), probe) in addresses.into_iter().zip(probes) {
            let Ok(probe) = probe.map_err(|error| failure = Some(error)) else { continue };
            let node = self.nodes.entry(id).or_default();
            let is_stopping = probe.replication.is_some_and(|status| status.is_stopping);
            (node.is_reachable, node.is_up, node.rejects_writes) =
                (true, probe.has_controller && !is_stopping, probe.rejects_writes);
            self.replication.nodes.extend(probe.replication.map(|status| (id, status)));
            if newest.as_ref().is_none_or(|(_, known)| known.rank() < probe.rank()) {
                newest = Some((address, probe));
            }
        }
        let Some((address, Probe { quorum, has_controller, .. })) = newest else {
            self.advertised_failure = failure.map(|error| seed.blame_advertised_address(error));
            return Ok(None);
        };
        let controller = quorum.as_ref().map_or(metadata.controller_id, |quorum| quorum.leader_id);
        self.controller = has_controller.then(|| self.node(controller));
        quorum.inspect(|quorum| self.apply_quorum(quorum));
        Ok(Some(address))
    }

    /// Returns the node ID for a broker ID.
    fn node(&self, broker: i32) -> i32 {
        let node = broker / IDS_PER_NODE as i32;
        if broker >= 0 && self.direct.contains(&(node * IDS_PER_NODE as i32)) { node } else { broker }
    }

    /// Returns the first broker ID of a node.
    pub(crate) fn broker(&self, node: i32) -> i32 {
        node.checked_mul(IDS_PER_NODE as i32).filter(|first| self.direct.contains(first)).unwrap_or(node)
    }

    /// Returns the highest cluster version that any node supports, if it is above the cluster's version.
    pub(crate) fn newer_version(&self) -> Option<i16> {
        self.nodes.values().map(|node| node.max_version).max().filter(|newest| *newest > self.version)
    }

    /// Fetches the cluster state, in which similar partitions may be summarized.
    pub(crate) fn fetch(server: &str) -> Result<Self, CliError> {
        let state = Self::fetch_with(server, true, |_, _| true)?;
        state.check_complete().map(|()| state)
    }

    /// Like [`Self::fetch`], but with an entry for each partition.
    pub(crate) fn fetch_every_partition(server: &str) -> Result<Self, CliError> {
        let state = Self::fetch_with(server, false, |_, _| true)?;
        state.check_complete().map(|()| state)
    }

    /// Returns the number of partitions whose state matches `predicate`.
    pub(crate) fn count(&self, predicate: impl Fn(&PartitionState) -> bool) -> usize {
        let matching = self.partitions.iter().filter(|partition| predicate(partition));
        matching.map(|partition| 1 + partition.similar).sum()
    }

    /// Fails if ACLs hide a part of the cluster from this user.
    pub(crate) fn check_complete(&self) -> Result<(), CliError> {
        self.denied.clone().map_or(Ok(()), |reason| Err(CliError::AccessDenied(reason)))
    }

    /// Records a permission error instead of returning it.
    fn tolerate_denial<T: Default>(&mut self, result: Result<T, CliError>) -> Result<T, CliError> {
        result.or_else(|error| match error {
            CliError::AccessDenied(reason) => {
                self.denied = Some(reason);
                Ok(T::default())
            }
            other => Err(other),
        })
    }

    /// Fetches enough state to report current health, but not to predict the effect of stopping a node.
    /// Fetching `min.insync.replicas` is the slowest step, so it is done only for under-replicated topics.
    ///
    /// The state may be [incomplete](Self::check_complete).
    pub(crate) fn fetch_for_status(server: &str) -> Result<Self, CliError> {
        let mut state = Self::fetch_with(server, true, |state, topic| {
            state.has_controller()
                && topic.partitions.iter().any(|partition| {
                    partition.isr_nodes.iter().filter(|id| state.is_up(state.node(**id))).count()
                        < partition.replica_nodes.len()
                })
        })?;
        state.advertised_failure.take().map_or(Ok(state), Err)
    }

    fn fetch_with(
        server: &str,
        summarize: bool,
        needs_settings: fn(&Self, &MetadataResponseTopic) -> bool,
    ) -> Result<Self, CliError> {
        let (mut seed, mut state) = (Cluster::connect(server)?, Self::default());
        let mut cluster =
            state.probe_nodes(&mut seed)?.map_or(Ok(seed), |address| Cluster::connect(&address))?;
        let moving = cluster
            .bootstrap()
            .call(&ListPartitionReassignmentsRequest { topics: None, ..Default::default() })?;
        state.tolerate_denial(permissions::check(moving.error_code))?;
        let moving = moving.topics.iter().flat_map(|topic| {
            topic.partitions.iter().map(|partition| ((&*topic.name, partition.partition_index), partition))
        });
        let moving: BTreeMap<_, _> = moving.collect();
        state.reassigning = moving.len();
        let mut listing = ListingRequest { partitions_max: PAGE_PARTITIONS, summarize, ..Default::default() };
        loop {
            let mut metadata = cluster.list_topics(&listing)?;
            state.tolerate_denial(permissions::check_none_hidden(&mut cluster, &metadata))?;
            // The partitions of a view are those of its source, and must not be counted or moved twice.
            metadata.topics.retain(|topic| !topic.is_view);
            if listing.first_name.is_empty() {
                metadata.cluster_id.as_deref().unwrap_or("(no ID)").clone_into(&mut state.id);
                state.apply_brokers(&metadata.brokers);
            }
            for topics in metadata.topics.chunks(TOPICS_PER_REQUEST) {
                let settings =
                    fetch_settings(&mut cluster, topics.iter().filter(|topic| needs_settings(&state, topic)));
                let settings = state.tolerate_denial(settings)?;
                state.add_partitions(topics, &settings, &moving);
            }
            listing.first_name = metadata.listing.next_name;
            if listing.first_name.is_empty() {
                if !state.replication.nodes.is_empty() && state.count(|partition| partition.leader < 0) > 0 {
                    state.replication.fetch_elections(cluster.bootstrap());
                }
                return Ok(state);
            }
        }
    }

    fn add_partitions(
        &mut self,
        topics: &[MetadataResponseTopic],
        settings: &BTreeMap<String, Overrides>,
        moving: &BTreeMap<(&str, i32), &OngoingPartitionReassignment>,
    ) {
        for topic in topics {
            let name = topic.name.as_deref().unwrap_or_default();
            let settings = settings.get(name);
            let min_isr = settings.and_then(|settings| settings.get(MIN_ISR)?.parse::<usize>().ok());
            for partition in &topic.partitions {
                let in_sync = partition
                    .isr_nodes
                    .iter()
                    .map(|id| self.node(*id))
                    .filter(|id| self.is_up(*id))
                    .collect();
                let mut adding = moving
                    .get(&(name, partition.partition_index))
                    .into_iter()
                    .flat_map(|reassignment| &reassignment.adding_replicas);
                let is_added = adding
                    .any(|id| partition.replica_nodes.contains(id) && !partition.isr_nodes.contains(id));
                let leader_broker = Some(partition.leader_id).filter(|id| self.is_up(self.node(*id)));
                self.partitions.push(PartitionState {
                    topic: name.to_owned(),
                    index: partition.partition_index,
                    is_internal: topic.is_internal,
                    is_async: topic.is_async,
                    has_async_replication: topic.has_async_replication,
                    is_in_memory: topic.is_in_memory || settings.is_some_and(topic_config::is_in_memory),
                    similar: partition.similar_count.max(0) as usize,
                    leader: leader_broker.map_or(-1, |id| self.node(id)),
                    leader_broker,
                    expected_isr: partition.replica_nodes.len() - usize::from(is_added),
                    replicas: partition.replica_nodes.iter().map(|id| self.node(*id)).collect(),
                    in_sync,
                    min_isr: min_isr.map_or(1, |min_isr| partition.replica_nodes.len().min(min_isr)),
                });
            }
        }
    }

    fn apply_brokers(&mut self, listed: &[MetadataResponseBroker]) {
        for broker in listed {
            let (id, node) = (broker.node_id, self.node(broker.node_id));
            self.nodes.entry(node).and_modify(|node| node.is_listed = true);
            self.brokers.push(Broker {
                id,
                node,
                address: brokers::address(&broker.host, broker.port),
                is_fenced: false,
            });
        }
        self.nodes.values_mut().for_each(|node| node.is_up &= node.is_listed);
        for (id, node) in self.nodes.iter().filter(|(_, node)| !node.is_listed) {
            let address = node.address.clone().unwrap_or_else(|| "an unknown address".to_owned());
            self.brokers.push(Broker { id: self.broker(*id), node: *id, address, is_fenced: true });
        }
        self.brokers.sort_by_key(|broker| broker.id);
    }

    fn apply_quorum(&mut self, quorum: &QuorumPartitionResult) {
        let members = || {
            quorum
                .current_voters
                .iter()
                .map(|member| (member, true))
                .chain(quorum.observers.iter().map(|member| (member, false)))
        };
        self.version = quorum.cluster_version;
        let known: Vec<i32> = members().map(|(member, _)| self.node(member.replica_id)).collect();
        for ((member, is_voter), id) in members().zip(&known) {
            // The quorum of a Kafka cluster includes controllers that are not brokers.
            if quorum.cluster_version == 0 && member.address.is_empty() && !self.nodes.contains_key(id) {
                continue;
            }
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

    pub(crate) fn check_node(&self, id: i32) -> Result<(), CliError> {
        let not_found =
            || CliError::Usage(format!("node {id} does not exist; see `corelane cluster status`"));
        self.nodes.get(&id).map(drop).ok_or_else(not_found)
    }

    /// Describes a node removal or reassignment that is in progress, if any.
    pub(crate) fn operation_in_progress(&self) -> Option<String> {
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
    pub(crate) fn removal_progress(&self, id: i32) -> Option<String> {
        let replicas = self.count(|partition| partition.replicas.contains(&id));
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
        let first = self.partitions.iter().find(|partition| predicate(partition))?;
        let first = format!("{}-{}", first.topic, first.index);
        Some(match self.count(predicate) {
            1 => format!("partition {first}"),
            count => format!("{count} partitions ({first}, ...)"),
        })
    }

    pub(crate) fn has_controller(&self) -> bool {
        self.controller.is_some()
    }

    /// Returns the first broker ID of the controller.
    pub(crate) fn controller_broker(&self) -> Option<i32> {
        self.controller.map(|node| self.broker(node))
    }

    /// Returns the facts about nodes and replicas. A [survey](super::survey) adds corruption and settings.
    pub(crate) fn facts(&self) -> Facts {
        let node_facts = |(id, node): (&i32, &Node)| NodeFacts {
            id: *id,
            state: match node {
                Node { is_up: true, .. } => NodeState::Up,
                Node { is_reachable: true, .. } => NodeState::Out,
                Node { is_listed: true, address: Some(address), .. } if self.has_controller() => {
                    NodeState::Unreachable(address.clone())
                }
                Node { .. } => NodeState::Down,
            },
            storage: StorageFaults {
                rejects_writes: node.rejects_writes.then(|| "see `corelane status` for the cause".to_owned()),
                ..StorageFaults::default()
            },
            offline_disks: Vec::new(),
            settings: Vec::new(),
        };
        let accepts_writes = |id: &&i32| self.nodes.get(id).is_some_and(|node| !node.rejects_writes);
        let mut partitions = PartitionTallies::default();
        for partition in &self.partitions {
            let facts = PartitionFacts {
                has_leader: partition.leader >= 0,
                in_sync: partition.in_sync.len(),
                writable: partition.in_sync.iter().filter(accepts_writes).count(),
                expected_isr: partition.expected_isr,
                min_isr: partition.min_isr,
            };
            partitions.add_with_similar(&partition.topic, partition.index, facts, partition.similar);
        }
        Facts {
            has_controller: self.has_controller(),
            nodes: self.nodes.iter().map(node_facts).collect(),
            partitions,
            election_waits: self.replication.describe_elections(),
            ..Facts::default()
        }
    }

    /// Returns the most severe problem with nodes or replicas. Configuration drift is not one, because it is
    /// expected between the steps of a rolling restart.
    pub(crate) fn worst_problem(&self) -> Option<String> {
        self.facts().assess().problems.into_iter().next().map(|problem| problem.text)
    }

    /// Returns the reason why stopping node `id` is unsafe, or `None` if it is safe. At least half of each
    /// partition's replicas must remain in sync, so that a leader election succeeds whichever replicas are in
    /// the ISR.
    pub(crate) fn stop_blocker(&self, id: i32, ignores_permanent: bool) -> Option<String> {
        if self.controller.is_none() {
            return self.worst_problem();
        }
        let voters = || self.nodes.iter().filter(|(_, node)| node.is_voter);
        let others = || voters().filter(|(other, _)| **other != id);
        let remaining = others().filter(|(_, node)| node.is_up && !node.is_hung).count();
        let (total, are_others_up) = (voters().count(), remaining == others().count());
        if remaining <= total / 2 && !(ignores_permanent && are_others_up) {
            return Some(format!(
                "only {remaining} of {} would remain, which is not a majority",
                pluralize(total, "voter")
            ));
        }
        let is_affected =
            |partition: &PartitionState| partition.in_sync.contains(&id) && !partition.is_in_memory;
        if let Some(partitions) =
            self.describe_matching(|partition| partition.replicas.len() == 1 && is_affected(partition))
            && !ignores_permanent
        {
            return Some(format!(
                "it has the only replica of {partitions}; add replicas with `corelane cluster balance \
                 --replicas 3`"
            ));
        }
        let is_writable = |node: &Node| !node.rejects_writes && !node.is_hung;
        let stays = |other: &&i32| **other != id && self.nodes.get(other).is_some_and(is_writable);
        let falls_below = |partition: &PartitionState, needed: usize| {
            let needed = needed.min(partition.replicas.len().saturating_sub(usize::from(ignores_permanent)));
            is_affected(partition) && partition.in_sync.iter().filter(stays).count() < needed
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

    pub(crate) fn json(&self) -> Value {
        let nodes = self.nodes.iter().map(|(id, node)| {
            json!({
                "node": id,
                "address": node.address,
                "rack": node.rack,
                "up": node.is_up,
                "state": node.liveness(),
                "leaving": node.is_leaving,
                "role": self.role(*id),
                "leads": self.has_controller().then(|| self.count(|partition| partition.leader == *id)),
                "replicas": self.count(|partition| partition.replicas.contains(id)),
                "in_sync": node.is_up.then(|| self.count(|partition| partition.in_sync.contains(id))),
                "catching_up": self.replication.catching_up(*id),
                "waiting_elections": self.replication.waiting_elections(*id),
            })
        });
        let partitions = self.partitions.iter().map(|partition| {
            let leader = (partition.leader >= 0).then_some(partition.leader);
            json!({ "topic": partition.topic, "partition": partition.index, "leader": leader, "replicas": partition.replicas, "in_sync": partition.in_sync })
        });
        let mut status = json!({ "cluster": self.id, "version": self.version, "controller": self.controller, "moving": self.reassigning });
        (status["nodes"], status["partitions"]) = (nodes.collect(), partitions.collect());
        status["loss_reports"] = self.replication.loss_reports().into();
        status["partitions_omitted"] = (self.count(|_| true) - self.partitions.len()).into();
        status
    }

    pub(crate) fn print(&self, out: &mut impl Write) -> Result<(), CliError> {
        let version = if self.nodes.len() > 1 && self.version > 0 {
            format!(", cluster version {}", self.version)
        } else {
            String::new()
        };
        writeln!(out, "cluster {}, {}{version}", self.id, pluralize(self.nodes.len(), "node"))?;
        for (id, node) in &self.nodes {
            let role = self.role(*id);
            let liveness = if node.is_up { "up".to_owned() } else { node.liveness().to_uppercase() };
            let detail = match node {
                Node { lacks_disk: true, .. } => "; awaiting disk replacement",
                _ if self.replication.nodes.get(id).is_some_and(|status| status.is_stopping) => "; stopping",
                Node { is_up: false, is_reachable: true, .. } => {
                    "; running, but fenced or without a controller"
                }
                Node { .. } => "",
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
            let remarks = self.replication.describe_node(*id);
            // Clients are not told which ISRs a fenced node is still in.
            let replicas = if node.is_up {
                let leads = self.count(|partition| partition.leader == *id);
                format!(
                    "leader of {leads}, in ISR of {}",
                    self.count(|partition| partition.in_sync.contains(id))
                )
            } else {
                format!("replica of {}", self.count(|partition| partition.replicas.contains(id)))
            };
            writeln!(
                out,
                "{id:>3}  {address:<21}  {liveness:<4}  {role:<10}  {replicas}{remarks}{rack}{voter_only}{supports}{detail}{leaving}"
            )?;
        }
        let (partitions, tallies) = (pluralize(self.count(|_| true), "partition"), self.facts().partitions);
        if !self.has_controller() {
            return Ok(writeln!(out, "{partitions}: leaders and ISRs are unknown without a controller")?);
        }
        Ok(writeln!(
            out,
            "{partitions}: {} without a leader, {} under-replicated, {} below min.insync.replicas, {} being \
             reassigned",
            tallies.leaderless.count,
            tallies.under_replicated.count,
            tallies.below_min_isr.count,
            self.reassigning,
        )?)
    }
}

/// Returns a node's view of the metadata quorum, or `None` if it does not describe the quorum to this user.
fn describe_quorum(connection: &mut Connection) -> Result<Option<QuorumPartitionResult>, CliError> {
    if !connection.supports::<DescribeQuorumRequest>() {
        return Ok(None);
    }
    let topic = QuorumTopic {
        topic_name: Str::from_static("__cluster_metadata"),
        partitions: vec![QuorumPartition { partition_index: 0 }],
    };
    let topic = connection.call(&DescribeQuorumRequest { topics: vec![topic] })?.topics.pop();
    Ok(topic.and_then(|mut topic| topic.partitions.pop()).filter(|quorum| quorum.error_code == 0))
}

/// Fetches `min.insync.replicas` and `durability` by topic. A topic that was deleted in the meantime has neither.
fn fetch_settings<'a>(
    cluster: &mut Cluster,
    topics: impl Iterator<Item = &'a MetadataResponseTopic>,
) -> Result<BTreeMap<String, Overrides>, CliError> {
    let resource = |topic: &MetadataResponseTopic| DescribeConfigsResource {
        resource_type: RESOURCE_TOPIC,
        resource_name: topic.name.clone().unwrap_or_default(),
        configuration_keys: Some(vec![Str::from_static(MIN_ISR), Str::from_static(DURABILITY)]),
    };
    let request = DescribeConfigsRequest { resources: topics.map(resource).collect(), ..Default::default() };
    let results = cluster.bootstrap().call(&request)?.results;
    results.iter().try_for_each(|result| permissions::check(result.error_code))?;
    let found = results.iter().map(|result| {
        let values = result
            .configs
            .iter()
            .filter_map(|entry| Some((entry.name.to_string(), entry.value.as_deref()?.to_owned())));
        (result.resource_name.to_string(), values.collect())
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
            is_internal: false,
            is_async: false,
            has_async_replication: false,
            is_in_memory: false,
            similar: 0,
            leader: 4,
            leader_broker: Some(4),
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
            (1..=5).filter(|id| state.stop_blocker(*id, false).is_none()).collect::<Vec<_>>()
        };
        assert_eq!(stoppable(&[], (3, &[3, 4, 5], 2)), [1, 2, 3, 4, 5]);
        assert_eq!(stoppable(&[2], (3, &[3, 4, 5], 2)), [2, 4, 5], "the other voters are needed");
        assert_eq!(stoppable(&[], (3, &[4, 5], 1)), [1, 2, 3], "one replica is out of sync");
        assert_eq!(stoppable(&[], (3, &[3, 4, 5], 3)), [1, 2]);
        assert_eq!(stoppable(&[], (2, &[4, 5], 1)), [1, 2, 3, 4, 5]);
        assert_eq!(stoppable(&[], (1, &[4], 1)), [1, 2, 3, 5], "node 4 has the only replica");
        let waits = |state: ClusterState| state.stop_blocker(4, true).is_some();
        assert!(!waits(cluster_state(&[], 1, &[4], 1)) && !waits(cluster_state(&[], 3, &[3, 4, 5], 3)));
        assert!(waits(cluster_state(&[], 3, &[4, 5], 3)), "the third replica can catch up");
        let mut failed = cluster_state(&[], 3, &[3, 4, 5], 1);
        failed.nodes.get_mut(&5).unwrap().rejects_writes = true;
        assert_eq!([4, 5].map(|id| failed.stop_blocker(id, false).is_none()), [false, true]);
        assert!(failed.worst_problem().unwrap().starts_with("node 5 is rejecting writes"));
    }
}
