//! The controller's background reconciliation. Without any client request, it:
//!
//! - advances reassignments;
//! - moves replicas off nodes that are being decommissioned or have long been down;
//! - recreates the partitions of memory topics as soon as their node is fenced;
//! - grows and shrinks the replica sets of internal topics with the cluster;
//! - adds replicas to topics whose replication factor was capped at the number of nodes;
//! - starts unclean elections for topics that allow them;
//! - raises the cluster version once all nodes have supported it for long enough.

use std::collections::{BTreeMap, BTreeSet};

use broker_config::BrokerConfig;
use broker_config::ids::NodeId;
use broker_metadata::image::{MetadataImage, Node, Topic, TopicChange};
use broker_metadata::internal_topic;
use broker_metadata::partition::Partition;
use broker_metadata::reassignment::PartitionChanges;
use broker_metadata::records::Record;
use reactor::Instant;
use tracing::{info, warn};
use wire::kafka::Str;

use super::commands::reassign_partitions::elect_unclean;
use crate::cluster::messages::ControllerState;
use crate::limits::{PARTITIONS_PER_CHANGE, RECONCILE_INTERVAL, UNCLEAN_ELECTION_DELAY};

/// The reconciliation state. Passes are rate-limited, run only after something has changed, and visit only
/// the topics on the [`Worklist`].
#[derive(Default)]
pub(super) struct Reconciler {
    /// The time of the last pass, and the image version and controller state that it saw.
    last_pass: Option<(Instant, u64, ControllerState)>,
    /// When each epoch bump that may lead to an unclean election was first seen, by image version.
    leaderless_since: BTreeMap<u64, Instant>,
    /// `None` until the first pass of this controller.
    worklist: Option<Worklist>,
    is_due: bool,
}

/// The topics that may need reconciliation. Usually these are only the internal topics and the memory topics,
/// even during a failover.
struct Worklist {
    /// The nodes that are long down, have lost their disk or accept no replicas. The list of topics is rebuilt
    /// when these change.
    unfit_nodes: Vec<NodeId>,
    /// The number of nodes that accept replicas. The list is also rebuilt when this changes.
    assignable_nodes: usize,
    topics: BTreeSet<Str>,
}

impl Worklist {
    /// Adds `topic` to the list or removes it, according to its current state.
    fn update(&mut self, topic: &Topic) {
        let min_replicas = self.assignable_nodes.min(topic.wanted_replicas.into());
        let may_need_work = |partition: &Partition| {
            partition.reassignment.is_some()
                || partition.replicas.len() < min_replicas
                || (partition.leader.is_none() && topic.config.unclean_leader_election)
                || partition.replicas.iter().any(|replica| self.unfit_nodes.contains(&replica.node))
                || partition.replicas.iter().all(|replica| !replica.in_sync)
        };
        if topic.internal || topic.config.is_in_memory() || topic.partitions.iter().any(may_need_work) {
            self.topics.insert(topic.name.clone());
        } else {
            self.topics.remove(&topic.name);
        }
    }
}

impl Reconciler {
    /// Updates the worklist. Call this with the changes of every new image.
    pub(super) fn note_changes(&mut self, changes: &[TopicChange]) {
        let Some(worklist) = &mut self.worklist else { return };
        for change in changes {
            match change {
                TopicChange::Created(topic) | TopicChange::Changed { after: topic, .. } => {
                    worklist.update(topic);
                }
                TopicChange::Removed(topic) => drop(worklist.topics.remove(&topic.name)),
            }
        }
    }

    /// Checks whether there is work that needs the proposal lease. `controller_state` is `None` unless this
    /// node is the controller.
    pub(super) fn check(
        &mut self,
        image: &MetadataImage,
        config: &BrokerConfig,
        controller_state: Option<ControllerState>,
    ) {
        let Some(controller_state) = controller_state else { return *self = Self::default() };
        let awaits_unclean =
            self.leaderless_since.values().any(|since| since.elapsed() < 2 * UNCLEAN_ELECTION_DELAY);
        let needs_pass = |(at, version, before): &(Instant, u64, ControllerState)| {
            at.elapsed() >= RECONCILE_INTERVAL
                && (*version != image.version() || *before != controller_state || awaits_unclean)
        };
        if !self.is_due && self.last_pass.as_ref().is_none_or(needs_pass) {
            self.rebuild_worklist_if_stale(image, &controller_state);
            self.is_due = !self.plan(image, config, &controller_state, false).is_empty();
            self.last_pass = Some((reactor::now(), image.version(), controller_state));
        }
    }

