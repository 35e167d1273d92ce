//! Arguments of `corelane namespace`.

use broker_client::units::parse_rate;
use clap::{Args, Subcommand};

/// Subcommands of `corelane namespace`.
#[derive(Debug, Subcommand)]
pub enum NamespaceCommand {
    /// List namespaces with their usage and quotas
    #[command(visible_alias = "ls")]
    List,
    /// Show the usage, quotas, topic defaults and users of a namespace
    Describe {
        /// Namespace name
        name: String,
    },
    /// Create a namespace, which owns the name prefix "NAME." and the AMQP virtual host NAME
    #[command(
        after_help = "Example:\n  corelane namespace create acme --partitions 500 --storage 1TB --produce 50MB/s"
    )]
    Create {
        /// Namespace name, such as acme, or acme.billing for one inside acme
        name: String,
        /// The initial settings.
        #[command(flatten)]
        settings: NamespaceSettingArgs,
        /// Take over the topics with this prefix and the virtual host with this name, if they exist
        #[arg(long)]
        adopt: bool,
    },
    /// Change quotas and topic defaults; the value "unlimited" removes a quota
    Alter {
        /// Namespace name
        name: String,
        /// The settings to change.
        #[command(flatten)]
        settings: NamespaceSettingArgs,
        /// Remove a topic default; may be repeated
        #[arg(long, value_name = "KEY")]
        unset_default: Vec<String>,
    },
    /// Delete an empty namespace, with its roles and its virtual host
    #[command(visible_alias = "rm")]
    Delete {
        /// Namespace name
        name: String,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

/// The quotas and topic defaults of a namespace.
#[derive(Debug, Args)]
pub struct NamespaceSettingArgs {
    /// Maximum number of partitions; a stored AMQP queue or a view counts as one
    #[arg(long, value_name = "COUNT", value_parser = parse_count)]
    pub partitions: Option<Limit>,
    /// Size of one copy of all records, such as 500GB, above which writes stop
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    pub storage: Option<Limit>,
    /// Maximum memory for names, settings and AMQP definitions, such as 16MiB
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    pub metadata: Option<Limit>,
    /// Produce rate per node for all clients together, such as 50MB/s
    #[arg(long, value_name = "RATE", value_parser = parse_bytes)]
    pub produce: Option<Limit>,
    /// Consume rate per node for all clients together
    #[arg(long, value_name = "RATE", value_parser = parse_bytes)]
    pub consume: Option<Limit>,
    /// Setting to copy into new topics; may be repeated
    #[arg(long = "default", value_name = "KEY=VALUE")]
    pub defaults: Vec<String>,
}

/// The value of a quota, or `None` for no limit.
#[derive(Debug, Clone, Copy)]
pub struct Limit(pub Option<u64>);

fn parse_count(text: &str) -> Result<Limit, &'static str> {
    to_limit(text, text.parse().ok()).ok_or("expected a positive number or \"unlimited\"")
}

fn parse_bytes(text: &str) -> Result<Limit, &'static str> {
    to_limit(text, parse_rate(text).ok().map(|bytes| bytes as u64))
        .ok_or("expected a positive amount such as 500000, 10MB or 1GiB, or \"unlimited\"")
}

fn to_limit(text: &str, value: Option<u64>) -> Option<Limit> {
    (text == "unlimited" || value.is_some_and(|value| value > 0)).then_some(Limit(value))
}
