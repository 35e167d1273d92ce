//! Arguments of `corelane link`.

use broker_client::args::ConfirmArgs;
use broker_client::units::parse_rate;
use clap::{Args, Subcommand};

/// Subcommands of `corelane link`.
#[derive(Debug, Subcommand)]
pub enum LinkCommand {
    /// Start mirroring topics and committed offsets from another cluster
    #[command(
        after_help = "Example:\n  corelane link create old --from kafka-1:9092 --topics 'orders|payments'"
    )]
    Create(CreateLinkArgs),
    /// List the links
    #[command(visible_alias = "ls")]
    List,
    /// Show the state and lag of a link's topics and groups
    #[command(visible_alias = "describe")]
    Status(MirrorArgs),
    /// Suspend copying; the mirrors stay readable
    Pause(MirrorArgs),
    /// Continue copying paused or stopped mirrors
    Resume {
        /// The link and its topics.
        #[command(flatten)]
        mirrors: MirrorArgs,
        /// Accept that records which the source has already deleted are missing from the mirror
        #[arg(long)]
        skip_gap: bool,
    },
    /// Make mirrors writable once the source is idle and everything is copied
    Promote {
        /// The link and its topics.
        #[command(flatten)]
        mirrors: MirrorArgs,
        /// How long to wait for the source to become idle
        #[arg(long, value_name = "SECONDS", default_value_t = 60)]
        wait: u64,
    },
    /// Make mirrors writable at once, giving up the records that are not copied yet
    Failover {
        /// The link and its topics.
        #[command(flatten)]
        mirrors: MirrorArgs,
        /// Confirmation options.
        #[command(flatten)]
        consent: ConfirmArgs,
    },
    /// Delete a link after a promotion or failover, or remove some topics from it; the topics are kept
    #[command(visible_alias = "rm")]
    Delete(MirrorArgs),
}

/// Options of `corelane link create`.
#[derive(Debug, Args)]
pub struct CreateLinkArgs {
    /// The name of the link
    pub name: String,
    /// The bootstrap servers of the Corelane or Kafka cluster to copy from, separated by commas
    #[arg(long, value_name = "HOST:PORT")]
    pub from: String,
    /// A Kafka client properties file with TLS and SASL settings, in link.config.dir on every node
    #[arg(long, value_name = "NAME")]
    pub config: Option<String>,
    /// Copy the topics whose whole name matches
    #[arg(long, value_name = "REGEX", default_value = ".*")]
    pub topics: String,
    /// Copy the committed offsets of the groups whose whole name matches
    #[arg(long, value_name = "REGEX", default_value = ".*")]
    pub groups: String,
    /// Put this text before the name of each mirror
    #[arg(long)]
    pub prefix: Option<String>,
    /// Limit the link's throughput, such as 50MiB/s
    #[arg(long, value_parser = parse_rate)]
    pub rate: Option<f64>,
    /// Also copy the ACLs on topics, groups and transactional IDs
    #[arg(long)]
    pub acls: bool,
}

/// Selects a link, or some of its mirrors.
#[derive(Debug, Args)]
pub struct MirrorArgs {
    /// The name of the link
    pub name: String,
    /// Only the topics whose whole name in the source matches
    #[arg(long, value_name = "REGEX")]
    pub topics: Option<String>,
}