    pub(super) fn is_due(&self) -> bool {
        self.is_due
    }

    /// Returns the records of the work that is due. Called while holding the lease.
    pub(super) fn decide(
        &mut self,
        image: &MetadataImage,
        config: &BrokerConfig,
        controller_state: Option<&ControllerState>,
    ) -> Vec<Record> {
        let Some(controller_state) = controller_state.filter(|_| std::mem::take(&mut self.is_due)) else {
            return Vec::new();
        };
        // Check again at the next tick: there may be more work, and these records may never be committed.
        self.last_pass = None;
        self.plan(image, config, controller_state, true)
    }

    fn rebuild_worklist_if_stale(&mut self, image: &MetadataImage, controller_state: &ControllerState) {
        let is_unfit = |node: &&Node| {
            !node.accepts_replicas()
                || !image.has_disk(node.id)
                || controller_state.long_down.contains(&node.id)
        };
        let unfit_nodes: Vec<NodeId> = image.nodes().filter(is_unfit).map(|node| node.id).collect();
        let assignable_nodes = image.assignable_nodes().count();
        let is_current = |worklist: &Worklist| {
            worklist.unfit_nodes == unfit_nodes && worklist.assignable_nodes == assignable_nodes
        };
        if !self.worklist.as_ref().is_some_and(is_current) {
            let worklist =
                self.worklist.insert(Worklist { unfit_nodes, assignable_nodes, topics: BTreeSet::new() });
            image.topics().for_each(|topic| worklist.update(topic));
        }
    }

    fn plan(
        &mut self,
        image: &MetadataImage,
        config: &BrokerConfig,
        controller_state: &ControllerState,
        should_log: bool,
    ) -> Vec<Record> {
        let (mut changes, mut loads) = (PartitionChanges::new(image), ReplicaCounts { image, counts: None });
        let mut removable: Vec<NodeId> =
            image.nodes().filter(|node| node.is_decommissioning()).map(|node| node.id).collect();
        removable.retain(|node| !controller_state.voters.contains(node) && !loads.get().contains_key(node));
        let (before, mut moved, mut forced) = (std::mem::take(&mut self.leaderless_since), 0, Vec::new());
        let names = self.worklist.iter().flat_map(|worklist| &worklist.topics);
        let topics = names.filter_map(|name| image.topic(name));
        let mut memory_loads = memory_partition_counts(topics.clone().map(|topic| &**topic));
        for (topic, partition) in
            topics.flat_map(|topic| topic.partitions.iter().map(move |partition| (topic, partition)))
        {
            let target = if topic.config.is_in_memory() {
                replacement_node(image, partition, &mut memory_loads).map(|node| vec![node])
            } else {
                corrected_target(image, config, controller_state, topic, partition, &mut loads)
            };
            let mut after = target.map(|to| partition.reassigned_to(to));
            moved += usize::from(after.is_some());
            if partition.leader.is_none() && topic.config.unclean_leader_election {
                let since = before.get(&partition.epoch_bump_version).copied().unwrap_or_else(reactor::now);
                if self.leaderless_since.entry(partition.epoch_bump_version).or_insert(since).elapsed()
                    >= UNCLEAN_ELECTION_DELAY
                    && let Some(elected) =
                        elect_unclean(&changes, partition).ok().filter(|result| result != partition)
                {
                    forced.push((&topic.name, partition.index));
                    after = Some(elected);
                }
            }
            let after = after.or_else(|| partition.reassignment.as_ref().map(|_| partition.clone()));
            if let Some(after) = after.or_else(|| partition.recover_diskless_isr(image)) {
                changes.update(topic.id, partition, after);
            }
            if changes.records.len() >= PARTITIONS_PER_CHANGE.count() {
                break;
            }
        }
        if should_log {
            if let Some((topic, partition)) = forced.first() {
                warn!(%topic, partition, partitions = forced.len(), "unclean leader election; records may be lost");
            }
            if moved > 0 {
                info!(partitions = moved, "reassigning replicas to other nodes");
            }
            for node in &removable {
                info!(%node, "removing a decommissioned node");
            }
        }
        if let Some(version) =
            controller_state.upgrade_version.filter(|version| *version > image.cluster_version())
        {
            changes.records.push(Record::Version { version });
        }
        changes.records.extend(removable.iter().map(|node| Record::RemoveNode { node: node.0 }));
        changes.records
    }
}

/// The result of [`replica_counts`], computed on first use because that visits every partition.
struct ReplicaCounts<'a> {
    image: &'a MetadataImage,
    counts: Option<BTreeMap<NodeId, usize>>,
}

