//! How the replicas of a partition change: by a move to other nodes, by a loss, by an unclean election. Decision 0024.
//!
//! A move goes *one in, one out*: a replica is added and filled, its leader takes it into the in-sync set and another out, and that one is
//! removed. Only leaders change sets, so a move loses nothing. **Other replicas are another epoch**: no leader has to follow such a change.

use std::sync::Arc;

use reactor::planted::{Planted, planted};
use storage::types::{LogId, Offset};
use wire::kafka::Uuid;

use super::image::MetadataImage;
use super::partition::{GivenUp, Move, Partition, Replica};
use super::records::Record;
use crate::ids::NodeId;

/// Changes of partitions that become one group of records.
#[derive(Debug)]
pub struct Changes<'a> {
    /// Before that group.
    pub image: &'a MetadataImage,
    /// So far.
    pub records: Vec<Record>,
    next_log: LogId,
}

impl Partition {
    /// The nodes that it is on, or is to be on.
    pub fn target(&self) -> Vec<NodeId> {
        let own = || self.replicas.iter().map(|replica| replica.node).collect();
        self.moving.as_ref().map_or_else(own, |moving| moving.to.clone())
    }

    /// How many copies `min.insync.replicas` can ask for.
    pub fn copies(&self) -> usize {
        let counted = self.replicas.iter().filter(|replica| !replica.growing).count();
        self.kept().map_or(counted, |kept| counted.min(kept))
    }

    /// How many replicas a move keeps. They become fewer only when all of its nodes have one that is in sync: that may be never.
    fn kept(&self) -> Option<usize> {
        let Move { from, to } = self.moving.as_deref()?;
        Some(match to.iter().filter(|node| self.replica_on(**node).is_some_and(|own| own.in_sync)).count() {
            0 => usize::MAX,
            all if all == to.len() => all,
            _ => to.len().max(from.len()),
        })
    }

    /// Whether a move takes this replica away, now or later.
    pub fn is_left_by(&self, replica: &Replica) -> bool {
        self.moving.as_ref().is_some_and(|moving| !moving.to.contains(&replica.node))
    }

    /// The one whose turn it is to go: as many stay as a move keeps. The leader goes last.
    pub fn leaving(&self) -> Option<&Replica> {
        self.moving.as_ref()?;
        let are_too_many = |so: fn(&Replica) -> bool| {
            self.kept().is_some_and(|kept| kept < self.replicas.iter().filter(|replica| so(replica)).count())
        };
        let (members, counted) =
            (are_too_many(|replica| replica.in_sync), are_too_many(|replica| !replica.growing));
        let may_go = |replica: &&Replica| {
            self.is_left_by(replica) && (replica.growing || if replica.in_sync { members } else { counted })
        };
        self.replicas.iter().filter(may_go).min_by_key(|each| (each.in_sync, self.leader == Some(each.log)))
    }

    /// Whether too few members would be left to answer an election without the replica on a node: it may alone have committed records.
    pub fn is_lost_with(&self, node: NodeId) -> bool {
        !self.can_elect(|replica| replica.node != node)
    }

    /// Whether the members that are so are enough for an election.
    pub fn can_elect(&self, so: impl Fn(&Replica) -> bool) -> bool {
        let answers = self.replicas.iter().filter(|replica| replica.in_sync && so(replica)).count();
        self.in_sync().is_some_and(|set| answers >= set.answers_needed())
    }

    /// Its replica on a node is given up, and has the empty log `new`, in the image of this version. Where it [is lost](Self::is_lost_with)
    /// with that, it goes on from the best that is left on nodes that `have_disk`.
    #[must_use]
    pub fn renewed(
        &self,
        (node, new): (NodeId, LogId),
        version: u64,
        have_disk: impl Fn(NodeId) -> bool,
    ) -> Self {
        let member = self.replica_on(node).filter(|replica| replica.in_sync);
        let in_sync = member.is_some() && planted(Planted::EmptyDiskInSync);
        let given_up = member
            .filter(|_| !in_sync && !planted(Planted::LostDiskDropped))
            .map(|member| GivenUp { log: member.log, in_sync: true });
        let replica = |was: &Replica| {
            if was.node == node {
                Replica { log: new, further: Box::default(), in_sync, ..was.clone() }
            } else {
                was.clone()
            }
        };
        let next = Self {
            replicas: self.replicas.iter().map(replica).collect(),
            given_up: self.given_up.iter().copied().chain(given_up).collect(),
            ..self.clone()
        };
        if !self.is_lost_with(node) {
            return next.in_next_epoch(version);
        }
        next.among(version, |replica| replica.in_sync)
            .or_else(|| next.among(version, |replica| replica.node != node && have_disk(replica.node)))
            .or_else(|| next.among(version, |replica| replica.node == node))
            .unwrap_or(next)
    }

