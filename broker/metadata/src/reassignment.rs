//! Changes to a partition's replica set: reassignment, replica loss and unclean election.
//!
//! A reassignment replaces one replica at a time. A new replica is added and catches up, the leader adds it
//! to the ISR and removes an old one, and the old replica is then dropped. Only leaders change the ISR, so a
//! reassignment loses no records. The exception is a partition of a memory topic, which moves at once and empty.
//!
//! Every change to the replica set bumps the leader epoch, so the replica set is fixed for the duration of a
//! leadership.

use std::sync::Arc;

use broker_config::ids::NodeId;
use reactor::injected_bugs::{InjectedBug, is_injected};
use storage::types::{LogId, Offset};
use wire::kafka::Uuid;

use crate::image::MetadataImage;
use crate::packing::{NewReplica, Packer};
use crate::partition::{LostReplica, Partition, Reassignment, Replica};
use crate::records::Record;

/// Collects partition changes into one batch of records.
#[derive(Debug)]
pub struct PartitionChanges<'a> {
    /// The image that the batch will be applied to.
    pub image: &'a MetadataImage,
    /// The records collected so far.
    pub records: Vec<Record>,
    next_log: LogId,
    packer: Packer<'a>,
}

impl Partition {
    /// Returns the target nodes of the ongoing reassignment, or the current nodes if there is none.
    pub fn target_nodes(&self) -> Vec<NodeId> {
        let current = || self.replicas.iter().map(|replica| replica.node).collect();
        self.reassignment.as_ref().map_or_else(current, |reassignment| reassignment.to.clone())
    }

    /// Returns the number of replicas that count toward `min.insync.replicas`, which caps that setting.
    pub fn effective_replica_count(&self) -> usize {
        let counted = self.replicas.iter().filter(|replica| !replica.is_adding).count();
        self.retained_replica_count().map_or(counted, |retained| counted.min(retained))
    }

    /// Returns how many replicas the reassignment must retain for now, or `None` if there is no reassignment.
    ///
    /// The count drops to the target size only once every target node has an in-sync replica, which may never
    /// happen.
    fn retained_replica_count(&self) -> Option<usize> {
        let Reassignment { from, to } = self.reassignment.as_deref()?;
        Some(
            match to
                .iter()
                .filter(|node| self.replica_on(**node).is_some_and(|replica| replica.in_sync))
                .count()
            {
                0 => usize::MAX,
                in_sync if in_sync == to.len() => in_sync,
                _ => to.len().max(from.len()),
            },
        )
    }

    /// Returns whether the reassignment removes `replica`, now or in a later step.
    pub fn is_removing(&self, replica: &Replica) -> bool {
        self.reassignment.as_ref().is_some_and(|reassignment| !reassignment.to.contains(&replica.node))
    }

    /// Returns the replica that the reassignment should remove next, if one can be spared. The leader is
    /// removed last.
    pub fn next_to_remove(&self) -> Option<&Replica> {
        self.reassignment.as_ref()?;
        let has_surplus = |predicate: fn(&Replica) -> bool| {
            self.retained_replica_count().is_some_and(|retained| {
                retained < self.replicas.iter().filter(|replica| predicate(replica)).count()
            })
        };
        let (isr_surplus, replica_surplus) =
            (has_surplus(|replica| replica.in_sync), has_surplus(|replica| !replica.is_adding));
        let is_removable = |replica: &&Replica| {
            self.is_removing(replica)
                && (replica.is_adding || if replica.in_sync { isr_surplus } else { replica_surplus })
        };
        self.replicas
            .iter()
            .filter(is_removable)
            .min_by_key(|replica| (replica.in_sync, self.leader == Some(replica.log)))
    }

    /// Returns whether losing the replica on `node` would leave too few ISR members for an election. If so,
    /// that replica may have the only copy of committed records.
    pub fn depends_on(&self, node: NodeId) -> bool {
        !self.can_elect(|replica| replica.node != node)
    }

    /// Returns whether the ISR members that match `predicate` form an election quorum.
    pub fn can_elect(&self, predicate: impl Fn(&Replica) -> bool) -> bool {
        let matching = self.replicas.iter().filter(|replica| replica.in_sync && predicate(replica)).count();
        self.isr().is_some_and(|isr| matching >= isr.election_quorum())
    }

