//! Spreads the partitions of a topic over all shards, by assigning each a slot on its nodes
//! ([`ShardSlot::shard`]). This applies to the topics that are not [packed](broker_metadata::packing).
//!
//! Slots are numbered consecutively per leader node, so they spread evenly over any number of cores. Numbers
//! are skipped where that balances the current shards: first within the topic, then by total load, which
//! deletions change.
//!
//! Unreplicated internal partitions stay on a node's first disk, which the node cannot run without anyway.
//! Another disk would take groups, transactions and queues with it whose records are on healthy disks.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use broker_config::BrokerConfig;
use broker_config::ids::{NodeId, ShardAddress, ShardId, ShardSlot};
use broker_config::server::ListenMode;
use broker_metadata::image::{MetadataImage, Topic};
use broker_metadata::partition::Partition;
use broker_metadata::records::Record;
use wire::kafka::Uuid;

use crate::limits::{IMBALANCE_TOLERANCE_DIVISOR, PREFERRED_SHARD_EXCESS_MAX};

/// Assigns slots to the new partitions of one topic.
pub struct Placer<'a> {
    image: &'a MetadataImage,
    topic: Option<&'a Topic>,
    /// Whether only the shards of the first disk are candidates.
    needs_first_disk: bool,
    by_leader: BTreeMap<NodeId, Vec<ShardLoad>>,
}

/// The load of one shard of a leader node.
struct ShardLoad {
    topic_partitions: u32,
    total: u32,
    next: ShardSlot,
}

impl<'a> Placer<'a> {
    /// Creates a placer. `topic` is the existing topic if partitions are being added to one.
    pub fn new(image: &'a MetadataImage, topic: Option<&'a Topic>, needs_first_disk: bool) -> Self {
        Self { image, topic, needs_first_disk, by_leader: BTreeMap::new() }
    }

    /// Returns the slot for a new partition led by `leader`: on the `wanted` shard, or else on the least
    /// loaded one.
    pub fn next(&mut self, leader: NodeId, wanted: Option<ShardId>) -> ShardSlot {
        let loads =
            self.by_leader.entry(leader).or_insert_with(|| shard_loads(self.image, self.topic, leader));
        let (shards, disks) = (loads.len(), self.image.disks_of(leader));
        // The shards of another node take turns, because its followers would hide where its leaders are.
        let is_remote = leader != self.image.local_node();
        let rank = |load: &ShardLoad| (load.topic_partitions, load.total, is_remote.then_some(load.next));
        let least_loaded = || {
            (0..shards)
                .filter(|&shard| disks.is_online(loads[shard].next))
                .filter(|&shard| !self.needs_first_disk || disks.disk_of(loads[shard].next) == 0)
                .min_by_key(|&shard| rank(&loads[shard]))
        };
        let shard =
            wanted.map(ShardId::index).filter(|shard| *shard < shards).or_else(least_loaded).unwrap_or(0);
        let load = &mut loads[shard];
        let slot = load.next;
        *load = ShardLoad {
            topic_partitions: load.topic_partitions + 1,
            total: load.total + 1,
            next: ShardSlot(slot.0 + shards as u64),
        };
        assert!(slot.shard(shards as u32).index() == shard);
        slot
    }
}

/// Returns whether a shard may get a partition although it is not the least loaded one. Only the shards of the
/// local node may.
pub(crate) fn has_room(image: &MetadataImage, address: ShardAddress) -> bool {
    let loads = shard_loads(image, None, address.node);
    let even = loads.iter().map(|load| load.total as usize).sum::<usize>() / loads.len();
    address.node == image.local_node()
        && loads.get(address.shard.index()).is_some_and(|load| {
            image.disks_of(address.node).is_online(load.next)
                && (load.total as usize)
                    < even + even / IMBALANCE_TOLERANCE_DIVISOR + PREFERRED_SHARD_EXCESS_MAX
        })
}

fn shard_loads(image: &MetadataImage, topic: Option<&Topic>, node: NodeId) -> Vec<ShardLoad> {
    let shards = u64::from(image.node(node).map_or(1, |node| node.shards.max(1)));
    let from = image.next_slot(node);
    let totals = if node == image.local_node() { image.shard_loads() } else { &[] };
    let load = |shard: u64| ShardLoad {
        topic_partitions: 0,
        total: totals.get(shard as usize).copied().unwrap_or(0),
        next: from.next_on(ShardId(shard as u32), shards as u32),
    };
    let mut loads: Vec<ShardLoad> = (0..shards).map(load).collect();
    for replica in
        topic.iter().flat_map(|topic| &topic.partitions).filter_map(|partition| partition.replica_on(node))
    {
        loads[replica.slot.shard(shards as u32).index()].topic_partitions += 1;
    }
    // Internal partitions are small, so they must not keep other topics off the first disk.
    if image.disks_of(node).count > 1 {
        for (_, _, slot) in image.unreplicated_internal_partitions() {
            let load = &mut loads[slot.shard(shards as u32).index()];
            load.total = load.total.saturating_sub(1);
        }
    }
    loads
}

