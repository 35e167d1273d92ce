//! The metadata of one partition: its replicas, ISR and leader.
//!
//! A replica consists of a node, a slot on that node, and its log. It is identified by the id of that
//! log, which is never reused, neither for another replica nor on a new disk. The shard is derived from the
//! slot ([`ShardSlot::shard`]), so a node can restart with any number of cores.

use std::sync::Arc;

use broker_config::ids::{NodeId, ShardSlot};
use broker_consensus::isr::in_sync::Isr;
use storage::types::{LeaderEpoch, LogId, Offset};

use crate::records::{LostReplicaRecord, PartitionRecord, ReplicaRecord};

/// The metadata of a partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Partition {
    /// The partition index within its topic.
    pub index: i32,
    /// The replicas, preferred leader first. There is at least one, and each is on a different node.
    pub replicas: Arc<[Replica]>,
    /// Replicas that were lost or corrupt. They stay listed for as long as they are in the ISR.
    pub lost_replicas: Box<[LostReplica]>,
    /// Incremented on every ISR change.
    pub isr_version: u32,
    /// The leader, which is in the ISR. `None` between an epoch bump and the following election.
    pub leader: Option<LogId>,
    /// Incremented whenever a leadership ends (KIP-101).
    pub leader_epoch: LeaderEpoch,
    /// The image version of the last leader epoch bump, or 0 if there was none.
    pub epoch_bump_version: u64,
    /// A lower bound that the leader must apply to its log start offset.
    pub min_start_offset: Offset,
    /// The leader epoch of the latest timed or unclean election, which could not prove that its winner had
    /// every committed record. [`LeaderEpoch::NONE`] if there was none.
    pub unproven_epoch: LeaderEpoch,
    /// The ongoing reassignment, if any.
    pub reassignment: Option<Arc<Reassignment>>,
}

/// A partition reassignment (KIP-455). If `from` equals `to`, it requests a preferred leader election.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reassignment {
    /// The original nodes, which a cancellation restores.
    pub from: Vec<NodeId>,
    /// The target nodes, preferred leader first. The list is not empty and has no duplicates.
    pub to: Vec<NodeId>,
}

/// One replica of a partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replica {
    /// The node that hosts the replica.
    pub node: NodeId,
    /// The slot on that node, which determines the shard.
    pub slot: ShardSlot,
    /// The id of the replica's log, which also identifies the replica.
    pub log: LogId,
    /// Whether the replica is in the ISR.
    pub in_sync: bool,
    /// Whether a reassignment is adding the replica and it has never been in sync. Such a replica does not
    /// count toward `min.insync.replicas`.
    pub is_adding: bool,
}

/// A replica whose data was lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LostReplica {
    /// The log id that identified the replica.
    pub log: LogId,
    /// Whether it is still in the ISR, where it stays until the leader removes it.
    pub in_sync: bool,
}

impl Partition {
    /// Returns the leader's replica.
    pub fn leader_replica(&self) -> Option<&Replica> {
        self.replicas.iter().find(|replica| Some(replica.log) == self.leader)
    }

    /// Returns whether the partition has a single replica and no lost replica remains in the ISR.
    pub fn is_unreplicated(&self) -> bool {
        self.replicas.len() == 1 && self.lost_replicas.iter().all(|lost| !lost.in_sync)
    }

    /// Returns the ISR, including lost members, or `None` if it is empty.
    pub fn isr(&self) -> Option<Isr> {
        let lost_replicas = self.lost_replicas.iter().filter(|lost| lost.in_sync).map(|lost| lost.log);
        let others = self.replicas.iter().filter(|replica| replica.in_sync).map(|replica| replica.log);
        Isr::new(self.isr_version, others.chain(lost_replicas))
    }

    /// Returns whether more than half of the replicas match `predicate`. Those that a reassignment is still adding
    /// do not count.
    pub fn has_majority(&self, predicate: impl Fn(&Replica) -> bool) -> bool {
        let counted = || self.replicas.iter().filter(|replica| !replica.is_adding);
        2 * counted().filter(|replica| predicate(replica)).count() > counted().count()
    }

    /// Returns the partition without a leader and in the next leader epoch, as of image `version`.
    #[must_use]
    pub fn with_epoch_bump(&self, version: u64) -> Partition {
        let leader_epoch = LeaderEpoch(self.leader_epoch.0.saturating_add(1));
        Partition { leader: None, leader_epoch, epoch_bump_version: version, ..self.clone() }
    }

    /// Returns the leader epoch to report to clients.
    ///
    /// A new epoch is reported only once it has a leader: librdkafka 2.4 to 2.6 ignore a leader for an epoch
    /// that they first saw without one.
    pub fn advertised_epoch(&self) -> LeaderEpoch {
        LeaderEpoch(self.leader_epoch.0.saturating_sub(self.leader.is_none().into()))
    }

    /// Returns the replica on `node`, if any.
    pub fn replica_on(&self, node: NodeId) -> Option<&Replica> {
        self.replicas.iter().find(|replica| replica.node == node)
    }

    /// Returns every log of the partition, on any node, whose files must be retained.
    pub fn logs(&self) -> impl Iterator<Item = LogId> {
        self.replicas.iter().map(|replica| replica.log).chain(self.lost_replicas.iter().map(|lost| lost.log))
    }