    /// Returns the partition with its replica on `node` declared lost and replaced by the empty log
    /// `allocate_log`, as of image `version`.
    ///
    /// If the partition [depends on](Self::depends_on) that replica, it continues uncleanly with the best
    /// remaining replicas on nodes for which `have_disk` holds.
    #[must_use]
    pub fn with_rebuilt_replica(
        &self,
        node: NodeId,
        new_log: LogId,
        version: u64,
        have_disk: impl Fn(NodeId) -> bool,
    ) -> Self {
        let member = self.replica_on(node).filter(|replica| replica.in_sync);
        let in_sync = member.is_some() && is_injected(InjectedBug::EmptyDiskInSync);
        let lost = member
            .filter(|_| !in_sync && !is_injected(InjectedBug::LostDiskDropped))
            .map(|member| LostReplica { log: member.log, in_sync: true });
        let replica = |old: &Replica| {
            if old.node == node { Replica { log: new_log, in_sync, ..old.clone() } } else { old.clone() }
        };
        let next = Self {
            replicas: self.replicas.iter().map(replica).collect(),
            lost_replicas: self.lost_replicas.iter().copied().chain(lost).collect(),
            ..self.clone()
        };
        if !self.depends_on(node) {
            return next.in_next_epoch(version);
        }
        next.with_unclean_isr(version, |replica| replica.in_sync)
            .or_else(|| {
                next.with_unclean_isr(version, |replica| replica.node != node && have_disk(replica.node))
            })
            .or_else(|| next.with_unclean_isr(version, |replica| replica.node == node))
            .unwrap_or(next)
    }

    /// Starts an unclean election: the replicas that match `predicate` become the ISR, whatever they lack.
    /// Returns `None` if none match.
    pub fn with_unclean_isr(&self, version: u64, predicate: impl Fn(&Replica) -> bool) -> Option<Self> {
        let replica = |old: &Replica| Replica {
            in_sync: predicate(old),
            is_adding: old.is_adding && !predicate(old),
            ..old.clone()
        };
        let next = Self {
            replicas: self.replicas.iter().map(replica).collect(),
            lost_replicas: Box::default(),
            isr_version: self.isr_version.saturating_add(1),
            min_start_offset: Offset::ZERO,
            ..self.clone()
        };
        let next = next.isr().map(|_| next.in_next_epoch(version))?;
        Some(Self { unproven_epoch: next.leader_epoch, ..next })
    }

    /// Starts an unclean election among the live replicas if every ISR member is still waiting for a
    /// replacement disk and thus has no records. Otherwise returns `None`.
    pub fn recover_diskless_isr(&self, image: &MetadataImage) -> Option<Self> {
        let is_empty = self.lost_replicas.is_empty()
            && self.replicas.iter().all(|replica| !replica.in_sync || !image.has_disk(replica.node));
        is_empty
            .then(|| self.with_unclean_isr(image.version() + 1, |replica| image.is_replica_live(replica)))?
    }

    /// Drops the replicas that the reassignment removes and that have already left the ISR.
    fn drop_removed_replicas(&mut self) {
        while let Some(removed) =
            self.next_to_remove().filter(|replica| !replica.in_sync).map(|replica| replica.log)
        {
            self.replicas = self.replicas.iter().filter(|replica| replica.log != removed).cloned().collect();
        }
    }

    /// Bumps the leader epoch. An unreplicated partition keeps its leader, because it needs no election.
    #[must_use]
    pub fn in_next_epoch(&self, version: u64) -> Self {
        Self { leader: self.is_unreplicated().then(|| self.replicas[0].log), ..self.with_epoch_bump(version) }
    }

    /// Returns the record that stores the ongoing reassignment, or that clears it if there is none.
    pub fn reassignment_record(&self, topic: Uuid) -> Record {
        let ids = |nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect();
        let (from, to) = self
            .reassignment
            .as_ref()
            .map(|reassignment| (ids(&reassignment.from), ids(&reassignment.to)))
            .unwrap_or_default();
        Record::Reassignment { topic: topic.0, index: self.index, from, to }
    }

    /// Returns the partition with a reassignment to the nodes `to`, replacing any earlier target.
    #[must_use]
    pub fn reassigned_to(&self, to: Vec<NodeId>) -> Self {
        let from = self
            .reassignment
            .as_ref()
            .map_or_else(|| self.target_nodes(), |reassignment| reassignment.from.clone());
        Self { reassignment: Some(Arc::new(Reassignment { from, to })), ..self.clone() }
    }
}

impl<'a> PartitionChanges<'a> {
    /// Starts an empty batch.
    pub fn new(image: &'a MetadataImage) -> Self {
        Self { image, records: Vec::new(), next_log: image.next_log(), packer: Packer::new(image) }
    }

