//! What is seen of the brokers from inside: one leader an epoch, one order of metadata, replicas that become alike.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use broker::ids::NodeId;
use broker::metadata::image::MetadataImage;
use broker::metadata::partition::Partition;
use broker::metadata::records::Record;
use broker::shard::PartitionId;
use broker::shard::partition::Role;
use broker::shard::shard::Shard;
use broker::start::simulated::{beliefs, keeps_transactions, serves_uncommitted, shards};
use storage::types::{LeaderEpoch, LogId, Offset};

use super::clients::TOPIC;
use super::committed::Committed;
use crate::checkers::Verdict;
use crate::history::Counts;

/// What was seen so far.
#[derive(Default)]
pub(super) struct Inside {
    /// With the life of its process, where there are other replicas.
    leaders: BTreeMap<(PartitionId, i32), (LogId, Option<u64>)>,
    sets: BTreeSet<(PartitionId, u32)>,
    /// By version; and the last that was looked at of each node.
    states: BTreeMap<u64, Vec<Record>>,
    versions: BTreeMap<i32, u64>,
    newest: Option<Arc<MetadataImage>>,
    committed: Committed,
    /// Replicas that have seen their partition lose its leader: in which epoch, and where they ended.
    closed: BTreeMap<LogId, (LeaderEpoch, Offset)>,
    /// Replicas that have led; the greatest start that any of them had.
    have_led: BTreeSet<LogId>,
    starts: BTreeMap<PartitionId, Offset>,
    ends: BTreeMap<LogId, (usize, Offset)>,
    /// A member was outrun by the start, and began anew: it may be elected before it is told of producers whose batches are all deleted.
    pub(super) may_forget: BTreeSet<PartitionId>,
}

impl Inside {
    pub(super) fn look(&mut self, counts: &mut Counts) -> Verdict {
        let shards = shards();
        for shard in &shards {
            let image = shard.image();
            let life = image.life_of(image.local_node());
            for partition in shard.partitions().iter().filter(|each| each.leadership().role == Role::Leader) {
                let (epoch, log) = (
                    partition.leadership().epoch.0,
                    (partition.log.id(), life.filter(|_| partition.log.is_replicated())),
                );
                match self.leaders.insert((partition.id, epoch), log) {
                    Some(other) if other != log => {
                        return Err(format!("{other:?} and {log:?} both lead in epoch {epoch}"));
                    }
                    known => counts.add("elections", u64::from(known.is_none() && epoch > 0)),
                }
            }
            if self.versions.insert(image.local_node().0, image.version()) == Some(image.version()) {
                continue;
            }
            self.newest = self
                .newest
                .take()
                .filter(|known| known.version() > image.version())
                .or(Some(Arc::clone(&image)));
            let state = image.state();
            if *self.states.entry(image.version()).or_insert_with(|| state.clone()) != state {
                return Err(format!("two images have version {}", image.version()));
            }
            for topic in image.topics() {
                for each in topic.partitions.iter().filter(|each| each.in_sync_version > 0) {
                    let is_new = self
                        .sets
                        .insert((PartitionId { topic: topic.id, index: each.index }, each.in_sync_version));
                    counts.add("changes of sets", u64::from(is_new));
                }
            }
        }
        if serves_uncommitted() {
            return Err("groups are served from a log whose end is not committed".to_owned());
        }
        self.look_at_followers(&shards)?;
        self.newest.as_ref().map_or(Ok(()), |image| self.committed.look(&shards, image))
    }

    /// They take nothing during an election, and delete only what a leader has.
    fn look_at_followers(&mut self, shards: &[Rc<Shard>]) -> Verdict {
        let all: Vec<_> = shards
            .iter()
            .flat_map(|shard| shard.partitions().into_iter().map(move |each| (shard, each)))
            .collect();
        for (_, each) in &all {
            if each.leadership().role == Role::Leader {
                self.have_led.insert(each.log.id());
            }
            let start = self.starts.entry(each.id).or_insert(Offset::ZERO);
            if self.have_led.contains(&each.log.id()) {
                *start = each.log.start_offset().max(*start);
            }
        }
        let before = std::mem::take(&mut self.closed);
        for (shard, each) in &all {
            let (log, image) = (&each.log, shard.image());
            if log.start_offset() > self.starts[&each.id] {
                return Err(format!("log {} starts at {}, as no leader has", log.id(), log.start_offset()));
            }
            let Some((_, described)) = image.partition_of(log.id()) else { continue };
            let was = self.ends.insert(log.id(), (log.producer_count(), log.end_offset()));
            if was.is_some_and(|(count, end)| log.producer_count() < count || end < log.start_offset())
                && described.in_sync().is_some_and(|set| set.has(log.id()))
            {
                self.may_forget.insert(each.id);
            }
            // A shard follows the next leader a moment before it shows that image.
            if described.leader.is_none()
                && !self.leaders.contains_key(&(each.id, described.leader_epoch.0))
                && each.leadership().epoch <= described.leader_epoch
            {
                let now = (described.leader_epoch, log.end_offset());
                // One that was told before to begin anew does so when that is durable, and answers afterwards.
                let has_records = log.start_offset() < now.1;
                if has_records
                    && before.get(&log.id()).is_some_and(|before| before.0 == now.0 && before.1 < now.1)
                {
                    return Err(format!("log {} has grown during an election: {now:?}", log.id()));
                }
                self.closed.insert(log.id(), now);
            }
        }
        Ok(())
    }

