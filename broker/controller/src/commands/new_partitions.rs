//! Logic shared by topic and partition creation: partition limits, replica assignment and the records of new
//! partitions.

use std::collections::{BTreeMap, BTreeSet};

use broker_config::ids::{NodeId, ShardAddress, ShardId, ShardSlot};
use broker_metadata::image::{MetadataImage, Node, Topic};
use broker_metadata::packing::{NewReplica, Packer};
use broker_metadata::records::{PartitionRecord, Record, ReplicaRecord};
use broker_metadata::topic_name;
use wire::kafka::{ErrorCode, Uuid};

use crate::capacity::{PartitionLimit, partition_limit};
use crate::command::{CommandContext, CommandError};
use crate::limits::{PARTITIONS_PER_REQUEST_MAX, TOPIC_PARTITIONS_MAX};
use crate::placement::{Placer, has_room};

/// The placement of one partition.
#[derive(Debug, Clone)]
pub(super) struct PartitionAssignment {
    pub(super) nodes: Vec<NodeId>,
    /// The shard that the client chose, or `None` to let the placer choose.
    shard: Option<ShardId>,
}

impl PartitionAssignment {
    /// Chooses a shard, if it belongs to the preferred leader and has room.
    pub(super) fn prefer(&mut self, image: &MetadataImage, address: ShardAddress) {
        if self.nodes[0] == address.node && has_room(image, address) {
            self.shard = Some(address.shard);
        }
    }
}

/// The placement of each partition, in index order.
pub(super) type Assignments = Vec<PartitionAssignment>;

/// Assigns leaders round-robin across the nodes and followers to the subsequent nodes, preferring other
/// racks. Fenced nodes are used only if there are too few live ones.
pub(super) fn round_robin_assignment(image: &MetadataImage, partitions: usize, factor: usize) -> Assignments {
    let mut nodes: Vec<&Node> = image.assignable_nodes().collect();
    if nodes.iter().filter(|node| !node.is_fenced).count() >= factor {
        nodes.retain(|node| !node.is_fenced);
    }
    // Interleave the racks. Otherwise the first node of each rack would follow every leader of the previous
    // rack.
    let unsorted = nodes.clone();
    nodes.sort_by_key(|node| {
        (unsorted.iter().filter(|other| other.rack == node.rack && other.id < node.id).count(), &node.rack)
    });
    let first = image.partition_count();
    let assign = |index: usize| {
        let mut chosen: Vec<&Node> = Vec::with_capacity(factor);
        for _ in 0..factor {
            let next = (0..nodes.len()).map(|step| nodes[(first + index + step) % nodes.len()]);
            let free = next.filter(|node| chosen.iter().all(|taken| taken.id != node.id));
            let best = free.min_by_key(|node| chosen.iter().filter(|taken| taken.rack == node.rack).count());
            chosen.extend(best);
        }
        PartitionAssignment { nodes: chosen.iter().map(|node| node.id).collect(), shard: None }
    };
    (0..partitions).map(assign).collect()
}

/// Checks that these brokers are a valid replica assignment for a partition.
pub fn check_assignment(image: &MetadataImage, brokers: &[i32]) -> Result<(), CommandError> {
    manual_assignment(image, brokers, None).map(drop)
}

pub(super) fn manual_assignment(
    image: &MetadataImage,
    brokers: &[i32],
    factor: Option<usize>,
) -> Result<PartitionAssignment, CommandError> {
    let invalid = |message: String| Err(CommandError::new(ErrorCode::InvalidReplicaAssignment, message));
    if brokers.is_empty() {
        return invalid("The manual partition assignment includes an empty replica list.".to_owned());
    }
    let mut seen = BTreeSet::new();
    let mut assignment = PartitionAssignment { nodes: Vec::new(), shard: None };
    for &broker in brokers {
        let Some((node, shard)) = image.locate_broker(broker) else {
            return invalid(format!(
                "The manual partition assignment includes broker {broker}, but no such broker is registered."
            ));
        };
        if let Some(node) = image.node(node).filter(|node| !node.accepts_replicas()) {
            let why = if node.is_decommissioning() { "is being removed" } else { "is a vote-only node" };
            return invalid(format!(
                "The manual partition assignment includes broker {broker}, which {why}."
            ));
        }
        if !seen.insert(broker) {
            return invalid(format!(
                "The manual partition assignment includes the broker {broker} more than once."
            ));
        }
        if assignment.nodes.contains(&node) {
            return invalid(format!(
                "The manual partition assignment includes the broker {broker} and another shard of \
                 the same node, which would fail together."
            ));
        }
        assignment.nodes.push(node);
        assignment.shard = assignment.shard.or(shard);
    }
    match factor {
        Some(factor) if factor != brokers.len() => invalid(format!(
            "The manual partition assignment includes a partition with {} replica(s), but this is not consistent \
             with previous partitions, which have {factor} replica(s).",
            brokers.len()
        )),
        _ => Ok(assignment),
    }
}

