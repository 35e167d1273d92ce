//! Arguments of `corelane group` and `corelane transactions`.

use broker_client::args::ConfirmArgs;
use clap::{Args, Subcommand};

/// Subcommands of `corelane group`.
#[derive(Debug, Subcommand)]
pub enum GroupCommand {
    /// List consumer groups and share groups with their state, members and lag
    #[command(visible_alias = "ls")]
    List,
    /// Show a group's members, and its committed offset and lag for each partition
    Describe {
        /// Group ID
        group: String,
        /// Also show the lag of the last hour
        #[arg(long)]
        history: bool,
    },
    /// Reset the committed offsets of a group, or the start offsets of a share group; its consumers must be stopped
    #[command(after_help = "Examples:
  corelane group reset billing --to yesterday --dry-run
  corelane group reset billing --to end --topic orders --yes
  corelane group reset billing --shift-by -100")]
    #[command(aliases = ["seek", "reset-offsets"])]
    Reset(ResetArgs),
    /// Delete empty groups and their committed offsets
    #[command(visible_alias = "rm")]
    Delete {
        /// Group IDs
        #[arg(required = true)]
        groups: Vec<String>,
        /// Confirmation options.
        #[command(flatten)]
        consent: ConfirmArgs,
    },
}

/// Options of `corelane group reset`.
#[derive(Debug, Args)]
pub struct ResetArgs {
    /// Group ID
    pub group: String,
    /// The new offsets.
    #[command(flatten)]
    pub target: ResetTargetArgs,
    /// Reset only this topic (repeatable) [default: all topics with committed offsets]
    #[arg(long, short, alias = "topics", value_name = "NAME", value_delimiter = ',')]
    pub topic: Vec<String>,
    /// The spelling of the default in kafka-consumer-groups
    #[arg(long, hide = true, conflicts_with = "topic")]
    pub all_topics: bool,
    /// Reset only this partition
    #[arg(long, short, requires = "topic")]
    pub partition: Option<i32>,
    /// Create the group if it does not exist, so that it starts at the new offsets of --topic
    #[arg(long)]
    pub force: bool,
    /// Confirmation options.
    #[command(flatten)]
    pub consent: ConfirmArgs,
}

/// The new offsets of `corelane group reset`.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub struct ResetTargetArgs {
    /// New position: beginning, end, an offset, -N for the last N records of each partition, or a time (see
    /// consume --help)
    #[arg(long, aliases = ["to-offset", "to-datetime"], value_name = "POSITION", allow_hyphen_values = true)]
    pub to: Option<String>,
    /// Move each committed offset by N, which may be negative
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub shift_by: Option<i64>,
    /// Same as --to beginning
    #[arg(long)]
    pub to_earliest: bool,
    /// Same as --to end
    #[arg(long)]
    pub to_latest: bool,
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
