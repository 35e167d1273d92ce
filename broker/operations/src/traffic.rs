//! The traffic and discards of each protocol.

use serde_derive::{Deserialize, Serialize};

crate::operations! {
    "traffic/status": Status => Traffic;
}

/// Adds up the traffic of all live nodes.
#[derive(Debug, Serialize, Deserialize)]
pub struct Status {}

/// The traffic of the cluster.
#[derive(Debug, Serialize, Deserialize)]
pub struct Traffic {
    /// One entry for each protocol.
    pub protocols: Vec<ProtocolRates>,
    /// The IDs of the live nodes whose figures are missing.
    pub missing_nodes: Vec<i32>,
}

/// The activity of one protocol's clients during the last sampling interval.
#[derive(Debug, Serialize, Deserialize)]
pub struct ProtocolRates {
    /// The name of the protocol, such as `mqtt`.
    pub protocol: String,
    /// The messages published per second.
    pub messages_in: f64,
    /// The messages delivered per second, or `None` if the protocol does not count them.
    pub messages_out: Option<f64>,
    /// The bytes published per second.
    pub bytes_in: f64,
    /// The bytes delivered per second.
    pub bytes_out: f64,
    /// The messages discarded per second, except by retention and compaction.
    pub discards: f64,
    /// The number of such discards since each node started.
    pub discarded: u64,
}