/// Checks the partition limits before any partition is built. Internal topics are exempt from the
/// cluster-wide limits, because consumers need them even when clients have used up the capacity.
pub(super) fn check_limits(
    context: &CommandContext<'_>,
    topic: &str,
    topic_partitions: usize,
    added: usize,
) -> Result<(), CommandError> {
    let CommandContext { image, config, .. } = *context;
    let reject = |message: String| Err(CommandError::new(ErrorCode::PolicyViolation, message));
    if added > context.partitions_left {
        return reject(format!(
            "Excessively large number of partitions per request: the limit is \
             {PARTITIONS_PER_REQUEST_MAX}."
        ));
    }
    if topic_partitions + added > TOPIC_PARTITIONS_MAX {
        return reject(format!(
            "A topic may have no more than {TOPIC_PARTITIONS_MAX} partitions, because clients reject \
             larger topics."
        ));
    }
    let existing = image.partition_count();
    if topic_name::is_internal(topic) {
        return Ok(());
    }
    let PartitionLimit { partitions, remedy } = partition_limit(image, config);
    if (existing + added) as u64 > partitions {
        return reject(format!(
            "The cluster has {existing} partitions, and the limit is {partitions} partitions. {remedy}"
        ));
    }
    Ok(())
}

/// Returns the records of new partitions that follow the existing ones of `topic`. The preferred leaders get
/// consecutive log ids.
pub(super) fn partition_records<'a>(
    image: &'a MetadataImage,
    id: Uuid,
    name: &str,
    topic: Option<&'a Topic>,
    is_in_memory: bool,
    assignments: Assignments,
) -> impl Iterator<Item = Record> + use<'a> {
    let (first_index, first_log) = (topic.map_or(0, |topic| topic.partitions.len()), image.next_log().0);
    let needs_first_disk =
        topic_name::is_internal(name) && assignments.iter().all(|assignment| assignment.nodes.len() == 1);
    let (mut placer, count) = (Placer::new(image, topic, needs_first_disk), assignments.len());
    let (mut packer, may_pack) = (Packer::new(image), !is_in_memory && !topic_name::is_internal(name));
    let mut remaining = BTreeMap::<NodeId, usize>::new();
    for node in assignments.iter().flat_map(|assignment| &assignment.nodes) {
        *remaining.entry(*node).or_default() += 1;
    }
    assignments.into_iter().enumerate().map(move |(index, assignment)| {
        let logs =
            assignment.nodes.iter().map(|node| node.0).zip((first_log + index as u64..).step_by(count));
        let mut state = PartitionRecord::new(logs, 0);
        let (mut leader, mut spread_slot) = (None, None);
        for replica in &mut state.replicas {
            let node = NodeId(replica.node);
            let slot = if may_pack && image.packs_topics(node) {
                let remaining = *remaining.entry(node).and_modify(|remaining| *remaining -= 1).or_default();
                let shard = assignment.shard.filter(|_| leader.is_none());
                packer.place(NewReplica { topic: id, node, remaining, leader, shard })
            } else {
                let slot =
                    spread_slot.get_or_insert_with(|| placer.next(assignment.nodes[0], assignment.shard));
                image.disks_of(node).usable_slot(*slot)
            };
            replica.slot = slot.0;
            leader.get_or_insert((node, slot));
        }
        let is_live = |replica: &ReplicaRecord| {
            let node = NodeId(replica.node);
            image.is_live(node) && image.disks_of(node).is_online(ShardSlot(replica.slot))
        };
        // Replicas on fenced nodes join the ISR when their nodes return.
        if let Some(leader) = state.replicas.iter().find(|replica| is_live(replica)) {
            state.leader = Some(leader.log);
            state.replicas.iter_mut().for_each(|replica| replica.in_sync = is_live(replica));
        } else if state.replicas.len() > 1 {
            state.leader = None;
        }
        Record::Partition { topic: id.0, index: (first_index + index) as i32, state: Box::new(state) }
    })
}

/// Returns an upper bound on the work of assigning `count` partitions.
pub(super) fn bounded_partition_work(count: i32) -> u64 {
    count.clamp(0, PARTITIONS_PER_REQUEST_MAX as i32) as u64
}