impl ReplicaCounts<'_> {
    fn get(&mut self) -> &mut BTreeMap<NodeId, usize> {
        self.counts.get_or_insert_with(|| replica_counts(self.image))
    }
}

/// Returns the number of current and planned replicas of each node that has any.
fn replica_counts(image: &MetadataImage) -> BTreeMap<NodeId, usize> {
    let mut loads = BTreeMap::new();
    for (_, partition) in image.partitions() {
        let planned = partition
            .reassignment
            .iter()
            .flat_map(|reassignment| &reassignment.to)
            .filter(|node| partition.replica_on(**node).is_none());
        for node in partition.replicas.iter().map(|replica| &replica.node).chain(planned) {
            *loads.entry(*node).or_default() += 1;
        }
    }
    loads
}

/// Returns the number of memory partitions of each node that has any.
fn memory_partition_counts<'a>(topics: impl Iterator<Item = &'a Topic>) -> BTreeMap<NodeId, usize> {
    let mut loads = BTreeMap::new();
    for partition in topics.filter(|topic| topic.config.is_in_memory()).flat_map(|topic| &topic.partitions) {
        *loads.entry(partition.replicas[0].node).or_default() += 1;
    }
    loads
}

/// Returns the least loaded node for a memory partition that must move, and counts the partition in `loads`. Returns
/// `None` if the partition can stay or has nowhere to go.
fn replacement_node(
    image: &MetadataImage,
    partition: &Partition,
    loads: &mut BTreeMap<NodeId, usize>,
) -> Option<NodeId> {
    let replica = &partition.replicas[0];
    if image.is_replica_live(replica) && image.node(replica.node).is_some_and(Node::accepts_replicas) {
        return None;
    }
    let candidates = image.assignable_nodes().filter(|node| !node.is_fenced && node.id != replica.node);
    let best = candidates.min_by_key(|node| loads.get(&node.id).copied())?.id;
    *loads.entry(best).or_default() += 1;
    Some(best)
}

/// Returns new target nodes for a partition, or `None` if its current target is fine. New replicas prefer
/// other racks, and then the least loaded nodes.
fn corrected_target(
    image: &MetadataImage,
    config: &BrokerConfig,
    controller_state: &ControllerState,
    topic: &Topic,
    partition: &Partition,
    loads: &mut ReplicaCounts<'_>,
) -> Option<Vec<NodeId>> {
    let rejects_replicas = |node: &NodeId| !image.node(*node).is_some_and(Node::accepts_replicas);
    let must_replace = |node: &NodeId| {
        // Without a leader there is nothing to copy from.
        let is_long_down = controller_state.long_down.contains(node)
            && !image.is_live(*node)
            && image.live_leader(partition).is_some();
        is_long_down || rejects_replicas(node)
    };
    let min_replicas = match internal_topic::configured_layout(&topic.name, config, image) {
        Some((_, replicas)) => replicas as usize,
        // A restore fills the replicas that exist when it starts.
        None if topic.config.is_restoring() || image.live_leader(partition).is_none() => 0,
        None => usize::from(topic.wanted_replicas),
    };
    if partition.reassignment.is_none()
        && partition.replicas.len() >= min_replicas
        && !partition.replicas.iter().any(|replica| must_replace(&replica.node))
    {
        return None;
    }
    let (before, assignable) = (partition.target_nodes(), image.assignable_nodes().count());
    let mut pick_spare = |kept: &[NodeId]| {
        let kept: Vec<&Node> =
            kept.iter().filter(|node| !must_replace(node)).filter_map(|node| image.node(*node)).collect();
        let free = image
            .assignable_nodes()
            .filter(|node| !node.is_fenced && kept.iter().all(|other| other.id != node.id));
        let best = free.min_by_key(|node| {
            let in_rack = kept.iter().filter(|other| other.rack == node.rack).count();
            (partition.replica_on(node.id).is_none(), in_rack, loads.get().get(&node.id).copied())
        })?;
        *loads.get().entry(best.id).or_default() += 1;
        Some(best.id)
    };
    let mut to = before.clone();
    for index in (0..to.len()).filter(|index| must_replace(&before[*index])) {
        to[index] = pick_spare(&to).unwrap_or(to[index]);
    }
    while to.len() < min_replicas.min(assignable) {
        let Some(node) = pick_spare(&to) else { break };
        to.push(node);
    }
    while let Some(index) = to.iter().position(|node| image.node(*node).is_none_or(Node::is_decommissioning))
        && topic.internal
        && to.len() > assignable.max(1)
    {
        to.remove(index);
    }
    (to != before).then_some(to)
}
