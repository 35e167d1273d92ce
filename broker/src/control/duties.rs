//! What the controller sees to when nobody asks: moves go on, replicas leave nodes that are being removed or have long been down, the broker's own
//! topics grow and shrink with the cluster, topics that allow it get an unclean election, and the cluster the version that all nodes have long known. Decision 0024.

use std::collections::BTreeMap;

use reactor::Instant;
use tracing::{info, warn};

use super::commands::move_partitions::unclean;
use crate::cluster::messages::Office;
use crate::config::BrokerConfig;
use crate::ids::NodeId;
use crate::limits::{DUTIES_EVERY, PARTITIONS_A_CHANGE, UNCLEAN_AFTER};
use crate::metadata::image::{MetadataImage, Node, Topic};
use crate::metadata::internal_topic;
use crate::metadata::moves::Changes;
use crate::metadata::partition::Partition;
use crate::metadata::records::Record;

/// See the module. All partitions are looked at, so only when something has changed, and not too often.
#[derive(Default)]
pub(super) struct Duties {
    /// When, and at what.
    looked: Option<(Instant, u64, Office)>,
    /// Since when the closings are known that may end in an unclean election.
    closings: BTreeMap<u64, Instant>,
    are_due: bool,
}

impl Duties {
    /// Finds out whether a turn is needed.
    pub(super) fn look(&mut self, image: &MetadataImage, config: &BrokerConfig, office: Option<Office>) {
        let Some(office) = office else { return *self = Self::default() };
        let waits = self.closings.values().any(|since| since.elapsed() < 2 * UNCLEAN_AFTER);
        let has_news = |(at, version, before): &(Instant, u64, Office)| {
            at.elapsed() >= DUTIES_EVERY && (*version != image.version() || *before != office || waits)
        };
        if !self.are_due && self.looked.as_ref().is_none_or(has_news) {
            self.are_due = !self.plan(image, config, &office, false).is_empty();
            self.looked = Some((reactor::now(), image.version(), office));
        }
    }

    pub(super) fn are_due(&self) -> bool {
        self.are_due
    }

    /// In a turn.
    pub(super) fn decide(
        &mut self,
        image: &MetadataImage,
        config: &BrokerConfig,
        office: Option<&Office>,
    ) -> Vec<Record> {
        let Some(office) = office.filter(|_| std::mem::take(&mut self.are_due)) else { return Vec::new() };
        // There may be more, and these may never be committed.
        self.looked = None;
        self.plan(image, config, office, true)
    }

    fn plan(
        &mut self,
        image: &MetadataImage,
        config: &BrokerConfig,
        office: &Office,
        says: bool,
    ) -> Vec<Record> {
        let (mut changes, mut loads) = (Changes::new(image), loads(image));
        let mut unused: Vec<NodeId> =
            image.nodes().filter(|node| node.is_leaving()).map(|node| node.id).collect();
        unused.retain(|node| !loads.contains_key(node) && !office.voters.contains(node));
        let (before, mut moved, mut forced) = (std::mem::take(&mut self.closings), 0, Vec::new());
        for (topic, partition) in image.partitions() {
            let mut after = better_target((image, config, office), (topic, partition), &mut loads)
                .map(|to| partition.moved_to(to));
            moved += usize::from(after.is_some());
            if partition.leader.is_none() && topic.config.unclean_leader_election {
                let since = before.get(&partition.closed_at).copied().unwrap_or_else(reactor::now);
                if self.closings.entry(partition.closed_at).or_insert(since).elapsed() >= UNCLEAN_AFTER
                    && let Some(elected) = unclean(&changes, partition).ok().filter(|now| now != partition)
                {
                    forced.push((&topic.name, partition.index));
                    after = Some(elected);
                }
            }
            let after = after.or_else(|| partition.moving.as_ref().map(|_| partition.clone()));
            if let Some(after) = after.or_else(|| partition.revived(image)) {
                changes.put(topic.id, partition, after);
            }
            if changes.records.len() >= PARTITIONS_A_CHANGE.count() {
                break;
            }
        }
        if says {
            if let Some((topic, partition)) = forced.first() {
                warn!(%topic, partition, partitions = forced.len(), "an unclean election may lose records");
            }
            if moved > 0 {
                info!(partitions = moved, "replicas are made on other nodes");
            }
            for node in &unused {
                info!(%node, "a node is removed");
            }
        }
        if let Some(version) = office.version.filter(|version| *version > image.cluster_version()) {
            changes.records.push(Record::Version { version });
        }
        changes.records.extend(unused.iter().map(|node| Record::RemoveNode { node: node.0 }));
        changes.records
    }
}

/// How many replicas each node has, or is to get; of those that have any.
fn loads(image: &MetadataImage) -> BTreeMap<NodeId, usize> {
    let mut loads = BTreeMap::new();
    for (_, partition) in image.partitions() {
        let coming = partition
            .moving
            .iter()
            .flat_map(|moving| &moving.to)
            .filter(|node| partition.replica_on(**node).is_none());
        for node in partition.replicas.iter().map(|replica| &replica.node).chain(coming) {
            *loads.entry(*node).or_default() += 1;
        }
    }
    loads
}

/// Where a partition is to be, if that is not where it is going. New replicas go to other racks first, then where the fewest are.
fn better_target(
    (image, config, office): (&MetadataImage, &BrokerConfig, &Office),
    (topic, partition): (&Topic, &Partition),
    loads: &mut BTreeMap<NodeId, usize>,
) -> Option<Vec<NodeId>> {
    let takes_none = |node: &NodeId| !image.node(*node).is_some_and(Node::takes_replicas);
    let goes = |node: &NodeId| {
        // Without a leader nothing can be copied.
        let is_gone =
            office.long_gone.contains(node) && !image.is_live(*node) && image.serving(partition).is_some();
        is_gone || takes_none(node)
    };
    let least = internal_topic::shape(&topic.name, config).map_or(0, |(_, replicas)| replicas as usize);
    if partition.moving.is_none()
        && partition.replicas.len() >= least
        && !partition.replicas.iter().any(|each| goes(&each.node))
    {
        return None;
    }
    let (before, staying) = (partition.target(), image.staying().count());
    let mut spare = |kept: &[NodeId]| {
        let kept: Vec<&Node> =
            kept.iter().filter(|node| !goes(node)).filter_map(|node| image.node(*node)).collect();
        let free =
            image.staying().filter(|node| !node.is_fenced && kept.iter().all(|other| other.id != node.id));
        let best = free.min_by_key(|node| {
            let in_rack = kept.iter().filter(|other| other.rack == node.rack).count();
            (partition.replica_on(node.id).is_none(), in_rack, loads.get(&node.id).copied())
        })?;
        *loads.entry(best.id).or_default() += 1;
        Some(best.id)
    };
    let mut to = before.clone();
    for place in (0..to.len()).filter(|place| goes(&before[*place])) {
        to[place] = spare(&to).unwrap_or(to[place]);
    }
    while to.len() < least.min(staying) {
        let Some(node) = spare(&to) else { break };
        to.push(node);
    }
    while let Some(place) = to.iter().position(|node| image.node(*node).is_none_or(Node::is_leaving))
        && topic.internal
        && to.len() > staying.max(1)
    {
        to.remove(place);
    }
    (to != before).then_some(to)
}
