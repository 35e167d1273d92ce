//! The subcommands of `corelane topic` that concern shards.

use clap::{Args, Subcommand};

/// Shows and changes the shards that hold a topic's replicas.
#[derive(Debug, Subcommand)]
pub enum ShardCommand {
    /// Show which shard (core) of each node holds a topic's partitions
    Shards {
        /// Topic name
        name: String,
    },
    /// Move a partition to another shard of the same node and disk, while clients stay connected
    #[command(after_help = "Example:\n  corelane topic move orders --partition 2 --shard 5")]
    Move {
        /// Topic name
        name: String,
        /// Partition to move
        #[arg(long, short)]
        partition: i32,
        /// Target shard, counted from 0
        #[arg(long)]
        shard: u32,
        /// Node whose replica moves [default: the leader]
        #[arg(long, value_name = "ID")]
        node: Option<i32>,
    },
    /// Move a topic's partitions onto as few shards as a new topic uses, which makes a light load cheaper
    Pack(ArrangeArgs),
    /// Move a topic's partitions evenly onto all shards, ahead of a heavy load
    Spread(ArrangeArgs),
    /// Exempt a topic from automatic moves between shards
    Pin {
        /// Topic name
        name: String,
    },
    /// Allow automatic moves of a pinned topic again
    Unpin {
        /// Topic name
        name: String,
    },
    /// List the latest moves between shards, with their reasons
    Moves {
        /// List only the moves of this topic
        name: Option<String>,
    },
}

/// Options of `corelane topic pack` and `spread`.
#[derive(Debug, Args)]
pub struct ArrangeArgs {
    /// Topic name
    pub name: String,
    /// Change only this node [default: all nodes with replicas of the topic]
    #[arg(long, value_name = "ID")]
    pub node: Option<i32>,
}
