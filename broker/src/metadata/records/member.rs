//! What a member of a cluster has in its metadata log: who it is, and what the quorum has it write. Decision 0023.

use rkyv::{Archive, Deserialize, Serialize};

use super::seat::{Seat, Seats};
use crate::ids::NodeId;
use crate::quorum::{Body, Member, Voters, Write};

/// Nodes from which on three of them vote; of fewer, the first alone.
const VOTERS: usize = 3;

/// See the module.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum MemberRecord {
    /// The first: before a node says anything to another.
    Disk(Disk),
    /// It is one of these.
    Founded(Founding),
    /// Its shards have all had their first start: one whose files are missing from now on has lost them.
    Served,
    /// Of the quorum.
    Written(Write),
    /// It holds one of these. A founder has none.
    Seated(Seats),
}

/// A data folder.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Disk {
    /// Drawn when it was made.
    pub id: u64,
    /// How many it is laid out for. In a [`Founding`] 0 of a node that only votes: it must get no replicas before it has registered.
    pub shards: u32,
}

/// How a cluster began. Each founder comes to the same by what all say of themselves.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Founding {
    /// As clients are told.
    pub cluster_id: String,
    /// By number.
    pub founders: Vec<Founder>,
}

/// One of the first nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Founder {
    pub node: NodeId,
    pub disk: Disk,
}

impl MemberRecord {
    /// What of its size has no other bound.
    pub(super) fn bytes(&self) -> usize {
        let Self::Written(write) = self else { return 0 };
        write
            .entries
            .iter()
            .map(|entry| if let Body::Group(bytes) = &entry.body { bytes.len() } else { 0 })
            .sum()
    }
}

impl Founding {
    /// All of them.
    pub fn members(&self) -> impl Iterator<Item = Member> {
        self.founders.iter().map(|founder| Member { node: founder.node, disk: founder.disk.id })
    }

    /// Before metadata says anything of them.
    pub fn seats(&self) -> Seats {
        Seats { version: 0, all: self.members().map(|member| Seat::new(member.node, member.disk)).collect() }
    }

    /// None where the founders cannot be those of a cluster.
    pub fn voters(&self) -> Option<Voters> {
        Voters::new(self.members())?;
        Voters::new(self.members().take(if self.founders.len() < VOTERS { 1 } else { VOTERS }))
    }
}
