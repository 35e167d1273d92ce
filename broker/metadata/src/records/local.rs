//! The node-local records in a cluster member's metadata log: its identity and its Raft state.

use broker_config::ids::NodeId;
use broker_consensus::quorum::{EntryBody, Member, RaftWrite, Voters};
use rkyv::{Archive, Deserialize, Serialize};

use super::registration::{NodeRegistration, Registrations};

/// The number of initial voters. In a smaller cluster, only the first node votes.
const INITIAL_VOTERS: usize = 3;

/// A record that describes the local node and is not replicated.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum LocalRecord {
    /// Identifies the data directory. It is written first, before the node contacts any peer.
    Disk(DiskInfo),
    /// Names the cluster that the node belongs to.
    Bootstrapped(ClusterBootstrap),
    /// All shards have started at least once. From now on, missing shard files mean data loss.
    Served,
    /// An update to the Raft state.
    Raft(RaftWrite),
    /// The registrations as of when the node joined, including its own. Initial nodes do not need this
    /// record.
    Registered(Registrations),
}

/// The identity of a data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct DiskInfo {
    /// The random id assigned when the directory was created.
    pub id: u64,
    /// The number of shards that the directory is laid out for. In a [`ClusterBootstrap`], 0 marks a
    /// vote-only node, which must get no replicas even before it has registered.
    pub shards: u32,
}

/// The initial state of a cluster. Every initial node derives the same value from the identities that all of
/// them report.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ClusterBootstrap {
    /// The cluster id that is reported to clients.
    pub cluster_id: String,
    /// The initial nodes, in order of node id.
    pub initial_nodes: Vec<InitialNode>,
}

/// One of the nodes that bootstrapped the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct InitialNode {
    pub node: NodeId,
    pub disk: DiskInfo,
}

impl LocalRecord {
    /// Returns the size of the record's variable-length content in bytes.
    pub(super) fn bytes(&self) -> usize {
        let Self::Raft(write) = self else { return 0 };
        write
            .entries
            .iter()
            .map(|entry| if let EntryBody::Records(bytes) = &entry.body { bytes.len() } else { 0 })
            .sum()
    }
}

impl ClusterBootstrap {
    /// Returns the initial nodes as quorum members.
    pub fn members(&self) -> impl Iterator<Item = Member> {
        self.initial_nodes.iter().map(|initial| Member { node: initial.node, disk: initial.disk.id })
    }

    /// Returns the registrations that apply until the metadata log contains any.
    pub fn registrations(&self) -> Registrations {
        Registrations {
            version: 0,
            nodes: self.members().map(|member| NodeRegistration::new(member.node, member.disk)).collect(),
        }
    }

    /// Returns the initial voters, or `None` if the list of initial nodes is invalid.
    pub fn voters(&self) -> Option<Voters> {
        Voters::new(self.members())?;
        Voters::new(self.members().take(if self.initial_nodes.len() < INITIAL_VOTERS {
            1
        } else {
            INITIAL_VOTERS
        }))
    }
}
