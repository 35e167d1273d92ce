//! Replication state that Kafka's APIs omit. The node that receives a request serves it.

use serde_derive::{Deserialize, Serialize};

crate::operations! {
    "replication/status": Status => NodeStatus;
    "replication/elections": ListElections => Vec<Elections>;
    "replication/losses": ListLosses => Losses;
    "replication/clear-losses": ClearLosses => ();
}

/// Describes the replicas of one node.
#[derive(Debug, Serialize, Deserialize)]
pub struct Status {}

/// Lists what the partitions without a leader wait for.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListElections {}

/// Lists the reports of lost records.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListLosses {}

/// Clears the reports of lost records.
#[derive(Debug, Serialize, Deserialize)]
pub struct ClearLosses {
    /// The [`Losses::count`] that the operator has seen.
    pub count: u64,
}

/// The replication state of one node.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The number of the node's replicas that are catching up.
    pub catching_up: usize,
    /// The number of loss reports in the cluster.
    pub loss_reports: u64,
    /// Whether the node is shutting down. It can stay in the ISRs while it waits for its RocketMQ clients.
    pub is_stopping: bool,
}

/// The pending elections that wait for the same node under the same limit.
#[derive(Debug, Serialize, Deserialize)]
pub struct Elections {
    /// The ID of an ISR member that is down, or `None` for the elections whose ISR is up.
    pub node: Option<i32>,
    /// The number of partitions.
    pub partitions: usize,
    /// A phrase that says how long the elections wait for `node`.
    pub limit: Option<String>,
}

/// The reports of lost records.
#[derive(Debug, Serialize, Deserialize)]
pub struct Losses {
    /// The number of all reports.
    pub count: u64,
    /// The reports that have details, and whose topics the caller may describe.
    pub reports: Vec<Loss>,
}

/// A range of offsets that a replica has truncated.
#[derive(Debug, Serialize, Deserialize)]
pub struct Loss {
    /// The name of the topic, which may have been deleted since.
    pub topic: String,
    /// The index of the partition.
    pub partition: i32,
    /// The ID of the node that truncated the records.
    pub node: i32,
    /// The first offset.
    pub first_offset: i64,
    /// The last offset, or `None` after a timed election with `durability=async`.
    pub last_offset: Option<i64>,
    /// How many of the offsets are known to have been committed.
    pub known_committed: u64,
    /// An upper bound on how many of them were acknowledged, or `None` if that is unknown.
    pub acknowledged_at_most: Option<i64>,
    /// When the records were saved, in milliseconds since the Unix epoch.
    pub timestamp: i64,
    /// The path of the node's file with the records, preceded by the reason if it is incomplete.
    pub saved: String,
}