    /// An unclean election: the replicas that are so become its set, whatever they lack. None if there is no such.
    pub fn among(&self, version: u64, so: impl Fn(&Replica) -> bool) -> Option<Self> {
        let replica =
            |was: &Replica| Replica { in_sync: so(was), growing: was.growing && !so(was), ..was.clone() };
        let next = Self {
            replicas: self.replicas.iter().map(replica).collect(),
            given_up: Box::default(),
            in_sync_version: self.in_sync_version.saturating_add(1),
            start_min: Offset::ZERO,
            ..self.clone()
        };
        next.in_sync().map(|_| next.in_next_epoch(version))
    }

    /// Members that wait for a disk have no records. Where there are no others, it goes on with the replicas that are live.
    pub fn revived(&self, image: &MetadataImage) -> Option<Self> {
        let is_empty = self.given_up.is_empty()
            && self.replicas.iter().all(|each| !each.in_sync || !image.has_disk(each.node));
        is_empty.then(|| self.among(image.version() + 1, |replica| image.is_live(replica.node)))?
    }

    fn drop_left(&mut self) {
        while let Some(gone) = self.leaving().filter(|replica| !replica.in_sync).map(|replica| replica.log) {
            self.replicas = self.replicas.iter().filter(|each| each.log != gone).cloned().collect();
        }
    }

    /// Closed; but the only replica needs no election.
    #[must_use]
    pub fn in_next_epoch(&self, version: u64) -> Self {
        Self { leader: self.is_alone().then(|| self.replicas[0].log), ..self.closed(version) }
    }

    /// The record that says where it moves, or that it does not.
    pub fn move_record(&self, topic: Uuid) -> Record {
        let numbers = |nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect();
        let (from, to) = self
            .moving
            .as_ref()
            .map(|moving| (numbers(&moving.from), numbers(&moving.to)))
            .unwrap_or_default();
        Record::Move { topic: topic.0, index: self.index, from, to }
    }

    /// It is to be on these nodes, wherever it was going.
    #[must_use]
    pub fn moved_to(&self, to: Vec<NodeId>) -> Self {
        let from = self.moving.as_ref().map_or_else(|| self.target(), |moving| moving.from.clone());
        Self { moving: Some(Arc::new(Move { from, to })), ..self.clone() }
    }
}

impl<'a> Changes<'a> {
    /// None yet.
    pub fn new(image: &'a MetadataImage) -> Self {
        Self { image, records: Vec::new(), next_log: image.next_log() }
    }

    /// Of the image that they lead to.
    pub fn version(&self) -> u64 {
        self.image.version() + 1
    }

    /// One that nobody has had.
    pub fn new_log(&mut self) -> LogId {
        self.next_log.0 += 1;
        LogId(self.next_log.0 - 1)
    }

    /// A partition of the image becomes `after`, and goes on with its move as far as it can. Once for each.
    pub fn put(&mut self, topic: Uuid, before: &Partition, mut after: Partition) {
        if let Some(moving) = after.moving.clone() {
            self.move_on(&mut after, &moving);
        }
        let has_same = after.replicas.len() == before.replicas.len()
            && after.replicas.iter().all(|now| before.replicas.iter().any(|was| was.log == now.log));
        if !has_same || after.is_alone() != before.is_alone() {
            after = after.in_next_epoch(self.version());
        }
        let (state, index) = (after.record(), after.index);
        if state != before.record() {
            self.records.push(Record::Partition { topic: topic.0, index, state: Box::new(state) });
        }
        if after.moving != before.moving {
            self.records.push(after.move_record(topic));
        }
        if after.start_min != before.start_min {
            self.records.push(Record::LogStart { topic: topic.0, index, start: after.start_min.0 });
        }
    }

    fn move_on(&mut self, partition: &mut Partition, Move { from, to }: &Move) {
        partition.drop_left();
        let (image, mut replicas) = (self.image, partition.replicas.to_vec());
        let is_busy = partition.leaving().is_some()
            || replicas.iter().any(|each| each.growing && image.is_live(each.node));
        let next = to.iter().find(|node| partition.replica_on(**node).is_none() && image.is_live(**node));
        if let Some(&node) = next.filter(|_| !is_busy) {
            let (place, log, in_sync) = (replicas[0].place, self.new_log(), planted(Planted::MovedInSync));
            replicas.push(Replica { node, place, log, further: Box::default(), in_sync, growing: !in_sync });
        }
        partition.replicas = replicas.into();
        if let Some(revived) = partition.revived(image) {
            *partition = revived;
            partition.drop_left();
        }
        let mut replicas = partition.replicas.to_vec();
        replicas.sort_by_key(|replica| to.iter().position(|node| *node == replica.node).unwrap_or(to.len()));
        let is_there =
            replicas.iter().map(|each| (each.node, each.growing)).eq(to.iter().map(|node| (*node, false)));
        let first = &replicas[0];
        let awaits_leader =
            from == to && first.in_sync && image.is_live(first.node) && partition.leader != Some(first.log);
        partition.moving.take_if(|_| is_there && !awaits_leader);
        partition.replicas = replicas.into();
    }
}

#[cfg(test)]
mod tests;
