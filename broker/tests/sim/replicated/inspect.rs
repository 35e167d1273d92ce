//! Checks invariants on the brokers' internal state: one leader per epoch, a single order of metadata, and
//! replicas that converge.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use broker_config::ids::NodeId;
use broker_metadata::image::{MetadataImage, Topic};
use broker_metadata::partition::Partition;
use broker_metadata::records::Record;
use broker_node::start::simulated::{
    connectivity_states, leaks_transaction_memory, serves_uncommitted, shards,
};
use broker_shard::PartitionId;
use broker_shard::partition::Role;
use broker_shard::shard::{Shard, can_open_on_demand};
use storage::types::{LeaderEpoch, LogId, Offset};

use super::clients::TOPIC;
use super::committed::CommitChecker;
use super::faults::address;
use crate::checkers::{Verdict, ownership};
use crate::history::Counts;

/// The internal state observed so far.
#[derive(Default)]
pub(super) struct Inspector {
    /// The leader of each partition and epoch: its log and, if the partition is replicated, its process
    /// incarnation.
    leaders: BTreeMap<(PartitionId, i32), (LogId, Option<u64>)>,
    isr_versions: BTreeSet<(PartitionId, u32)>,
    /// The records of each metadata version. `versions` holds the last version checked on each node.
    states: BTreeMap<u64, Vec<Record>>,
    versions: BTreeMap<i32, u64>,
    newest: Option<Arc<MetadataImage>>,
    committed: CommitChecker,
    /// Replicas that have seen their partition lose its leader, with the epoch and their log end offset.
    leaderless: BTreeMap<LogId, (LeaderEpoch, Offset)>,
    /// Replicas that have been leaders. `starts` holds the highest log start offset of any of them.
    seen_as_leader: BTreeSet<LogId>,
    starts: BTreeMap<PartitionId, Offset>,
    ends: BTreeMap<LogId, (usize, Offset)>,
    /// Partitions where an ISR member fell behind the log start offset and was reset. It may be elected
    /// before it learns of producers whose batches were all deleted.
    pub(super) may_lose_producers: BTreeSet<PartitionId>,
}

