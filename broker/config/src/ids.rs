//! Identifiers for nodes, shards and replica placement.

use std::fmt;

/// Identifies a node: one broker process with its data directory.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
)]
pub struct NodeId(pub i32);

/// The zero-based index of a shard within its node. A shard is one core with its partitions.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
)]
pub struct ShardId(pub u32);

/// Identifies a shard of any node. Its rkyv layout is part of RPCs and of the records of MQTT sessions.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize,
)]
pub struct ShardAddress {
    /// The node.
    pub node: NodeId,
    /// The shard within that node.
    pub shard: ShardId,
}

/// A replica's placement within its node. It maps to a shard for any shard count.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShardSlot(pub u64);

/// A set of a node's disks, with one bit for each position in `log.dirs`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskSet(pub u64);

impl DiskSet {
    /// Returns whether the set has the disk at this position.
    pub fn contains(self, disk: u32) -> bool {
        self.0 & (1 << disk) != 0
    }

    /// Adds the disk at this position.
    pub fn insert(&mut self, disk: u32) {
        self.0 |= 1 << disk;
    }
}

impl ShardSlot {
    /// The highest valid slot, chosen so that incrementing a slot never overflows.
    pub const MAX: ShardSlot = ShardSlot(u64::MAX / 2);

    /// Returns the shard for this slot on a node with `shards` shards. A node that has not reported its shard
    /// count yet is treated as having one.
    pub fn shard(self, shards: u32) -> ShardId {
        ShardId((self.0 % u64::from(shards.max(1))) as u32)
    }

    /// Returns the lowest slot from this one on that maps to `shard` on a node with `shards` shards.
    #[must_use]
    pub fn next_on(self, shard: ShardId, shards: u32) -> ShardSlot {
        let shards = u64::from(shards.max(1));
        ShardSlot(self.0 + (u64::from(shard.0) + shards - self.0 % shards) % shards)
    }
}

impl ShardId {
    /// Returns the shard's index for use with a slice of all shards.
    pub fn index(self) -> usize {
        self.0 as usize
    }
}

impl ShardAddress {
    /// Creates the address of `shard` on `node`.
    pub const fn new(node: NodeId, shard: ShardId) -> Self {
        Self { node, shard }
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for ShardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
