//! Packs the replicas that a node has of one topic onto few of its shards.
//!
//! A packed topic uses one shard of each disk, and one more for every [`PACKED_REPLICAS_MAX`] replicas on that disk.
//! The replicas on a shard share one slot, so they stay together with any number of cores. Different topics get
//! different slots, on the least loaded shards.
//!
//! A follower takes the slot of its leader where it can, because every pair of shards that replicate to each other
//! needs a stream.

use std::collections::BTreeMap;

use broker_config::ids::{NodeId, ShardId, ShardSlot};
use wire::kafka::Uuid;

use crate::image::{MetadataImage, Topic};
use crate::limits::PACKED_REPLICAS_MAX;
use crate::topic_name::internal_topics;

/// Assigns slots to the new replicas of one batch of records.
#[derive(Debug)]
pub struct Packer<'a> {
    image: &'a MetadataImage,
    shards: BTreeMap<NodeId, Vec<Candidate>>,
    /// For each topic and node, the shards that have its replicas.
    topics: BTreeMap<(Uuid, NodeId), BTreeMap<usize, Share>>,
}

/// A new replica.
#[derive(Debug, Clone, Copy)]
pub struct NewReplica {
    /// The ID of its topic, which need not be in the image yet.
    pub topic: Uuid,
    /// The node that gets the replica.
    pub node: NodeId,
    /// How many more replicas of the topic the node is known to get after this one.
    pub remaining: usize,
    /// The node and the slot of the partition's preferred leader, or `None` if this is that replica.
    pub leader: Option<(NodeId, ShardSlot)>,
    /// The shard that the replica must be on, if any.
    pub shard: Option<ShardId>,
}

#[derive(Debug)]
struct Candidate {
    load: u32,
    /// An unused slot of the shard.
    next: ShardSlot,
}

/// The replicas of one topic on one shard.
#[derive(Debug, Default)]
struct Share {
    replicas: usize,
    /// The slot that further replicas join, and the number of replicas that have it.
    newest: (ShardSlot, usize),
}

/// How well a shard suits a new replica. The lowest rank wins, and the fields are compared from top to bottom.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// Whether the replica should follow its leader, and this is not the leader's shard.
    fails_to_follow: bool,
    /// The topic's replicas on the shard's disk.
    replicas_on_disk: usize,
    /// The topic's replicas on the shard.
    replicas_on_shard: usize,
    /// Whether this is not the leader's shard.
    is_apart: bool,
    load: u32,
    next_slot: ShardSlot,
}

impl MetadataImage {
    /// Returns whether a topic's replicas on `node` could ever move between shards.
    pub fn is_movable(&self, topic: &Topic, node: NodeId) -> bool {
        !topic.internal && !topic.config.is_in_memory() && !self.broker_ids(node).is_per_shard()
    }

    /// Returns whether `node` packs the new replicas of topics that are neither internal nor in memory.
    pub fn packs_topics(&self, node: NodeId) -> bool {
        self.running().log.balances_shards && !self.broker_ids(node).is_per_shard()
    }

    /// Returns a measure of the replicas on each shard of `node`, in which a preferred leader counts twice. With equal
    /// weights, the leaders and the shards could take turns in step, and some shards would get all leaders.
    pub fn placement_loads(&self, node: NodeId) -> Vec<u32> {
        let shards = self.node(node).map_or(1, |node| node.shards.max(1));
        let mut loads = vec![0; shards as usize];
        if let Some(counts) = self.shard_loads.get(&node) {
            for (load, (replicas, leaders)) in
                loads.iter_mut().zip(counts.replicas.iter().zip(&counts.leaders))
            {
                *load = replicas + leaders;
            }
        }
        // Internal partitions are small, so they must not keep other topics off the first disk.
        if node == self.local_node() && self.disks_of(node).count > 1 {
            for (_, _, slot) in self.unreplicated_internal_partitions() {
                let load = &mut loads[slot.shard(shards).index()];
                *load = load.saturating_sub(2);
            }
        }
        loads
    }

    /// Returns the topic, index and slot of each internal partition whose only replica is on the local node.
    pub fn unreplicated_internal_partitions(&self) -> impl Iterator<Item = (Uuid, i32, ShardSlot)> {
        let topics = internal_topics().filter_map(|name| self.topic(name));
        topics.flat_map(move |topic| {
            let unreplicated = topic.partitions.iter().filter(|partition| partition.replicas.len() == 1);
            unreplicated.filter_map(move |partition| {
                Some((topic.id, partition.index, partition.replica_on(self.local_node())?.slot))
            })
        })
    }
}

