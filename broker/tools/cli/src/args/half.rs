//! Arguments of `corelane half`.

use broker_client::record_id::RecordId;
use clap::{Args, Subcommand};

use super::queries::PendingListArgs;

/// Subcommands of `corelane half`.
#[derive(Debug, Subcommand)]
pub enum HalfCommand {
    /// List the half messages of a topic that have no decision, oldest first
    #[command(visible_alias = "ls")]
    List(PendingListArgs),
    /// Commit a half message, which delivers it to consumers
    #[command(after_help = "Example:\n  corelane half commit orders-3-1042")]
    Commit {
        /// The half message
        #[arg(value_name = "TOPIC-PARTITION-OFFSET")]
        record: RecordId,
    },
    /// Roll back a half message, so that it is never delivered
    #[command(after_help = "Example:\n  corelane half rollback orders-3-1042")]
    Rollback {
        /// The half message
        #[arg(value_name = "TOPIC-PARTITION-OFFSET")]
        record: RecordId,
    },
    /// Show the latest check-backs of a group, newest first, including those that it has answered
    Checks(ChecksArgs),
}

/// Options of `corelane half checks`.
#[derive(Debug, Args)]
pub struct ChecksArgs {
    /// The group that the half messages name in their x-half header
    pub group: String,
    /// Show at most N check-backs; 0 means no limit
    #[arg(long, short = 'n', value_name = "N", default_value_t = 20)]
    pub count: u64,
}
