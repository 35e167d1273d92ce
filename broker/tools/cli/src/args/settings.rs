//! Arguments of `corelane config` and `corelane quota`.

use broker_client::args::{ConfigTarget, ConfirmArgs};
use broker_client::units::parse_rate;
use clap::{Args, Subcommand};

/// Subcommands of `corelane config`.
#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Show settings and the source of each value
    #[command(visible_alias = "list")]
    Get {
        /// Settings to show [default: all that are set explicitly]
        keys: Vec<String>,
        /// Include settings that have their default value
        #[arg(long, short)]
        all: bool,
        /// The resource whose settings are shown.
        #[command(flatten)]
        of: ConfigTarget,
    },
    /// Change settings dynamically and persistently; applies to all brokers unless a broker, topic or group
    /// is given
    #[command(after_help = "Example:\n  corelane config set log.retention.ms=86400000")]
    Set {
        /// Settings to change
        #[arg(required_unless_present = "unset", value_name = "KEY=VALUE")]
        pairs: Vec<String>,
        /// Setting to reset in the same atomic change (repeatable)
        #[arg(long, value_name = "KEY")]
        unset: Vec<String>,
        /// Store the settings although the group does not exist yet
        #[arg(long, requires = "group")]
        force: bool,
        /// Confirmation options.
        #[command(flatten)]
        consent: ConfirmArgs,
        /// The resource whose settings are changed.
        #[command(flatten)]
        of: ConfigTarget,
    },
    /// Remove overrides made with `set`
    Unset {
        /// Settings to reset
        #[arg(required = true)]
        keys: Vec<String>,
        /// Confirmation options.
        #[command(flatten)]
        consent: ConfirmArgs,
        /// The resource whose settings are reset.
        #[command(flatten)]
        of: ConfigTarget,
    },
}

/// Subcommands of `corelane quota`.
#[derive(Debug, Subcommand)]
pub enum QuotaCommand {
    /// List quotas
    #[command(visible_alias = "ls")]
    List,
    /// Set quotas for a user, a client ID or a combination of both; enforced per node
    #[command(after_help = "Example:\n  corelane quota set --client-id importer --produce 10MB/s")]
    Set {
        /// The entity that the quota applies to.
        #[command(flatten)]
        of: QuotaEntityArgs,
        /// Produce quota in bytes per second, such as 500000, 10MB/s or 1GiB/s
        #[arg(long, value_name = "RATE", value_parser = parse_rate, required_unless_present_any = ["consume", "request_percentage", "mutation_rate"])]
        produce: Option<f64>,
        /// Consume quota in bytes per second
        #[arg(long, value_name = "RATE", value_parser = parse_rate)]
        consume: Option<f64>,
        /// CPU time for serving requests, as a percentage of one core; 200 allows two cores
        #[arg(long, value_name = "PERCENT")]
        request_percentage: Option<f64>,
        /// Partitions that may be created or deleted per second
        #[arg(long, value_name = "PARTITIONS")]
        mutation_rate: Option<f64>,
        /// Accept a user that the broker does not know, such as that of a certificate, a token or a future user
        #[arg(long)]
        force: bool,
    },
    /// Delete all quotas of a user, a client ID or a combination of both
    #[command(visible_alias = "rm")]
    Delete(QuotaEntityArgs),
}

/// The entity that a quota applies to.
#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub struct QuotaEntityArgs {
    /// User name; '*' is the default for users without their own quota
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
    /// Client ID; '*' is the default for clients without their own quota
    #[arg(long, value_name = "ID")]
    pub client_id: Option<String>,
}