impl Inspector {
    pub(super) fn check(&mut self, counts: &mut Counts) -> Verdict {
        let shards = shards();
        for shard in &shards {
            let image = shard.image();
            let incarnation = image.incarnation_of(image.local_node());
            if let Some(file) = shard.partitions().iter().find_map(|partition| partition.log.corrupt_file()) {
                return Err(format!("the scrubber reports corruption in {}", file.display()));
            }
            for partition in
                shard.partitions().iter().filter(|replica| replica.leadership().role == Role::Leader)
            {
                let (epoch, log) = (
                    partition.leadership().epoch.0,
                    (partition.log.id(), incarnation.filter(|_| partition.log.is_replicated())),
                );
                match self.leaders.insert((partition.id, epoch), log) {
                    Some(other) if other != log => {
                        return Err(format!("{other:?} and {log:?} are both leaders in epoch {epoch}"));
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
            if let Some(loss) =
                image.losses().reports.iter().find(|loss| loss.topic == TOPIC && loss.committed > 0)
            {
                return Err(format!("committed records were truncated: {loss:?}"));
            }
            let state = image.snapshot_records();
            if *self.states.entry(image.version()).or_insert_with(|| state.clone()) != state {
                return Err(format!("two different images have version {}", image.version()));
            }
            for topic in image.topics() {
                for partition in topic.partitions.iter().filter(|partition| partition.isr_version > 0) {
                    let is_new = self.isr_versions.insert((
                        PartitionId { topic: topic.id, index: partition.index },
                        partition.isr_version,
                    ));
                    counts.add("ISR changes", u64::from(is_new));
                }
            }
        }
        if serves_uncommitted() {
            return Err("groups are served from a log with an uncommitted tail".to_owned());
        }
        ownership::check_single_owners()?;
        self.check_followers(&shards)?;
        self.newest.as_ref().map_or(Ok(()), |image| self.committed.check(&shards, image))
    }

    /// Checks that followers append nothing during an election, and delete only what a leader has deleted.
    fn check_followers(&mut self, shards: &[Rc<Shard>]) -> Verdict {
        let all: Vec<_> = shards
            .iter()
            .flat_map(|shard| shard.partitions().into_iter().map(move |replica| (shard, replica)))
            .collect();
        for (_, replica) in &all {
            if replica.leadership().role == Role::Leader {
                self.seen_as_leader.insert(replica.log.id());
            }
            let start = self.starts.entry(replica.id).or_insert(Offset::ZERO);
            if self.seen_as_leader.contains(&replica.log.id()) {
                *start = replica.log.start_offset().max(*start);
            }
        }
        let before = std::mem::take(&mut self.leaderless);
        for (shard, replica) in &all {
            let (log, image) = (&replica.log, shard.image());
            if log.start_offset() > self.starts[&replica.id] {
                return Err(format!(
                    "log {} starts at {}, beyond the start of every leader",
                    log.id(),
                    log.start_offset()
                ));
            }
            let Some((_, partition)) = image.partition_of(log.id()) else { continue };
            let previous = self.ends.insert(log.id(), (log.producer_count(), log.end_offset()));
            if previous.is_some_and(|(count, end)| log.producer_count() < count || end < log.start_offset())
                && partition.isr().is_some_and(|isr| isr.contains(log.id()))
            {
                self.may_lose_producers.insert(replica.id);
            }
            // A shard starts following the next leader just before it publishes the corresponding image.
            if partition.leader.is_none()
                && !self.leaders.contains_key(&(replica.id, partition.leader_epoch.0))
                && replica.leadership().epoch <= partition.leader_epoch
            {
                let now = (partition.leader_epoch, log.end_offset());
                // A replica that was told earlier to reset its log does so once that is durable, and reports
                // its state afterward.
                let has_records = log.start_offset() < now.1;
                if has_records
                    && before.get(&log.id()).is_some_and(|before| before.0 == now.0 && before.1 < now.1)
                {
                    return Err(format!("log {} grew during an election: {now:?}", log.id()));
                }
                self.leaderless.insert(log.id(), now);
            }
        }
        Ok(())
    }

    /// Resets the commit checker after the loss of disks that may have held the only copies.
    pub(super) fn reset_commit_checker(&mut self) {
        self.committed = CommitChecker::default();
    }

    /// Retains the last sampled state of the node at `address`, which is going down. The node must have been
    /// sampled in this step.
    pub(super) fn retain_final_state(&mut self, address: SocketAddr) {
        if let Some(node) = self.newest.as_ref().and_then(|image| node_at(image, address)) {
            self.committed.retain_final_state(node);
        }
    }
}

/// Returns the highest metadata version on any shard.
pub(super) fn version() -> u64 {
    shards().iter().map(|shard| shard.image().version()).max().unwrap_or(0)
}

/// Returns the records of the newest metadata image.
pub(super) fn state() -> Vec<Record> {
    newest_image().map(|image| image.snapshot_records()).unwrap_or_default()
}

/// Returns the highest leader epoch that any shard knows for partition `index` of the main topic.
pub(super) fn epoch(index: i32) -> i32 {
    let epoch_on = |shard: &Shard| Some(shard.image().topic(TOPIC)?.partition(index)?.leader_epoch.0);
    shards().iter().filter_map(|shard| epoch_on(shard)).max().unwrap_or(i32::MAX)
}

/// Returns whether some shard may have seen partition `index` of the main topic below `min.insync.replicas` since the
/// metadata had the given version.
pub(super) fn may_have_lacked_min_isr(index: i32, version: u64) -> bool {
    let may_have_lacked = |image: &MetadataImage| {
        let topic = image.topic(TOPIC)?;
        let partition = topic.partition(index)?;
        let is_live = |node| image.nodes().any(|it| it.id == node && !it.is_fenced);
        let live = partition.replicas.iter().filter(|replica| replica.in_sync && is_live(replica.node));
        let min_isr = topic.min_isr(partition);
        Some(min_isr > 1 && (image.version() > version || live.count() < min_isr))
    };
    shards().iter().any(|shard| may_have_lacked(&shard.image()).unwrap_or(false))
}

/// Returns the newest metadata image on any shard.
pub(super) fn newest_image() -> Option<Arc<MetadataImage>> {
    shards().iter().map(|shard| shard.image()).max_by_key(|image| image.version())
}

pub(super) fn partition_id(topic: &str, index: i32) -> Option<PartitionId> {
    Some(PartitionId { topic: newest_image()?.topic(topic)?.id, index })
}

/// Returns the index of the node that leads a partition.
pub(super) fn leader_of(topic: &str, index: i32) -> Option<usize> {
    let image = newest_image()?;
    let leader = image.topic(topic)?.partition(index)?.leader_replica()?.node;
    (0..3).find(|node| node_at(&image, address(*node)) == Some(leader))
}

/// Returns the newest leader epoch of the first partition of a topic.
pub(super) fn leader_epoch(topic: &str) -> Option<LeaderEpoch> {
    Some(newest_image()?.topic(topic)?.partition(0)?.leader_epoch)
}

/// Returns all replicas of a topic on the nodes that are running.
pub(super) fn replicas(topic: &str) -> Vec<Rc<broker_shard::partition::Partition>> {
    let id = partition_id(topic, 0).map(|id| id.topic);
    let all = shards().into_iter().flat_map(|shard| shard.partitions());
    all.filter(|replica| Some(replica.id.topic) == id).collect()
}

/// Returns the highest log end offset of a partition of [`TOPIC`].
pub(super) fn log_end(partition: i32) -> i64 {
    let replicas = replicas(TOPIC).into_iter().filter(|replica| replica.id.index == partition);
    replicas.map(|replica| replica.log.end_offset().0).max().unwrap_or(i64::MAX)
}

/// Returns the ID of the node registered at `address`.
pub(super) fn node_at(image: &MetadataImage, address: SocketAddr) -> Option<NodeId> {
    image
        .registrations()?
        .nodes
        .iter()
        .find(|registration| registration.address == address.to_string())
        .map(|registration| registration.node)
}

/// Returns whether the cluster has `nodes` nodes, none of them fenced or leaving, with all replicas in sync
/// and no reassignment in progress.
pub(super) fn is_healthy(image: &MetadataImage, nodes: usize) -> bool {
    let is_in_sync = |partition: &Partition| {
        partition.reassignment.is_none()
            && partition.lost_replicas.is_empty()
            && partition.replicas.iter().all(|replica| replica.in_sync)
    };
    image.nodes().len() == nodes
        && image.nodes().all(|node| !node.is_fenced && !node.is_decommissioning())
        && image.partitions().all(|(_, partition)| is_in_sync(partition))
}

/// Returns whether the cluster is healthy, all shards have the same image, all replicas are identical, and
/// the preferred replicas lead.
pub(super) fn has_converged(nodes: usize, may_lose_producers: &BTreeSet<PartitionId>) -> bool {
    let (all, version) = (shards(), version());
    let Some(image) = newest_image().filter(|image| is_healthy(image, nodes)) else { return false };
    let mut logs: BTreeMap<PartitionId, Vec<_>> = BTreeMap::new();
    for partition in all.iter().flat_map(|shard| shard.partitions()) {
        let (log, bounds) = (&partition.log, partition.bounds());
        logs.entry(partition.id).or_default().push((
            bounds.high_watermark,
            bounds.end,
            bounds.last_stable,
            log.epochs().pop().map(|(epoch, _)| epoch),
            log.producers_after(None)
                .iter()
                .filter(|producer| {
                    !may_lose_producers.contains(&partition.id) || !super::clients::writes_once(producer.id.0)
                })
                .map(|producer| (producer.id, producer.last_sequence))
                .collect::<Vec<_>>(),
        ));
    }
    let replicas_match = |topic: &Topic, partition: &Partition| {
        let copies =
            logs.get(&PartitionId { topic: topic.id, index: partition.index }).map_or(&[][..], Vec::as_slice);
        let is_unopened = copies.is_empty() && can_open_on_demand(topic, partition);
        partition.leader == Some(partition.replicas[0].log)
            && (is_unopened || copies.len() == partition.replicas.len())
            && copies.iter().all(|copy| *copy == copies[0] && copy.0 == copy.1)
    };
    // After a node joins, the partitions of the internal topics gain replicas one at a time.
    let min_replicas = image.assignable_nodes().count().min(3);
    all.iter().all(|shard| shard.image().version() == version)
        && !leaks_transaction_memory()
        && image
            .partitions()
            .all(|(topic, partition)| !topic.internal || partition.replicas.len() >= min_replicas)
        && image
            .topics()
            .all(|topic| topic.partitions.iter().all(|partition| replicas_match(topic, partition)))
}

/// Describes the state of all shards and replicas, for failure messages.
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
        for replica in shard.partitions() {
            let (log, isr) = (
                &replica.log,
                image.partition_of(replica.log.id()).and_then(|(_, partition)| partition.isr()),
            );
            lines.push(format!(
                "  {} log {}: {:?} {:?} {isr:?} {:?} {} producers",
                log.name(),
                log.id(),
                replica.leadership(),
                replica.bounds(),
                log.epochs().last(),
                log.producer_count()
            ));
        }
    }
    if let Some(image) = newest_image() {
        lines.extend(image.nodes().map(|node| format!("{:?}", node.registration)));
        for (topic, partition) in image.partitions() {
            let replicas: Vec<_> = partition
                .replicas
                .iter()
                .map(|replica| (replica.node.0, replica.log.0, replica.in_sync, replica.is_adding))
                .collect();
            lines.push(format!(
                "{}-{}: {replicas:?} {:?} {:?}",
                topic.name, partition.index, partition.lost_replicas, partition.reassignment
            ));
        }
    }
    lines.join("\n")
}

/// Returns whether all shards of `node` know that their metadata is current.
pub(super) fn has_fresh_metadata(node: NodeId) -> bool {
    connectivity_states().iter().all(|(shard, is_fresh, _)| *is_fresh || shard.image().local_node() != node)
}

/// Returns whether the first shard's image contains the topic.
pub(super) fn has_topic(name: &str) -> bool {
    shards()[0].image().has_topic(name)
}
