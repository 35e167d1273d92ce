//! Arguments of `corelane queue` and `corelane redrive`.

use clap::{Args, Subcommand};

/// Subcommands of `corelane queue`.
#[derive(Debug, Subcommand)]
pub enum QueueCommand {
    /// Set up a share group as a work queue on a topic, or change the settings of an existing one
    #[command(after_help = "\
A new group reads only committed records, unless you pass --config \
share.isolation.level=read_uncommitted. If the group already reads a topic, it keeps its position there. Use \
`corelane group reset` to move it.

Examples:
  corelane queue create billing --topic orders --backoff 1s,10s,1m --dead-letter-topic dlq.orders
  corelane queue create billing --delivery-limit 4")]
    Create(CreateQueueArgs),
    /// List the AMQP queues, and the share groups with one row per topic
    #[command(visible_alias = "ls")]
    List(super::inventory::QueueListArgs),
    /// Show a share group's settings, members and partitions, and what holds its records up; or show an
    /// AMQP queue, if no share group has that name
    Describe {
        /// Share group ID or AMQP queue name
        name: String,
        /// Look only for an AMQP queue, in this virtual host
        #[arg(long, value_name = "NAME")]
        vhost: Option<String>,
        /// Look only for a share group
        #[arg(long, conflicts_with = "vhost")]
        share_group: bool,
    },
    /// Show the latest dead letters of a share group or of a dead-letter topic; for a group without such a
    /// topic, show its dead records
    DeadLetters(DeadLettersArgs),
    /// Delete the delivery state of a share group that has no members; its settings and topics remain
    #[command(visible_alias = "rm")]
    Delete {
        /// Share group ID
        group: String,
        /// Skip the confirmation prompt
        #[arg(long, short)]
        yes: bool,
    },
}

/// Options of `corelane queue create`.
#[derive(Debug, Args)]
pub struct CreateQueueArgs {
    /// Share group ID
    pub group: String,
    /// Topic whose records the group processes (repeatable); required for a new group
    #[arg(long = "topic", short, value_name = "NAME", value_delimiter = ',')]
    pub topics: Vec<String>,
    /// Where to start: beginning, end, an offset, -N for the last N records of each partition, or a time (see
    /// consume --help)
    #[arg(
        long,
        short = 'o',
        value_name = "POSITION",
        default_value = "beginning",
        allow_hyphen_values = true
    )]
    pub from: String,
    /// Number of deliveries after which a record that is not accepted is dead [default: the broker's
    /// group.share.delivery.count.limit]
    #[arg(long, value_name = "N")]
    pub delivery_limit: Option<u16>,
    /// Delays before the second, third and later deliveries, such as 1s,10s,5m, of which the last repeats;
    /// rocketmq for 16 retries from 10s to 2h; or none [default: none]
    #[arg(long, value_name = "DELAY,...")]
    pub backoff: Option<String>,
    /// With key, deliver a record only after the previous record with its key is accepted or dead
    #[arg(long, value_parser = ["none", "key"])]
    pub ordering: Option<String>,
    /// Prefer records with a higher x-priority header, or in a higher partition
    #[arg(long, value_parser = ["none", "header", "partition"])]
    pub priority: Option<String>,
    /// Deliver only records that match this tag expression or SQL92 selector (see consume --help), and archive
    /// the others; an empty expression removes the filter
    #[arg(long, value_name = "EXPRESSION")]
    pub filter: Option<String>,
    /// How long a consumer may hold a record, such as 30s or 10m [default: the broker's
    /// group.share.record.lock.duration.ms]
    #[arg(long, value_name = "DURATION")]
    pub lock_duration: Option<String>,
    /// Copy dead records to this topic, which is created with unlimited retention if it does not exist; by
    /// default, its name must start with "dlq."; an empty name turns dead letters off
    #[arg(long, value_name = "NAME")]
    pub dead_letter_topic: Option<String>,
    /// Any other group setting (repeatable)
    #[arg(long = "config", short, value_name = "KEY=VALUE")]
    pub configs: Vec<String>,
}

/// Options of `corelane queue dead-letters`.
#[derive(Debug, Args)]
pub struct DeadLettersArgs {
    /// Show only the dead letters of this share group
    #[arg(required_unless_present = "topic")]
    pub group: Option<String>,
    /// Dead-letter topic [default: that of the group]
    #[arg(long, short, value_name = "NAME")]
    pub topic: Option<String>,
    /// Show at most N dead letters
    #[arg(long, short = 'n', value_name = "N", default_value_t = 20)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=10_000))]
    pub count: u64,
    /// Stop after about this many milliseconds or 4 MiB of output
    #[arg(long, value_name = "MS")]
    pub time_limit_ms: Option<u32>,
    /// Continue with older dead letters, after a command that printed this cursor
    #[arg(long)]
    pub cursor: Option<String>,
}
