//! Arguments of `corelane timers` and `half list`.

use broker_client::args::ServerArgs;
use broker_client::record_id::StampedId;
use clap::{Args, Subcommand};

/// Options that select one page of records.
#[derive(Debug, Clone, Args)]
pub struct PageArgs {
    /// Show only this partition
    #[arg(long, short)]
    pub partition: Option<i32>,
    /// Show only the records with exactly this key, or with this word in their x-keys header
    #[arg(long, short, allow_hyphen_values = true)]
    pub key: Option<String>,
    /// Show only the records with this message ID
    #[arg(long, value_name = "ID", allow_hyphen_values = true)]
    pub msg_id: Option<String>,
    /// Show at most N records
    #[arg(long, short = 'n', alias = "limit", value_name = "N", default_value_t = 100)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub count: u32,
    /// Stop after about this many milliseconds or 4 MiB of records
    #[arg(long, value_name = "MS")]
    pub time_limit_ms: Option<u32>,
    /// Show the next page; keep the other options as they were
    #[arg(long)]
    pub cursor: Option<String>,
}

/// Options of `corelane timers`.
#[derive(Debug, Args)]
#[command(
    subcommand_negates_reqs = true,
    disable_help_subcommand = true,
    after_help = "\
Pages follow the order in which the records were sent, in reverse with --key or --msg-id, and each page is sorted \
by due time.
Requires read on the topic and describe on the cluster.

Examples:
  corelane timers orders --key customer-7
  corelane timers cancel orders-3-1042"
)]
pub struct TimersArgs {
    /// The subcommand; `None` lists the timers.
    #[command(subcommand)]
    pub verb: Option<TimersCommand>,
    /// Topic name
    #[arg(required = true)]
    pub topic: Option<String>,
    /// Paging options.
    #[command(flatten)]
    pub page: PageArgs,
    /// Connection options.
    #[command(flatten)]
    pub server: ServerArgs,
}

/// Subcommands of `corelane timers`.
#[derive(Debug, Subcommand)]
pub enum TimersCommand {
    /// Cancel a delayed record, so that it is never delivered; requires write on the topic
    Cancel {
        /// The delayed record, optionally followed by @TIMESTAMP, which it must then have
        #[arg(value_name = "TOPIC-PARTITION-OFFSET")]
        record: StampedId,
    },
}

/// Options of `corelane half list`.
#[derive(Debug, Args)]
#[command(after_help = "Requires read on the topic and describe on the cluster.")]
pub struct PendingListArgs {
    /// Topic name
    pub topic: String,
    /// Paging options.
    #[command(flatten)]
    pub page: PageArgs,
}
