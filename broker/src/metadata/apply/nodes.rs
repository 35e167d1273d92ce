//! Records about nodes that change their partitions too: one record, however many these are.

use std::sync::Arc;

use reactor::planted::{Planted, planted};
use wire::kafka::Uuid;

use super::{Building, wrong};
use crate::ids::NodeId;
use crate::metadata::image::{Inconsistent, Node};
use crate::metadata::partition::{Move, Partition};
use crate::metadata::version::{self, Traits};

impl Building {
    /// The one that is known, or a new one.
    pub(super) fn node(&mut self, id: NodeId, is_fenced: bool) -> &mut Node {
        let new = || Node {
            id,
            rack: None,
            endpoints: Vec::new(),
            shards: 0,
            is_fenced,
            seat: None,
            traits: Traits::default(),
        };
        self.image.nodes.entry(id).or_insert_with(new)
    }

    pub(super) fn version(&mut self, version: u8) -> Result<(), Inconsistent> {
        if version > version::NEWEST {
            return Err(Inconsistent(version::too_old(version, version::NEWEST)));
        }
        if version < std::mem::replace(&mut self.image.cluster_version, version) {
            return Err(wrong("a version that goes back"));
        }
        Ok(())
    }

    pub(super) fn traits(&mut self, node: NodeId, traits: Traits) -> Result<(), Inconsistent> {
        self.image.nodes.get_mut(&node).ok_or_else(|| wrong("traits of a node that is not known"))?.traits =
            traits;
        Ok(())
    }

    pub(super) fn life(&mut self, node: NodeId, is_live: bool) -> Result<(), Inconsistent> {
        let known =
            self.image.nodes.get_mut(&node).ok_or_else(|| wrong("the life of a node that is not known"))?;
        known.is_fenced = !is_live;
        if is_live && planted(Planted::SameEpochAfterRestart) {
            return Ok(());
        }
        self.close(|partition| partition.leading().is_some_and(|leader| leader.node == node))
    }

    /// Those that are so, but for the ones with one replica.
    pub(super) fn close(&mut self, so: impl Fn(&Partition) -> bool) -> Result<(), Inconsistent> {
        let (ends, version) =
            (|partition: &Partition| !partition.is_alone() && so(partition), self.image.version);
        self.touch_all(ends)?;
        for partition in
            self.touched.values_mut().flat_map(|topic| &mut topic.partitions).filter(|each| ends(each))
        {
            *partition = partition.closed(version);
        }
        Ok(())
    }

    pub(super) fn lose_disk(&mut self, node: NodeId) -> Result<(), Inconsistent> {
        let seat = self
            .image
            .nodes
            .get_mut(&node)
            .filter(|known| known.is_fenced)
            .and_then(|known| known.seat.as_mut());
        seat.ok_or_else(|| wrong("the loss of a disk whose node is live, or of no cluster"))?.disk = None;
        self.touch_all(|partition| partition.replica_on(node).is_some())?;
        // Every node gives the same ids, however it has come by the groups before.
        let mut topics: Vec<_> = self
            .touched
            .values()
            .map(|topic| (topic.name.clone(), topic.id, topic.partitions.len()))
            .collect();
        topics.sort_by(|one, other| one.0.cmp(&other.0));
        for (_, id, count) in topics {
            for index in 0..count as i32 {
                let before = self.known(id, index)?.clone();
                if before.replica_on(node).is_some() {
                    let image = &self.image;
                    let after =
                        before.renewed((node, image.next_log), image.version, |other| image.has_disk(other));
                    self.replace(id, &after)?;
                }
            }
        }
        Ok(())
    }

    pub(super) fn remove_node(&mut self, node: NodeId) -> Result<(), Inconsistent> {
        let is_there = |partition: &Partition| partition.replica_on(node).is_some();
        self.touch_all(is_there)?;
        if self.touched.values().flat_map(|topic| &topic.partitions).any(is_there) {
            return Err(wrong("the removal of a node that has replicas"));
        }
        self.image.node_overrides.remove(&node);
        self.image.next_places.remove(&node);
        self.image
            .nodes
            .remove(&node)
            .map(drop)
            .ok_or_else(|| wrong("the removal of a node that is not known"))
    }

    pub(super) fn begin_move(
        &mut self,
        (topic, index): (Uuid, i32),
        from: &[i32],
        to: &[i32],
    ) -> Result<(), Inconsistent> {
        if (1..to.len()).any(|at| to[..at].contains(&to[at])) || from.is_empty() != to.is_empty() {
            return Err(wrong("a move from nowhere, or to one node twice"));
        }
        let [from, to]: [Vec<NodeId>; 2] =
            [from, to].map(|nodes| nodes.iter().copied().map(NodeId).collect());
        self.known(topic, index)?.moving = (!to.is_empty()).then(|| Arc::new(Move { from, to }));
        Ok(())
    }

    /// For what leaves its logs as they are.
    pub(super) fn known(&mut self, topic: Uuid, index: i32) -> Result<&mut Partition, Inconsistent> {
        let partitions = &mut self.touch(topic)?.partitions;
        let known = usize::try_from(index).ok().and_then(|index| partitions.get_mut(index));
        known.ok_or_else(|| wrong("a record of a partition that is not known"))
    }

    /// The topics that had such a partition before this group.
    fn touch_all(&mut self, so: impl Fn(&Partition) -> bool) -> Result<(), Inconsistent> {
        let before = self.image.ordered.clone();
        before
            .values()
            .filter(|topic| topic.partitions.iter().any(&so))
            .try_for_each(|topic| self.touch(topic.id).map(drop))
    }
}