    /// Disks are lost that may have had the only copies.
    pub(super) fn forget_records(&mut self) {
        self.committed = Committed::default();
    }

    /// The node at an address goes down, and was looked at in this step.
    pub(super) fn keep(&mut self, address: SocketAddr) {
        if let Some(node) = self.newest.as_ref().and_then(|image| node_at(image, address)) {
            self.committed.keep(node);
        }
    }
}

/// The newest that any shard has.
pub(super) fn version() -> u64 {
    shards().iter().map(|shard| shard.image().version()).max().unwrap_or(0)
}

/// The records of that image.
pub(super) fn state() -> Vec<Record> {
    newest().map(|image| image.state()).unwrap_or_default()
}

/// The newest of a partition of the topic that any shard knows.
pub(super) fn epoch(index: i32) -> i32 {
    let of = |shard: &Shard| Some(shard.image().topic(TOPIC)?.partition(index)?.leader_epoch.0);
    shards().iter().filter_map(|shard| of(shard)).max().unwrap_or(i32::MAX)
}

/// That any shard has.
pub(super) fn newest() -> Option<Arc<MetadataImage>> {
    shards().iter().map(|shard| shard.image()).max_by_key(|image| image.version())
}

/// The number of the node at an address.
pub(super) fn node_at(image: &MetadataImage, address: SocketAddr) -> Option<NodeId> {
    image.seats()?.all.iter().find(|seat| seat.address == address.to_string()).map(|seat| seat.node)
}

/// Whether there are so many nodes, all live and to stay, all replicas are in sync, and nothing moves.
pub(super) fn is_whole(image: &MetadataImage, nodes: usize) -> bool {
    let is_whole = |each: &Partition| {
        each.moving.is_none()
            && each.given_up.is_empty()
            && each.replicas.iter().all(|replica| replica.in_sync)
    };
    image.nodes().len() == nodes
        && image.nodes().all(|node| !node.is_fenced && !node.is_leaving())
        && image.partitions().all(|(_, each)| is_whole(each))
}

/// Whether all nodes are live and have one image, all replicas are in sync and have the same, and the preferred ones lead.
pub(super) fn are_alike(nodes: usize, may_forget: &BTreeSet<PartitionId>) -> bool {
    let (all, version) = (shards(), version());
    let Some(image) = newest().filter(|image| is_whole(image, nodes)) else { return false };
    let mut logs: BTreeMap<PartitionId, Vec<_>> = BTreeMap::new();
    for partition in all.iter().flat_map(|shard| shard.partitions()) {
        let (log, bounds) = (&partition.log, partition.bounds());
        logs.entry(partition.id).or_default().push((
            bounds.high_watermark,
            bounds.end,
            bounds.last_stable,
            log.epochs().pop().map(|(epoch, _)| epoch),
            log.producers_behind(None)
                .iter()
                .filter(|each| !may_forget.contains(&partition.id) || !super::clients::writes_once(each.id.0))
                .map(|each| (each.id, each.last_sequence))
                .collect::<Vec<_>>(),
        ));
    }
    let are_alike = |topic, partition: &Partition| {
        let copies = logs.get(&PartitionId { topic, index: partition.index }).map_or(&[][..], Vec::as_slice);
        partition.leader == Some(partition.replicas[0].log)
            && copies.len() == partition.replicas.len()
            && copies.iter().all(|copy| *copy == copies[0] && copy.0 == copy.1)
    };
    // Those of the groups grow, one after the other, when a node has come.
    let least = image.staying().count().min(3);
    all.iter().all(|shard| shard.image().version() == version)
        && !keeps_transactions()
        && image.partitions().all(|(topic, each)| !topic.internal || each.replicas.len() >= least)
        && image.topics().all(|topic| topic.partitions.iter().all(|partition| are_alike(topic.id, partition)))
}

/// For a failure.
pub(super) fn describe() -> String {
    let mut lines = Vec::new();
    for shard in shards() {
        let image = shard.image();
        let fenced: Vec<_> = image.nodes().filter(|node| node.is_fenced).map(|node| node.id.0).collect();
        lines.push(format!(
            "node {} shard {}: version {}, fenced {fenced:?}",
            image.local_node(),
            shard.index,
            image.version()
        ));
        for each in shard.partitions() {
            let (log, set) =
                (&each.log, image.partition_of(each.log.id()).and_then(|(_, partition)| partition.in_sync()));
            lines.push(format!(
                "  {} log {}: {:?} {:?} {set:?} {:?} {} producers",
                log.name(),
                log.id(),
                each.leadership(),
                each.bounds(),
                log.epochs().last(),
                log.producer_count()
            ));
        }
    }
    if let Some(image) = newest() {
        lines.extend(image.nodes().map(|node| format!("{:?}", node.seat)));
        for (topic, each) in image.partitions() {
            let replicas: Vec<_> = each
                .replicas
                .iter()
                .map(|each| (each.node.0, each.log.0, each.in_sync, each.growing))
                .collect();
            lines.push(format!(
                "{}-{}: {replicas:?} {:?} {:?}",
                topic.name, each.index, each.given_up, each.moving
            ));
        }
    }
    lines.join("\n")
}

/// Whether all shards of a node know that their metadata are current.
pub(super) fn is_in_touch(node: NodeId) -> bool {
    beliefs().iter().all(|(shard, trusts, _)| *trusts || shard.image().local_node() != node)
}

/// Whether the first shard has a topic.
pub(super) fn has_topic(name: &str) -> bool {
    shards()[0].image().has_topic(name)
}
