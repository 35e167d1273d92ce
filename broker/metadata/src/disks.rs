//! The state of the disks of a node with several `log.dirs`.
//!
//! A replica on an offline disk is treated like one on a fenced node: it does not lead, its election reports are
//! ignored, and its leader removes it from the ISR. A replica's disk is its slot modulo the number of disks. That
//! holds for any shard count, because the shard count is a multiple of the number of disks.

use broker_config::ids::{DiskSet, NodeId, ShardAddress, ShardId, ShardSlot};

use crate::image::{MetadataImage, Topic};
use crate::partition::{Partition, Replica};
use crate::records::Record;

/// The disks of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeDisks {
    /// The number of disks, at least 1.
    pub count: u32,
    /// The disks that are offline until the node restarts.
    pub offline: DiskSet,
}

impl NodeDisks {
    /// The state of a node that has never reported its disks.
    pub const SINGLE: Self = Self { count: 1, offline: DiskSet(0) };

    /// Returns the disk that stores the replica in `slot`.
    pub fn disk_of(self, slot: ShardSlot) -> u32 {
        (slot.0 % u64::from(self.count)) as u32
    }

    /// Returns whether the disk of `slot` is online.
    pub fn is_online(self, slot: ShardSlot) -> bool {
        self.offline.0 == 0 || !self.offline.contains(self.disk_of(slot))
    }

    /// Returns whether the disk of `shard` is online.
    pub fn is_shard_online(self, shard: ShardId) -> bool {
        self.is_online(ShardSlot(shard.0.into()))
    }

    /// Returns the slot for a new replica: `slot` itself, or a nearby one if that avoids an offline disk.
    pub fn usable_slot(self, slot: ShardSlot) -> ShardSlot {
        if self.is_online(slot) {
            return slot;
        }
        let count = u64::from(self.count);
        let mut online =
            (1..count).map(|step| ShardSlot(slot.0 + step)).filter(|other| self.is_online(*other));
        // Rotate, so that the remaining disks share the additional replicas.
        let skipped = (slot.0 / count) as usize % online.clone().count().max(1);
        online.nth(skipped).unwrap_or(slot)
    }

    /// Returns the record that sets this state for `node` and declares the replicas on the `lost` disks lost.
    pub fn to_record(self, node: NodeId, lost: DiskSet) -> Record {
        Record::Disks { node: node.0, count: self.count, offline: self.offline.0, lost: lost.0 }
    }
}

impl MetadataImage {
    /// Returns the disks of a node.
    pub fn disks_of(&self, node: NodeId) -> NodeDisks {
        self.node(node).map_or(NodeDisks::SINGLE, |node| node.disks)
    }

    /// Returns whether a replica's disk is online. Its node may be fenced.
    pub fn is_disk_online(&self, replica: &Replica) -> bool {
        self.disks_of(replica.node).is_online(replica.slot)
    }

    /// Returns whether a replica's node is live and its disk is online.
    pub fn is_replica_live(&self, replica: &Replica) -> bool {
        self.node(replica.node).is_some_and(|node| !node.is_fenced && node.disks.is_online(replica.slot))
    }

    /// Returns whether a shard's node is live and its disk is online.
    pub fn is_shard_live(&self, ShardAddress { node, shard }: ShardAddress) -> bool {
        self.node(node).is_some_and(|node| !node.is_fenced && node.disks.is_shard_online(shard))
    }

    /// Returns the partitions that may lose committed records with `disk`, one of the local node's `disks`.
    pub fn partitions_needing_disk(
        &self,
        disks: NodeDisks,
        disk: u32,
    ) -> impl Iterator<Item = (&Topic, &Partition)> {
        let local = self.local_node();
        self.partitions().map(|(topic, partition)| (&**topic, partition)).filter(move |(topic, partition)| {
            let replica = partition.replica_on(local).filter(|replica| disks.disk_of(replica.slot) == disk);
            // An ISR member on another offline disk may never return.
            replica.is_some()
                && !topic.config.is_in_memory()
                && !partition.can_elect(|other| other.node != local && self.is_disk_online(other))
        })
    }
}
