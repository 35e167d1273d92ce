//! What a node of a cluster is started with that the others must know: its versions, and its traits.
// rkyv's derive declares types of its own, without documentation.
#![allow(missing_docs)]

use rkyv::{Archive, Deserialize, Serialize};

/// The oldest version of a cluster with which this program works.
pub const OLDEST: u8 = 2;
/// The newest that it knows.
pub const NEWEST: u8 = 5;

/// In what a node of a cluster differs from others.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Traits {
    /// It gets no replicas: `replicas=none`.
    pub only_votes: bool,
    /// Each of its shards is a broker: `listen=direct`.
    pub is_direct: bool,
    /// Whether it is to vote, if somebody has said so (KIP-853).
    pub votes: Option<bool>,
}