/// Returns the local replicas of a topic by their slot. Each is given by its partition index.
fn local_slots(image: &MetadataImage, topic: &Topic) -> BTreeMap<ShardSlot, Vec<i32>> {
    let mut slots = BTreeMap::<_, Vec<_>>::new();
    for partition in &topic.partitions {
        if let Some(replica) = partition.replica_on(image.local_node()) {
            slots.entry(replica.slot).or_default().push(partition.index);
        }
    }
    slots
}

/// Returns the records that keep the internal partitions of a standalone node on its first disk when the number of
/// disks changes to `disks`, followed by [`disk_split_records`]. A rebalance places the logs as if these records were
/// applied, and the next start writes them together with the new number.
pub(crate) fn rebalance_records(image: &MetadataImage, disks: u32) -> Vec<Record> {
    let local = image.local_node();
    if disks == 1 || disks == image.disks_of(local).count {
        return Vec::new();
    }
    let to_first_disk = |(topic, index, _): (Uuid, i32, _)| Record::Slot {
        topic: topic.0,
        index,
        node: local.0,
        slot: index as u64 * u64::from(disks),
    };
    image
        .unreplicated_internal_partitions()
        .map(to_first_disk)
        .chain(disk_split_records(image, disks))
        .collect()
}

/// Returns the records that divide each packed topic among the disks when the local node's number of them changes to
/// `disks`. If that is a multiple of the old number, no replica goes to another of the old disks.
pub(crate) fn disk_split_records(image: &MetadataImage, disks: u32) -> Vec<Record> {
    let before = image.disks_of(image.local_node()).count;
    let parts = (1..disks).find(|parts| (parts * before).is_multiple_of(disks)).unwrap_or(disks);
    split_packed_slots(image, parts as usize, |_| None)
}

/// Returns the records that spread the packed topics over the shards of their disks, if the node starts with
/// `listen=direct` and so cannot move them later. This waits for the next start if the number of disks changes.
pub(crate) fn direct_listener_records(image: &MetadataImage, config: &BrokerConfig) -> Vec<Record> {
    if config.server.listen != ListenMode::Direct
        || config.disk_count() != image.disks_of(image.local_node()).count
    {
        return Vec::new();
    }
    // This order also spreads the leaders.
    split_packed_slots(image, usize::MAX, |partition| Some(partition.replicas[0].node))
}

/// Deals the local replicas that are packed into one slot out to at most `parts` slots of their disk, in the order of
/// `key` and then of their age.
fn split_packed_slots(
    image: &MetadataImage,
    parts: usize,
    key: fn(&Partition) -> Option<NodeId>,
) -> Vec<Record> {
    let (local, mut records) = (image.local_node(), Vec::new());
    let step = u64::from(image.disks_of(local).count);
    for topic in image.topics().filter(|topic| !topic.internal) {
        for (slot, indexes) in local_slots(image, topic) {
            let mut group: Vec<_> = indexes.iter().filter_map(|index| topic.partition(*index)).collect();
            // Replicas of a spread topic share a slot too, but only if their preferred leaders differ.
            let leaders: BTreeSet<_> = group.iter().map(|partition| partition.replicas[0].node).collect();
            if leaders.len() == group.len() {
                continue;
            }
            group.sort_by_key(|partition| (key(partition), partition.replica_on(local).map(|it| it.log)));
            let moved = group.iter().enumerate().filter(|(rank, _)| rank % parts > 0);
            records.extend(moved.map(|(rank, partition)| Record::Slot {
                topic: topic.id.0,
                index: partition.index,
                node: local.0,
                slot: slot.0 + step * (rank % parts) as u64,
            }));
        }
    }
    records
}

/// Returns the records that give each local replica the slot that it has in `rebalanced`, the image by which a
/// rebalance has placed the logs. A cluster may have changed its metadata since.
pub(crate) fn rebalanced_slot_records(image: &MetadataImage, rebalanced: &MetadataImage) -> Vec<Record> {
    let local = image.local_node();
    let record = |(topic, partition): (Uuid, &Partition)| {
        let replica = partition.replica_on(local)?;
        let slot = rebalanced.partition_of(replica.log)?.1.replica_on(local)?.slot;
        let index = partition.index;
        (slot != replica.slot).then_some(Record::Slot { topic: topic.0, index, node: local.0, slot: slot.0 })
    };
    let partitions = image.topics().flat_map(|topic| topic.partitions.iter().map(|it| (topic.id, it)));
    partitions.filter_map(record).collect()
}