    /// Returns the version of the image that the batch will produce.
    pub fn version(&self) -> u64 {
        self.image.version() + 1
    }

    /// Allocates a new log id.
    pub fn allocate_log(&mut self) -> LogId {
        self.next_log.0 += 1;
        LogId(self.next_log.0 - 1)
    }

    /// Adds the records that turn `before` into `after`, advancing its reassignment as far as possible. Call
    /// this at most once per partition.
    pub fn update(&mut self, topic: Uuid, before: &Partition, mut after: Partition) {
        if let Some(reassignment) = after.reassignment.clone() {
            if self.image.topic_by_id(&topic).is_some_and(|topic| topic.config.is_in_memory()) {
                self.move_without_records(&mut after, reassignment.to[0]);
            } else {
                self.advance_reassignment(topic, &mut after, &reassignment);
            }
        }
        let same_replicas = after.replicas.len() == before.replicas.len()
            && after.replicas.iter().all(|new| before.replicas.iter().any(|old| old.log == new.log));
        if !same_replicas || after.is_unreplicated() != before.is_unreplicated() {
            after = after.in_next_epoch(self.version());
        }
        let (state, index) = (after.to_record(), after.index);
        if state != before.to_record() {
            self.records.push(Record::Partition { topic: topic.0, index, state: Box::new(state) });
        }
        if after.reassignment != before.reassignment {
            self.records.push(after.reassignment_record(topic));
        }
        if after.unproven_epoch != before.unproven_epoch {
            self.records.push(Record::UnprovenElection {
                topic: topic.0,
                index,
                epoch: after.unproven_epoch.0,
            });
        }
        if after.min_start_offset != before.min_start_offset {
            self.records.push(Record::LogStart { topic: topic.0, index, start: after.min_start_offset.0 });
        }
    }

    /// Completes the reassignment of a memory partition, by replacing its replica with an empty one on `node`.
    fn move_without_records(&mut self, partition: &mut Partition, node: NodeId) {
        partition.reassignment = None;
        if partition.replica_on(node).is_none() {
            let slot = self.image.disks_of(node).usable_slot(partition.replicas[0].slot);
            let replica = Replica { node, slot, log: self.allocate_log(), in_sync: true, is_adding: false };
            partition.replicas = Arc::new([replica]);
        }
    }

    /// Drops finished replicas, adds the next target replica, and ends the reassignment once it is complete.
    fn advance_reassignment(
        &mut self,
        topic: Uuid,
        partition: &mut Partition,
        Reassignment { from, to }: &Reassignment,
    ) {
        partition.drop_removed_replicas();
        let (image, mut replicas) = (self.image, partition.replicas.to_vec());
        let is_busy = partition.next_to_remove().is_some()
            || replicas.iter().any(|replica| replica.is_adding && image.is_replica_live(replica));
        let next = to.iter().find(|node| partition.replica_on(**node).is_none() && image.is_live(**node));
        if let Some(&node) = next.filter(|_| !is_busy) {
            let (log, in_sync) = (self.allocate_log(), is_injected(InjectedBug::ReassignedInSync));
            let is_internal = image.topic_by_id(&topic).is_none_or(|topic| topic.internal);
            let slot = if image.packs_topics(node) && !is_internal {
                let leader = Some((replicas[0].node, replicas[0].slot));
                self.packer.place(NewReplica { topic, node, remaining: 0, leader, shard: None })
            } else {
                image.disks_of(node).usable_slot(replicas[0].slot)
            };
            replicas.push(Replica { node, slot, log, in_sync, is_adding: !in_sync });
        }
        partition.replicas = replicas.into();
        if let Some(recovered) = partition.recover_diskless_isr(image) {
            *partition = recovered;
            partition.drop_removed_replicas();
        }
        let mut replicas = partition.replicas.to_vec();
        replicas.sort_by_key(|replica| to.iter().position(|node| *node == replica.node).unwrap_or(to.len()));
        let is_complete = replicas
            .iter()
            .map(|replica| (replica.node, replica.is_adding))
            .eq(to.iter().map(|node| (*node, false)));
        let first = &replicas[0];
        let awaits_leader = from == to
            && first.in_sync
            && image.is_replica_live(first)
            && partition.leader != Some(first.log);
        partition.reassignment.take_if(|_| is_complete && !awaits_leader);
        partition.replicas = replicas.into();
    }
}

#[cfg(test)]
mod tests;
