//! The command line of what coordinators keep: groups and transactions.

use clap::{Args, Subcommand};

use super::Consent;

/// What to do with groups.
#[derive(Debug, Subcommand)]
pub enum GroupCommand {
    /// List the groups with their state, members and lag
    #[command(visible_alias = "ls")]
    List,
    /// Show a group's members, and its position and lag in each partition
    Describe {
        /// The group's id
        group: String,
    },
    /// Move the positions of a group whose consumers are stopped
    #[command(after_help = "Examples:
  corelane group reset billing --to yesterday --dry-run
  corelane group reset billing --to end --topic orders --yes")]
    Reset(ResetArgs),
    /// Delete groups without members, with their positions
    #[command(visible_alias = "rm")]
    Delete {
        /// Their ids
        #[arg(required = true)]
        groups: Vec<String>,
        /// Do not ask on a terminal
        #[arg(long, short)]
        yes: bool,
    },
}

/// Which positions, and where to.
#[derive(Debug, Args)]
pub struct ResetArgs {
    /// The group's id
    pub group: String,
    /// beginning, end, an offset, -N for the last N of each partition, or a time as for consume --from
    #[arg(long, value_name = "PLACE", allow_hyphen_values = true)]
    pub to: String,
    /// Only this topic; may be given many times [default: all in which the group has a position]
    #[arg(long, short, value_name = "NAME")]
    pub topic: Vec<String>,
    /// Only this partition
    #[arg(long, short, requires = "topic")]
    pub partition: Option<i32>,
    /// Whether it is meant.
    #[command(flatten)]
    pub consent: Consent,
}

/// What to do with transactions.
#[derive(Debug, Subcommand)]
pub enum TransactionCommand {
    /// List the transactional ids, and for how long their transactions have been open
    #[command(visible_alias = "ls")]
    List {
        /// Only those with a transaction that is not complete
        #[arg(long)]
        open: bool,
    },
    /// Show one, with the partitions of its transaction
    Describe {
        /// The transactional id
        id: String,
    },
    /// Abort the open transaction of an id; its producer is fenced, and must begin anew
    Abort {
        /// The transactional id
        id: String,
    },
}
