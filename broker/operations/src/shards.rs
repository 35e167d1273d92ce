//! The shards that hold a topic's replicas, and moves between the shards of a node.

use serde_derive::{Deserialize, Serialize};

crate::operations! {
    "shards/describe": Describe => TopicShards;
    "shards/move": MoveReplica => Move;
    "shards/arrange": Arrange => Arranged;
    "shards/moves": ListMoves => Moves;
}

/// Lists the shards that hold a topic's replicas.
#[derive(Debug, Serialize, Deserialize)]
pub struct Describe {
    /// The name of the topic.
    pub topic: String,
}

/// Moves one replica to another shard of its disk. It fails unless the replica has arrived there.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct MoveReplica {
    /// The name of the topic.
    pub topic: String,
    /// The index of the partition.
    pub partition: i32,
    /// The ID of the replica's node, or `None` for the leader's.
    pub node: Option<i32>,
    /// The target shard.
    pub shard: u32,
}

/// Packs or spreads a topic's replicas. One request makes a limited number of moves.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Arrange {
    /// The name of the topic.
    pub topic: String,
    /// The wanted layout.
    pub layout: Layout,
    /// The ID of the only node to change, or `None` for all that have replicas of the topic.
    pub node: Option<i32>,
}

/// The layout of the replicas that one disk has of a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Layout {
    /// On as few shards as a new topic.
    Packed,
    /// Evenly on all shards.
    Spread,
}

/// Lists the latest moves of every node since it started.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListMoves {
    /// The only topic to list, or `None` for all that the caller may describe.
    pub topic: Option<String>,
}

/// The shards of a topic.
#[derive(Debug, Serialize, Deserialize)]
pub struct TopicShards {
    /// The name of the topic.
    pub topic: String,
    /// Whether the topic is exempt from automatic moves (`shard.pinned`).
    pub pinned: bool,
    /// The shards that hold replicas of the topic, ordered by node and shard.
    pub shards: Vec<ShardReplicas>,
}

/// The replicas of one topic on one shard.
#[derive(Debug, Serialize, Deserialize)]
pub struct ShardReplicas {
    /// The ID of the node.
    pub node: i32,
    /// The index of the shard within its node.
    pub shard: u32,
    /// The node's number of shards.
    pub node_shards: u32,
    /// The position of the shard's disk in `log.dirs`.
    pub disk: u32,
    /// The indexes of the partitions, in ascending order.
    pub partitions: Vec<i32>,
}

/// The result of an [`Arrange`] request.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Arranged {
    /// The number of replicas that have moved.
    pub moved: usize,
    /// The number of moves that were left for another request.
    pub remaining: usize,
    /// A sentence for each node on which something has failed.
    pub failures: Vec<String>,
}

/// The latest moves.
#[derive(Debug, Serialize, Deserialize)]
pub struct Moves {
    /// The moves, oldest first.
    pub moves: Vec<Move>,
    /// The IDs of the nodes that did not respond.
    pub missing_nodes: Vec<i32>,
}

/// A move that has ended.
#[derive(Debug, Serialize, Deserialize)]
pub struct Move {
    /// When it ended, in milliseconds since the Unix epoch.
    pub timestamp: i64,
    /// The name of the topic.
    pub topic: String,
    /// The index of the partition.
    pub partition: i32,
    /// The ID of the replica's node.
    pub node: i32,
    /// The source shard.
    pub source: u32,
    /// The target shard.
    pub target: u32,
    /// The cause of the move, such as `operator` or `cpu`.
    pub reason: String,
    /// How long requests for the partition were held, in milliseconds, or `None` if the replica did not move.
    pub pause_ms: Option<f64>,
    /// Why the replica did not move, or `None` if it did.
    pub error: Option<String>,
}
