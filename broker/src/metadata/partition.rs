//! What metadata says of one partition: its replicas, which of them are in sync, and who leads.
//!
//! A replica is a node, a place on it, and its logs. **The id of the partition's own log names the replica**: it is never given twice,
//! not to another replica and not on a new disk. The shard follows from the place ([`Place::shard`]), so a node may start with any
//! number of cores. Decision 0020.

use std::sync::Arc;

use storage::types::{LeaderEpoch, LogId, Offset, ProducerId};

use crate::ids::{NodeId, Place};
use crate::metadata::records::{FurtherLogRecord, GivenUpRecord, LogKind, PartitionRecord, ReplicaRecord};
use crate::replication::in_sync::InSync;

/// A partition as the image knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Partition {
    /// The index in its topic.
    pub index: i32,
    /// At least one, each on another node; the preferred leader first.
    pub replicas: Arc<[Replica]>,
    /// Replicas that were lost or damaged, for as long as the in-sync set has them.
    pub given_up: Box<[GivenUp]>,
    /// Grows with every change of who is in sync.
    pub in_sync_version: u32,
    /// The replica that leads, which is in sync; none between a closing and its election.
    pub leader: Option<LogId>,
    /// Grows with every closing (KIP-101).
    pub leader_epoch: LeaderEpoch,
    /// Version of the image that ended the leadership before; 0 when there was none.
    pub closed_at: u64,
    /// Under which the broker itself appends for the further logs, on whichever replica.
    pub producer_id: Option<ProducerId>,
    /// Its leader starts its log here at least.
    pub start_min: Offset,
    /// While it is on its way to other nodes.
    pub moving: Option<Arc<Move>>,
}

/// A reassignment (KIP-455). From nodes to the same ones: the preferred replica is to lead now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Move {
    /// To where a cancellation goes back.
    pub from: Vec<NodeId>,
    /// At least one, each once; the preferred leader first.
    pub to: Vec<NodeId>,
}

/// One copy of a partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replica {
    /// Where it is.
    pub node: NodeId,
    /// Where on that node.
    pub place: Place,
    /// The partition's own log there, and the replica's name.
    pub log: LogId,
    /// Logs beside it, on the same shard; one of a kind at most.
    pub further: Box<[(LogKind, LogId)]>,
    /// Whether it is a member of the in-sync set.
    pub in_sync: bool,
    /// The partition grows by it, and it has never been in sync: it does not count among the copies that are needed.
    pub growing: bool,
}

/// A replica that went with a lost disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GivenUp {
    /// Its name.
    pub log: LogId,
    /// It is a member of the in-sync set until the leader has taken it out.
    pub in_sync: bool,
}

impl Replica {
    /// Its own log, then the further ones, these with their kinds.
    pub fn logs(&self) -> impl Iterator<Item = (Option<LogKind>, LogId)> {
        std::iter::once((None, self.log)).chain(self.further.iter().map(|(kind, log)| (Some(*kind), *log)))
    }
}

impl Partition {
    /// The replica that leads.
    pub fn leading(&self) -> Option<&Replica> {
        self.replicas.iter().find(|replica| Some(replica.log) == self.leader)
    }

    /// Whether it has one replica, and no other is waited for.
    pub fn is_alone(&self) -> bool {
        self.replicas.len() == 1 && self.given_up.iter().all(|gone| !gone.in_sync)
    }

    /// Its in-sync set.
    pub fn in_sync(&self) -> Option<InSync> {
        let given_up = self.given_up.iter().filter(|gone| gone.in_sync).map(|gone| gone.log);
        let others = self.replicas.iter().filter(|replica| replica.in_sync).map(|replica| replica.log);
        InSync::new(self.in_sync_version, others.chain(given_up))
    }

    /// Without a leader, in the next epoch, from the image of this version on.
    #[must_use]
    pub fn closed(&self, version: u64) -> Partition {
        let leader_epoch = LeaderEpoch(self.leader_epoch.0.saturating_add(1));
        Partition { leader: None, leader_epoch, closed_at: version, ..self.clone() }
    }

    /// For clients. A new epoch comes with its leader: librdkafka 2.4 to 2.6 take none in an epoch that they know without.
    pub fn told_epoch(&self) -> LeaderEpoch {
        LeaderEpoch(self.leader_epoch.0.saturating_sub(self.leader.is_none().into()))
    }

    /// The replica on a node.
    pub fn replica_on(&self, node: NodeId) -> Option<&Replica> {
        self.replicas.iter().find(|replica| replica.node == node)
    }

    /// Every log whose files must stay, on whichever node, with its kind if it is a further one.
    pub fn logs(&self) -> impl Iterator<Item = (Option<LogKind>, LogId)> {
        self.replicas.iter().flat_map(Replica::logs).chain(self.given_up.iter().map(|gone| (None, gone.log)))
    }

