//! Arguments of `corelane group` and `corelane transactions`.

use clap::{Args, Subcommand};

use super::ConfirmArgs;

/// Subcommands of `corelane group`.
#[derive(Debug, Subcommand)]
pub enum GroupCommand {
    /// List consumer groups with their state, members and lag
    #[command(visible_alias = "ls")]
    List,
    /// Show a group's members, and its committed offset and lag for each partition
    Describe {
        /// Group ID
        group: String,
    },
    /// Reset the committed offsets of a group; its consumers must be stopped
    #[command(after_help = "Examples:
  corelane group reset billing --to yesterday --dry-run
  corelane group reset billing --to end --topic orders --yes")]
    Reset(ResetArgs),
    /// Delete empty groups and their committed offsets
    #[command(visible_alias = "rm")]
    Delete {
        /// Group IDs
        #[arg(required = true)]
        groups: Vec<String>,
        /// Skip the confirmation prompt
        #[arg(long, short)]
        yes: bool,
    },
}

/// Options of `corelane group reset`.
#[derive(Debug, Args)]
pub struct ResetArgs {
    /// Group ID
    pub group: String,
    /// New position: beginning, end, an offset, -N for the last N records of each partition, or a time (see
    /// consume --help)
    #[arg(long, value_name = "POSITION", allow_hyphen_values = true)]
    pub to: String,
    /// Reset only this topic (repeatable) [default: all topics with committed offsets]
    #[arg(long, short, value_name = "NAME")]
    pub topic: Vec<String>,
    /// Reset only this partition
    #[arg(long, short, requires = "topic")]
    pub partition: Option<i32>,
    /// Confirmation options.
    #[command(flatten)]
    pub consent: ConfirmArgs,
}

/// Subcommands of `corelane transactions`.
#[derive(Debug, Subcommand)]
pub enum TransactionCommand {
    /// List transactional IDs and how long their transactions have been open
    #[command(visible_alias = "ls")]
    List {
        /// List only IDs with an incomplete transaction
        #[arg(long)]
        open: bool,
    },
    /// Show a transactional ID and the partitions in its transaction
    Describe {
        /// Transactional ID
        id: String,
    },
    /// Abort an open transaction; its producer is fenced and must be reinitialized
    Abort {
        /// Transactional ID
        id: String,
    },
}