/// Returns the number of shards onto which this many replicas of a topic on one disk are packed, if the disk has as many.
pub fn packed_shards(replicas: usize) -> usize {
    replicas.div_ceil(PACKED_REPLICAS_MAX)
}

impl<'a> Packer<'a> {
    /// Creates a packer for a batch that will be applied to `image`.
    pub fn new(image: &'a MetadataImage) -> Self {
        Self { image, shards: BTreeMap::new(), topics: BTreeMap::new() }
    }

    /// Returns the slot for a new replica. Unless it can follow its leader, it goes to the online disk that has the
    /// fewest replicas of its topic. It joins those, unless the topic needs another shard there.
    pub fn place(&mut self, replica: NewReplica) -> ShardSlot {
        let (image, NewReplica { topic, node, .. }) = (self.image, replica);
        let shards = self.shards.entry(node).or_insert_with(|| candidates(image, node));
        let shares = self.topics.entry((topic, node)).or_insert_with(|| shares_of(image, topic, node));
        let disks = image.disks_of(node);
        let disk_count = disks.count as usize;
        // The topic's replicas and shards on each disk.
        let mut by_disk = vec![(0, 0); disk_count];
        for (shard, share) in &*shares {
            let (replicas, used) = &mut by_disk[shard % disk_count];
            (*replicas, *used) = (*replicas + share.replicas, *used + 1);
        }
        let total = by_disk.iter().map(|(replicas, _)| replicas).sum::<usize>() + 1 + replica.remaining;
        let online = (0..disks.count).filter(|disk| !disks.offline.contains(*disk)).count();
        let width = packed_shards(total.div_ceil(online.max(1)));
        let step = shards.len() as u32;
        let aligned = replica.leader.map(|(_, slot)| slot.shard(step).index());
        // With other disks than the leader, following it could leave some of them unused.
        let follows = replica.leader.is_some_and(|(leader, _)| image.disks_of(leader).count == disks.count);
        let ranked = shards.iter().enumerate().filter_map(|(shard, candidate)| {
            let ((on_disk, used), share) = (by_disk[shard % disk_count], shares.get(&shard));
            let is_allowed = disks.is_online(candidate.next) && (share.is_some() || used < width);
            let is_apart = aligned != Some(shard);
            let rank = Rank {
                fails_to_follow: follows && is_apart,
                replicas_on_disk: on_disk,
                replicas_on_shard: share.map_or(0, |share| share.replicas),
                is_apart,
                load: candidate.load,
                next_slot: candidate.next,
            };
            is_allowed.then_some((rank, shard))
        });
        let best = || ranked.min().map_or(0, |(_, shard)| shard);
        let shard = replica.shard.filter(|shard| shard.0 < step).map_or_else(best, ShardId::index);
        let (candidate, share) = (&mut shards[shard], shares.entry(shard).or_default());
        // Limiting the replicas in a slot lets a large topic use more cores if the node gets them.
        if share.replicas == 0 || share.newest.1 >= PACKED_REPLICAS_MAX {
            let slot =
                replica.leader.filter(|_| aligned == Some(shard)).map_or(candidate.next, |(_, slot)| slot);
            share.newest = (slot, 0);
            candidate.next = candidate.next.max(ShardSlot(slot.0 + u64::from(step)));
        }
        share.replicas += 1;
        share.newest.1 += 1;
        candidate.load += 1 + u32::from(replica.leader.is_none());
        assert!(share.newest.0.shard(step).index() == shard);
        share.newest.0
    }
}

fn candidates(image: &MetadataImage, node: NodeId) -> Vec<Candidate> {
    // Followers do not advance the next slot of their node, so this starts above those of all nodes.
    let from = image.nodes().map(|node| image.next_slot(node.id)).max().unwrap_or_default();
    let loads = image.placement_loads(node);
    let shards = loads.len() as u32;
    let candidate = |(load, shard)| Candidate { load, next: from.next_on(ShardId(shard), shards) };
    loads.into_iter().zip(0..).map(candidate).collect()
}

fn shares_of(image: &MetadataImage, topic: Uuid, node: NodeId) -> BTreeMap<usize, Share> {
    let mut shares = BTreeMap::<usize, Share>::new();
    let partitions = image.topic_by_id(&topic).into_iter().flat_map(|topic| &topic.partitions);
    for replica in partitions.filter_map(|partition| partition.replica_on(node)) {
        let share = shares.entry(image.shard_of(replica).index()).or_default();
        share.replicas += 1;
        if replica.slot > share.newest.0 {
            share.newest = (replica.slot, 0);
        }
        share.newest.1 += usize::from(replica.slot == share.newest.0);
    }
    shares
}