    /// The partition that a record describes.
    ///
    /// # Errors
    /// What does not fit together in it. Whether its logs are free is the image's to say.
    pub fn of(index: i32, record: &PartitionRecord) -> Result<Self, &'static str> {
        let replica = |record: &ReplicaRecord| Replica {
            node: NodeId(record.node),
            place: Place(record.place),
            log: LogId(record.log),
            further: record.further.iter().map(|each| (each.kind, LogId(each.log))).collect(),
            in_sync: record.in_sync,
            growing: record.growing,
        };
        let given_up = |record: &GivenUpRecord| GivenUp { log: LogId(record.log), in_sync: record.in_sync };
        let partition = Self {
            index,
            replicas: record.replicas.iter().map(replica).collect(),
            given_up: record.given_up.iter().map(given_up).collect(),
            in_sync_version: record.in_sync_version,
            leader: record.leader.map(LogId),
            leader_epoch: LeaderEpoch(record.leader_epoch),
            closed_at: record.closed_at,
            producer_id: record.producer_id.map(ProducerId),
            start_min: Offset::ZERO,
            moving: None,
        };
        partition.check().map(|()| partition)
    }

    /// The record that describes it.
    pub fn record(&self) -> PartitionRecord {
        let further = |(kind, log): &(LogKind, LogId)| FurtherLogRecord { kind: *kind, log: log.0 };
        let replica = |replica: &Replica| ReplicaRecord {
            node: replica.node.0,
            place: replica.place.0,
            log: replica.log.0,
            further: replica.further.iter().map(further).collect(),
            in_sync: replica.in_sync,
            growing: replica.growing,
        };
        let given_up = |gone: &GivenUp| GivenUpRecord { log: gone.log.0, in_sync: gone.in_sync };
        PartitionRecord {
            replicas: self.replicas.iter().map(replica).collect(),
            given_up: self.given_up.iter().map(given_up).collect(),
            in_sync_version: self.in_sync_version,
            leader: self.leader.map(|log| log.0),
            leader_epoch: self.leader_epoch.0,
            closed_at: self.closed_at,
            producer_id: self.producer_id.map(|id| id.0),
        }
    }

    fn check(&self) -> Result<(), &'static str> {
        if self.replicas.is_empty() {
            return Err("no replica");
        }
        if self.leader_epoch <= LeaderEpoch::NONE {
            return Err("no epoch");
        }
        if self.leader.is_some() && !self.leading().is_some_and(|leader| leader.in_sync) {
            return Err("a leader that is no replica in sync");
        }
        for (at, replica) in self.replicas.iter().enumerate() {
            if self.replicas[..at].iter().any(|other| other.node == replica.node) {
                return Err("two replicas on one node");
            }
            if !replica.further.is_sorted_by(|one, next| one.0 < next.0) {
                return Err("further logs that are not in the order of their kinds");
            }
            if replica.place > Place::MAX {
                return Err("a place beyond all");
            }
        }
        Ok(())
    }

    /// Whether it may follow `before`, the same partition in the image before.
    ///
    /// # Errors
    /// What a shard could not follow, or would make two leaders look like one.
    pub fn check_follows(&self, before: &Partition) -> Result<(), &'static str> {
        if self.leader_epoch < before.leader_epoch || self.in_sync_version < before.in_sync_version {
            return Err("an epoch or a version that goes back");
        }
        if before.leader.is_some() && self.leader != before.leader && self.leader_epoch == before.leader_epoch
        {
            return Err("another leader in the same epoch");
        }
        let has_moved = |now: &Replica| {
            let was = before.replicas.iter().find(|was| was.log == now.log);
            was.is_some_and(|was| (was.node, was.place) != (now.node, now.place))
        };
        if self.replicas.iter().any(has_moved) {
            return Err("a replica that moves");
        }
        if self.replicas.iter().any(|now| before.given_up.iter().any(|gone| gone.log == now.log)) {
            return Err("a replica that was given up");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::records::tests::replicated;

    fn changed(change: impl FnOnce(&mut PartitionRecord)) -> Result<Partition, &'static str> {
        let mut record = replicated();
        change(&mut record);
        Partition::of(0, &record)
    }

    #[test]
    fn a_partition_gives_the_record_that_it_was_made_of() {
        let partition = changed(|_| {}).unwrap();
        assert_eq!(partition.record(), replicated());
        assert_eq!(partition.leading().unwrap().node, NodeId(2));
        assert_eq!(partition.logs().map(|(_, log)| log.0).collect::<Vec<_>>(), [20, 21, 22, 23, 24, 19]);
    }

    #[test]
    fn what_does_not_fit_together_is_refused() {
        assert_eq!(changed(|record| record.replicas.clear()), Err("no replica"));
        assert_eq!(changed(|record| record.replicas[0].node = 2), Err("two replicas on one node"));
        assert!(changed(|record| record.replicas[0].further.reverse()).is_err());
        for leader in [19, 21, 24, 99] {
            assert!(changed(|record| record.leader = Some(leader)).is_err(), "{leader}");
        }
    }

    #[test]
    fn an_epoch_has_one_leader_and_a_replica_one_place() {
        let before = changed(|_| {}).unwrap();
        let follows = |change: fn(&mut PartitionRecord)| changed(change).unwrap().check_follows(&before);
        assert_eq!(follows(|record| record.leader = Some(20)), Err("another leader in the same epoch"));
        assert!(follows(|record| record.leader = None).is_err());
        assert!(follows(|record| record.leader_epoch -= 1).is_err());
        assert!(follows(|record| record.in_sync_version -= 1).is_err());
        assert_eq!(follows(|record| record.replicas[0].place += 1), Err("a replica that moves"));
        assert_eq!(follows(|record| record.replicas[2].log = 19), Err("a replica that was given up"));
        let closed = changed(|record| (record.leader, record.leader_epoch) = (None, 8)).unwrap();
        let elected = changed(|record| (record.leader, record.leader_epoch) = (Some(20), 8)).unwrap();
        assert_eq!((closed.check_follows(&before), elected.check_follows(&closed)), (Ok(()), Ok(())));
    }
}
