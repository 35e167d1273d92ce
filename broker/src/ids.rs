//! The numbers of the cluster's members.

use std::fmt;

/// A node: a process with its data folder.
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

/// A shard of a node, from 0: one core with its partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardId(pub u32);

/// Where on its node a replica lies, however many shards that has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place(pub u64);

impl Place {
    /// None is higher, so that counting on never overflows.
    pub const MAX: Place = Place(u64::MAX / 2);

    /// Its shard on a node of so many; one that has not said its number yet has one.
    pub fn shard(self, shards: u32) -> ShardId {
        ShardId((self.0 % u64::from(shards.max(1))) as u32)
    }
}

impl ShardId {
    /// The place of the shard in a slice of all shards.
    pub fn index(self) -> usize {
        self.0 as usize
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
