//! What making a topic and growing one share: how many partitions there may be, on which nodes they go, and their records.

use std::collections::BTreeSet;

use wire::kafka::{ErrorCode, Uuid};

use crate::control::command::{Refusal, Rules};
use crate::control::limits::{PARTITIONS_MAX, PARTITIONS_PER_REQUEST_MAX, TOPIC_PARTITIONS_MAX};
use crate::control::placement::Placer;
use crate::ids::{NodeId, ShardId};
use crate::metadata::image::{MetadataImage, Node, Topic};
use crate::metadata::records::{PartitionRecord, Record};
use crate::metadata::topic_name;

/// Where one partition shall be.
#[derive(Debug, Clone)]
pub(super) struct Row {
    pub(super) nodes: Vec<NodeId>,
    /// Named by who asked; else the placement chooses.
    shard: Option<ShardId>,
}

/// Where each partition shall be, by index.
pub(super) type Replicas = Vec<Row>;

/// Leaders one after another over the nodes, followers on those that come next, in other racks first; on fenced ones only where the others
/// are too few.
pub(super) fn spread(image: &MetadataImage, partitions: usize, factor: usize) -> Replicas {
    let mut nodes: Vec<&Node> = image.staying().collect();
    if nodes.iter().filter(|node| !node.is_fenced).count() >= factor {
        nodes.retain(|node| !node.is_fenced);
    }
    // Racks take turns: else the first node of each would follow for all of the rack before.
    let all = nodes.clone();
    nodes.sort_by_key(|node| {
        (all.iter().filter(|other| other.rack == node.rack && other.id < node.id).count(), &node.rack)
    });
    let from = image.partition_count();
    let row = |at: usize| {
        let mut row: Vec<&Node> = Vec::with_capacity(factor);
        for _ in 0..factor {
            let next = (0..nodes.len()).map(|step| nodes[(from + at + step) % nodes.len()]);
            let free = next.filter(|node| row.iter().all(|taken| taken.id != node.id));
            let best = free.min_by_key(|node| row.iter().filter(|taken| taken.rack == node.rack).count());
            row.extend(best);
        }
        Row { nodes: row.iter().map(|node| node.id).collect(), shard: None }
    };
    (0..partitions).map(row).collect()
}

/// Whether a partition could have its replicas on these brokers.
pub fn check_assignment(image: &MetadataImage, brokers: &[i32]) -> Result<(), Refusal> {
    manual(image, brokers, None).map(drop)
}

pub(super) fn manual(image: &MetadataImage, brokers: &[i32], factor: Option<usize>) -> Result<Row, Refusal> {
    let invalid = |text: String| Err(Refusal::new(ErrorCode::InvalidReplicaAssignment, text));
    if brokers.is_empty() {
        return invalid("The manual partition assignment includes an empty replica list.".to_owned());
    }
    let mut seen = BTreeSet::new();
    let mut row = Row { nodes: Vec::new(), shard: None };
    for &broker in brokers {
        let Some((node, shard)) = image.place_of_broker(broker) else {
            return invalid(format!(
                "The manual partition assignment includes broker {broker}, but no such broker is registered."
            ));
        };
        if let Some(node) = image.node(node).filter(|node| !node.takes_replicas()) {
            let why = if node.is_leaving() { "is being removed" } else { "only votes" };
            return invalid(format!(
                "The manual partition assignment includes broker {broker}, which {why}."
            ));
        }
        if !seen.insert(broker) {
            return invalid(format!(
                "The manual partition assignment includes the broker {broker} more than once."
            ));
        }
        if row.nodes.contains(&node) {
            return invalid(format!(
                "The manual partition assignment includes the broker {broker} and another shard of its node, which \
                 fail together."
            ));
        }
        row.nodes.push(node);
        row.shard = row.shard.or(shard);
    }
    match factor {
        Some(factor) if factor != brokers.len() => invalid(format!(
            "The manual partition assignment includes a partition with {} replica(s), but this is not consistent \
             with previous partitions, which have {factor} replica(s).",
            brokers.len()
        )),
        _ => Ok(row),
    }
}

/// Before anything is made for them. Consumers need the broker's own topics, whoever has used up what there is.
pub(super) fn check_limits(
    rules: &Rules<'_>,
    topic: &str,
    (topic_has, added): (usize, usize),
) -> Result<(), Refusal> {
    let Rules { image, config, .. } = *rules;
    let refuse = |text: String| Err(Refusal::new(ErrorCode::PolicyViolation, text));
    if added > rules.partitions_left {
        return refuse(format!(
            "Excessively large number of partitions per request: it may create {PARTITIONS_PER_REQUEST_MAX} in all."
        ));
    }
    if topic_has + added > TOPIC_PARTITIONS_MAX {
        return refuse(format!(
            "A topic may have no more than {TOPIC_PARTITIONS_MAX} partitions: clients refuse more."
        ));
    }
    let has = image.partition_count();
    if topic_name::is_internal(topic) {
        return Ok(());
    }
    if has + added > PARTITIONS_MAX {
        return refuse(format!(
            "The cluster may have no more than {PARTITIONS_MAX} partitions, whatever the settings are, and has {has}: \
             topics must be deleted first."
        ));
    }
    let shards: u64 =
        image.nodes().filter(|node| !node.traits.only_votes).map(|node| u64::from(node.shards)).sum();
    let most = config.store.shard_partitions_max.saturating_mul(shards.max(1));
    if (has + added) as u64 > most {
        return refuse(format!(
            "With its number of cores the cluster may have no more than {most} partitions, and has {has}: topics must be \
             deleted first, or shard.partitions.max raised."
        ));
    }
    Ok(())
}

/// The records of new partitions, behind those that `topic` has. The logs of their preferred leaders are numbered without gaps.
pub(super) fn partition_records<'a>(
    image: &'a MetadataImage,
    id: Uuid,
    topic: Option<&'a Topic>,
    rows: Replicas,
) -> impl Iterator<Item = Record> {
    let (first_index, first_log) = (topic.map_or(0, |topic| topic.partitions.len()), image.next_log().0);
    let (mut placer, count) = (Placer::new(image, topic), rows.len());
    rows.into_iter().enumerate().map(move |(at, row)| {
        let place = placer.next(row.nodes[0], row.shard);
        let logs = row.nodes.iter().map(|node| node.0).zip((first_log + at as u64..).step_by(count));
        let mut state = PartitionRecord::new(logs, place.0);
        // Those on fenced nodes join when they are back.
        if let Some(leader) = state.replicas.iter().find(|replica| image.is_live(NodeId(replica.node))) {
            state.leader = Some(leader.log);
            state
                .replicas
                .iter_mut()
                .for_each(|replica| replica.in_sync = image.is_live(NodeId(replica.node)));
        } else if state.replicas.len() > 1 {
            state.leader = None;
        }
        Record::Partition { topic: id.0, index: (first_index + at) as i32, state: Box::new(state) }
    })
}

/// What laying out so many costs at most.
pub(super) fn partitions_bounded(count: i32) -> u64 {
    count.clamp(0, PARTITIONS_PER_REQUEST_MAX as i32) as u64
}
