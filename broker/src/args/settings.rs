//! The command line of settings and quotas.

use clap::{Args, Subcommand};

/// What to do with settings.
#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Show settings, and where each is from
    #[command(visible_alias = "list")]
    Get {
        /// Which [default: those that somebody has set]
        keys: Vec<String>,
        /// Also those that have their default
        #[arg(long, short)]
        all: bool,
        /// Whose.
        #[command(flatten)]
        of: Configured,
    },
    /// Change settings, at once and for good; of all brokers unless something else is named
    #[command(after_help = "Example:\n  corelane config set log.retention.ms=86400000")]
    Set {
        /// The settings
        #[arg(required = true, value_name = "KEY=VALUE")]
        pairs: Vec<String>,
        /// Whose.
        #[command(flatten)]
        of: Configured,
    },
    /// Take back what `set` has said
    Unset {
        /// Which
        #[arg(required = true)]
        keys: Vec<String>,
        /// Whose.
        #[command(flatten)]
        of: Configured,
    },
}

/// Whose settings; without any those of the brokers.
#[derive(Debug, Default, Args)]
#[group(multiple = false)]
pub struct Configured {
    /// Of this broker alone
    #[arg(long, value_name = "ID", visible_alias = "node")]
    pub broker: Option<i32>,
    /// Of a topic
    #[arg(long, value_name = "NAME")]
    pub topic: Option<String>,
    /// Of a group
    #[arg(long, value_name = "ID")]
    pub group: Option<String>,
}

/// What to do with quotas.
#[derive(Debug, Subcommand)]
pub enum QuotaCommand {
    /// List the quotas
    #[command(visible_alias = "ls")]
    List,
    /// Limit the rates of a user, a client id or a pair of both, on each node
    #[command(after_help = "Example:\n  corelane quota set --client-id importer --produce 10MB/s")]
    Set {
        /// Whose.
        #[command(flatten)]
        of: Limited,
        /// Bytes a second that it may produce, as 500000, 10MB/s or 1GiB/s
        #[arg(long, value_name = "RATE", value_parser = rate, required_unless_present = "consume")]
        produce: Option<f64>,
        /// And that it may consume
        #[arg(long, value_name = "RATE", value_parser = rate)]
        consume: Option<f64>,
    },
    /// Take both limits away
    #[command(visible_alias = "rm")]
    Delete(Limited),
}

/// Who has a quota.
#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub struct Limited {
    /// A user; '*' is each that has no quota of its own
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
    /// A client id; '*' is each that has none of its own
    #[arg(long, value_name = "ID")]
    pub client_id: Option<String>,
}

/// Whole bytes a second.
fn rate(text: &str) -> Result<f64, &'static str> {
    const WRONG: &str = "write it as 500000, 10MB/s or 1GiB/s";
    let text = text.strip_suffix("/s").unwrap_or(text);
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let unit: u32 = match unit {
        "" | "B" => 1,
        "kB" | "KB" => 1_000,
        "MB" => 1_000_000,
        "GB" => 1_000_000_000,
        "KiB" => 1 << 10,
        "MiB" => 1 << 20,
        "GiB" => 1 << 30,
        _ => return Err(WRONG),
    };
    let rate = number.trim().parse().map(|number: f64| (number * f64::from(unit)).round());
    rate.ok().filter(|rate| *rate >= 1.0).ok_or(WRONG)
}
