//! The startup properties that a node announces to its cluster: supported cluster versions and node roles.
// The rkyv derive macro generates undocumented public types.
#![allow(missing_docs)]

use rkyv::{Archive, Deserialize, Serialize};

/// The oldest cluster version at which this binary serves. It raises older metadata to this version at startup.
pub const OLDEST: u8 = 13;
/// The newest cluster version that this binary supports.
pub const NEWEST: u8 = 20;

/// The roles of a node in its cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct NodeRoles {
    /// Whether the node hosts no replicas (`replicas=none`).
    pub is_voter_only: bool,
    /// Whether each of the node's shards is a separate broker (`listen=direct`).
    pub is_direct: bool,
    /// Whether an operator has explicitly added or removed the node as a voter (KIP-853). `None` leaves the
    /// choice to the controller.
    pub voter_override: Option<bool>,
}