    /// Builds a partition from its record.
    ///
    /// # Errors
    /// Returns the reason if the record is inconsistent in itself. Whether its log ids are unused is checked
    /// by the image.
    pub fn from_record(index: i32, record: &PartitionRecord) -> Result<Self, &'static str> {
        let replica = |record: &ReplicaRecord| Replica {
            node: NodeId(record.node),
            slot: ShardSlot(record.slot),
            log: LogId(record.log),
            in_sync: record.in_sync,
            is_adding: record.is_adding,
        };
        let lost_replicas =
            |record: &LostReplicaRecord| LostReplica { log: LogId(record.log), in_sync: record.in_sync };
        let partition = Self {
            index,
            replicas: record.replicas.iter().map(replica).collect(),
            lost_replicas: record.lost_replicas.iter().map(lost_replicas).collect(),
            isr_version: record.isr_version,
            leader: record.leader.map(LogId),
            leader_epoch: LeaderEpoch(record.leader_epoch),
            epoch_bump_version: record.epoch_bump_version,
            min_start_offset: Offset::ZERO,
            unproven_epoch: LeaderEpoch::NONE,
            reassignment: None,
        };
        partition.check().map(|()| partition)
    }

    /// Returns the record that describes this partition.
    pub fn to_record(&self) -> PartitionRecord {
        let replica = |replica: &Replica| ReplicaRecord {
            node: replica.node.0,
            slot: replica.slot.0,
            log: replica.log.0,
            in_sync: replica.in_sync,
            is_adding: replica.is_adding,
        };
        let lost_replicas = |lost: &LostReplica| LostReplicaRecord { log: lost.log.0, in_sync: lost.in_sync };
        PartitionRecord {
            replicas: self.replicas.iter().map(replica).collect(),
            lost_replicas: self.lost_replicas.iter().map(lost_replicas).collect(),
            isr_version: self.isr_version,
            leader: self.leader.map(|log| log.0),
            leader_epoch: self.leader_epoch.0,
            epoch_bump_version: self.epoch_bump_version,
        }
    }

    fn check(&self) -> Result<(), &'static str> {
        if self.replicas.is_empty() {
            return Err("no replicas");
        }
        if self.leader_epoch <= LeaderEpoch::NONE {
            return Err("invalid leader epoch");
        }
        if self.leader.is_some() && !self.leader_replica().is_some_and(|leader| leader.in_sync) {
            return Err("the leader is not an in-sync replica");
        }
        for (position, replica) in self.replicas.iter().enumerate() {
            if self.replicas[..position].iter().any(|other| other.node == replica.node) {
                return Err("two replicas on one node");
            }
            if replica.slot > ShardSlot::MAX {
                return Err("slot out of range");
            }
        }
        Ok(())
    }

    /// Checks that this is a valid successor of `before`, the same partition in the previous image.
    ///
    /// # Errors
    /// Returns the reason if shards could not apply the change, or if it would make two leaders
    /// indistinguishable.
    pub fn check_transition(&self, before: &Partition) -> Result<(), &'static str> {
        if self.leader_epoch < before.leader_epoch || self.isr_version < before.isr_version {
            return Err("the leader epoch or ISR version decreases");
        }
        if before.leader.is_some() && self.leader != before.leader && self.leader_epoch == before.leader_epoch
        {
            return Err("the leader changes within an epoch");
        }
        let has_moved = |new: &Replica| {
            let old = before.replicas.iter().find(|old| old.log == new.log);
            old.is_some_and(|old| (old.node, old.slot) != (new.node, new.slot))
        };
        if self.replicas.iter().any(has_moved) {
            return Err("a replica changes its node or slot");
        }
        if self.replicas.iter().any(|new| before.lost_replicas.iter().any(|lost| lost.log == new.log)) {
            return Err("a lost replica reappears");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::tests::replicated;

    fn changed(change: impl FnOnce(&mut PartitionRecord)) -> Result<Partition, &'static str> {
        let mut record = replicated();
        change(&mut record);
        Partition::from_record(0, &record)
    }

    #[test]
    fn partition_round_trips_through_its_record() {
        let partition = changed(|_| {}).unwrap();
        assert_eq!(partition.to_record(), replicated());
        assert_eq!(partition.leader_replica().unwrap().node, NodeId(2));
        assert_eq!(partition.logs().map(|log| log.0).collect::<Vec<_>>(), [20, 23, 24, 19]);
    }

    #[test]
    fn inconsistent_record_is_rejected() {
        assert_eq!(changed(|record| record.replicas.clear()), Err("no replicas"));
        assert_eq!(changed(|record| record.replicas[0].node = 2), Err("two replicas on one node"));
        for leader in [19, 21, 24, 99] {
            assert!(changed(|record| record.leader = Some(leader)).is_err(), "{leader}");
        }
    }

    #[test]
    fn leader_is_fixed_per_epoch_and_slot_per_replica() {
        let before = changed(|_| {}).unwrap();
        let transition =
            |change: fn(&mut PartitionRecord)| changed(change).unwrap().check_transition(&before);
        assert_eq!(transition(|record| record.leader = Some(20)), Err("the leader changes within an epoch"));
        assert!(transition(|record| record.leader = None).is_err());
        assert!(transition(|record| record.leader_epoch -= 1).is_err());
        assert!(transition(|record| record.isr_version -= 1).is_err());
        assert_eq!(
            transition(|record| record.replicas[0].slot += 1),
            Err("a replica changes its node or slot")
        );
        assert_eq!(transition(|record| record.replicas[2].log = 19), Err("a lost replica reappears"));
        let bumped = changed(|record| (record.leader, record.leader_epoch) = (None, 8)).unwrap();
        let elected = changed(|record| (record.leader, record.leader_epoch) = (Some(20), 8)).unwrap();
        assert_eq!((bumped.check_transition(&before), elected.check_transition(&bumped)), (Ok(()), Ok(())));
    }
}
