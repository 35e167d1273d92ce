//! The startup properties that a node announces to its cluster: supported cluster versions and node roles.
// The rkyv derive macro generates undocumented public types.
#![allow(missing_docs)]

use rkyv::{Archive, Deserialize, Serialize};

/// The oldest cluster version at which this release serves.
pub const OLDEST: u8 = 27;
/// The cluster version of this release. A release adds at most one.
pub const NEWEST: u8 = 28;
/// A version with which tests rehearse a rolling upgrade. A node supports it only if `cluster.version.max` asks for it.
#[cfg(feature = "test-support")]
pub const NEXT: u8 = NEWEST + 1;

/// The highest cluster version that this binary can apply.
#[cfg(not(feature = "test-support"))]
pub const HIGHEST: u8 = NEWEST;
/// The highest cluster version that this binary can apply.
#[cfg(feature = "test-support")]
pub const HIGHEST: u8 = NEXT;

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