/// Returns the records that change the local node's shard count.
///
/// Usually that is a single record. The slots are also renumbered if unrelated replicas share one, as after a
/// rebalance of the disks, or if the shards would be unbalanced, which deletions can cause. The replicas of a packed or
/// pinned topic that share a slot stay together.
pub fn reshard_records(image: &MetadataImage, shards: u32) -> Vec<Record> {
    let local = image.local_node();
    let groups = || {
        image.topics().flat_map(|topic| {
            let stays_together =
                image.is_movable(topic, local) && (image.packs_topics(local) || topic.config.is_pinned);
            local_slots(image, topic).into_iter().flat_map(move |(slot, indexes)| {
                let groups = indexes.chunks(if stays_together { indexes.len() } else { 1 });
                groups.map(|indexes| (topic.id, slot, indexes.to_vec())).collect::<Vec<_>>()
            })
        })
    };
    let (mut loads, mut slots) = (vec![0_usize; shards.max(1) as usize], BTreeSet::new());
    let (mut is_shared, mut largest) = (false, 1);
    for (_, slot, indexes) in groups() {
        loads[slot.shard(shards).index()] += indexes.len();
        is_shared |= !slots.insert(slot);
        largest = largest.max(indexes.len());
    }
    let even = loads.iter().sum::<usize>().div_ceil(loads.len());
    let mut records = vec![Record::Shards { node: local.0, count: shards }];
    if is_shared || loads.iter().any(|load| *load >= even + even / IMBALANCE_TOLERANCE_DIVISOR + largest) {
        // The load and the next slot of each shard.
        let mut targets: BinaryHeap<_> = (0..loads.len() as u64).map(|slot| Reverse((0, slot))).collect();
        for (topic, old_slot, indexes) in groups() {
            let Reverse((load, slot)) = targets.pop().unwrap_or_default();
            targets.push(Reverse((load + indexes.len(), slot + loads.len() as u64)));
            let moved = indexes.into_iter().filter(|_| old_slot.0 != slot);
            records.extend(moved.map(|index| Record::Slot { topic: topic.0, index, node: local.0, slot }));
        }
    }
    records
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use broker_config::Settings;
    use broker_metadata::image::LocalContext;
    use broker_metadata::records::PartitionRecord;

    fn node_with_shards(shards: u32) -> MetadataImage {
        let mut settings = Settings::default();
        settings.set("auto.shard.balance.enable", "false", None).unwrap();
        let local = LocalContext { node: NodeId(1), settings: Arc::new(settings) };
        let node = Record::Node { node: 1, rack: None, endpoints: Vec::new() };
        let records = [node, Record::Shards { node: 1, count: shards }];
        MetadataImage::empty(local).unwrap().apply(&records).unwrap().image
    }

    fn with_topic(image: &MetadataImage, number: u8, slots: &[u64]) -> MetadataImage {
        let (topic, first) = ([number; 16], image.next_log().0);
        let mut records = vec![Record::Topic { topic, name: format!("t{number}") }];
        records.extend(slots.iter().zip(0..).map(|(slot, index)| {
            let state = PartitionRecord::new([(1, first + index as u64)], *slot);
            Record::Partition { topic, index, state: Box::new(state) }
        }));
        image.apply(&records).unwrap().image
    }

    fn with_placed(image: &MetadataImage, number: u8, partitions: usize) -> MetadataImage {
        let mut placer = Placer::new(image, None, false);
        let slots: Vec<u64> = (0..partitions).map(|_| placer.next(NodeId(1), None).0).collect();
        with_topic(image, number, &slots)
    }

    fn without(image: &MetadataImage, number: u8) -> MetadataImage {
        image.apply(&[Record::RemoveTopic { topic: [number; 16] }]).unwrap().image
    }

    #[test]
    fn resharding_needs_no_slot_records_even_after_topic_churn() {
        let mut image = node_with_shards(3);
        for number in 1..200 {
            image = with_placed(&image, number, 1 + usize::from(number) % 7);
            if number > 100 {
                image = without(&image, number - 100);
            }
        }
        for shards in 1..9 {
            assert_eq!(reshard_records(&image, shards), [Record::Shards { node: 1, count: shards }]);
        }
    }

    #[test]
    fn short_lived_topics_do_not_unbalance_shards() {
        let mut image = node_with_shards(2);
        for number in 1..=20 {
            image = with_placed(&without(&with_placed(&image, 99, 1), 99), number, 1);
        }
        assert_eq!(image.shard_loads(), [10, 10]);
    }

    #[test]
    fn preferred_shard_has_room_until_it_is_far_above_its_share() {
        let room = |slots: &[u64], node, shard| {
            has_room(
                &with_topic(&node_with_shards(4), 1, slots),
                ShardAddress::new(NodeId(node), ShardId(shard)),
            )
        };
        assert!(room(&[0, 4, 8, 12], 1, 0));
        assert!(!room(&[0, 4, 8, 12, 16], 1, 0));
        assert!(room(&[0, 4, 8, 12, 16], 1, 1));
        assert!(!room(&[0], 1, 4) && !room(&[0], 2, 0));
    }

    #[test]
    fn shared_slots_are_renumbered_once() {
        let old = with_topic(&node_with_shards(2), 1, &[0, 1].repeat(12));
        let image = old.apply(&reshard_records(&old, 4)).unwrap().image;
        assert_eq!(image.shard_loads(), [6; 4]);
        assert!((1..25).all(|shards| reshard_records(&image, shards).len() == 1));
        // Here no shard would be much above its even share, but one would be empty.
        let old = with_topic(&node_with_shards(8), 1, &[0, 1, 2, 3, 4, 5, 6, 7].repeat(90));
        assert_eq!(old.apply(&reshard_records(&old, 9)).unwrap().image.shard_loads(), [80; 9]);
    }
}
