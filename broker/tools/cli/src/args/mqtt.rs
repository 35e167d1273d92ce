//! Arguments of `corelane mqtt`.

use broker_client::args::{ConfirmArgs, ServerArgs};
use clap::{Args, Subcommand};

/// Options of `corelane mqtt`.
#[derive(Debug, Args)]
#[command(after_help = "\
These commands connect to the Kafka listener, like all others.
Users and virtual hosts are shared with AMQP; see `corelane user` and `corelane amqp vhost`.

Examples:
  corelane mqtt session list
  corelane mqtt retained list 'sensors/#'
  corelane mqtt rule to-kafka up 'sensors/#' readings --key-level 2
  corelane mqtt rule from-kafka down commands 'devices/{key}/set'
  corelane user grant sensor write --mqtt-topic 'sensors/{username}/#'")]
pub struct MqttArgs {
    /// The subcommand to run.
    #[command(subcommand)]
    pub verb: MqttCommand,
    /// Virtual host [default: /, but all virtual hosts when listing sessions and rules]
    #[arg(long, global = true, value_name = "NAME")]
    pub vhost: Option<String>,
    /// Connection options.
    #[command(flatten)]
    pub server: ServerArgs,
}

/// Subcommands of `corelane mqtt`.
#[derive(Debug, Subcommand)]
pub enum MqttCommand {
    /// Inspect and delete sessions, connected or offline
    #[command(subcommand)]
    Session(SessionCommand),
    /// List and clear retained messages
    #[command(subcommand)]
    Retained(RetainedCommand),
    /// Connect MQTT topics and Kafka topics, in either direction
    #[command(subcommand)]
    Rule(RuleCommand),
}

/// Subcommands of `corelane mqtt session`.
#[derive(Debug, Subcommand)]
pub enum SessionCommand {
    /// List sessions with their backlogs
    #[command(visible_alias = "ls")]
    List(CountArgs),
    /// Show a session and its subscriptions
    Describe(SessionArgs),
    /// Delete a session with its subscriptions and queued messages, and disconnect its client
    #[command(visible_alias = "rm")]
    Delete {
        /// The session to delete.
        #[command(flatten)]
        session: SessionArgs,
        /// Confirmation options.
        #[command(flatten)]
        consent: ConfirmArgs,
    },
}

/// Names a session within a virtual host.
#[derive(Debug, Args)]
pub struct SessionArgs {
    /// Client ID
    pub client_id: String,
    /// User of the session; required if several users have this client ID
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
}

/// Subcommands of `corelane mqtt rule`.
#[derive(Debug, Subcommand)]
pub enum RuleCommand {
    /// List rules with their state and lag
    #[command(visible_alias = "ls")]
    List,
    /// Create a rule that writes the messages of an MQTT topic filter to a Kafka topic
    ToKafka {
        /// Name of the rule
        name: String,
        /// MQTT topic filter, such as 'sensors/#'
        filter: String,
        /// Kafka topic, which must exist
        topic: String,
        /// Use this level of the MQTT topic as the key, counted from 1 [default: the whole topic]
        #[arg(long, value_name = "N")]
        key_level: Option<u16>,
        /// The owner.
        #[command(flatten)]
        owner: OwnerArgs,
    },
    /// Create a rule that publishes the records of a Kafka topic to MQTT subscribers
    FromKafka {
        /// Name of the rule
        name: String,
        /// Kafka topic, which must exist
        topic: String,
        /// MQTT topic with the variables {key} and {header:NAME}, such as 'devices/{key}/set'
        template: String,
        /// Also publish the records that the topic already has
        #[arg(long)]
        from_beginning: bool,
        /// The owner.
        #[command(flatten)]
        owner: OwnerArgs,
    },
    /// Give a rule another owner, and keep its position
    Transfer {
        /// Name of the rule
        name: String,
        /// The new owner.
        #[command(flatten)]
        owner: OwnerArgs,
    },
    /// Delete a rule; its Kafka topic stays
    #[command(visible_alias = "rm")]
    Delete {
        /// Name of the rule
        name: String,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

/// The owner of a rule.
#[derive(Debug, Args)]
pub struct OwnerArgs {
    /// User whose permissions the rule uses [default: the user of this command]
    #[arg(long, value_name = "USER")]
    pub owner: Option<String>,
}

/// Subcommands of `corelane mqtt retained`.
#[derive(Debug, Subcommand)]
pub enum RetainedCommand {
    /// List retained messages with the first 256 bytes of their payloads, or 32 KiB if the filter has no wildcard
    #[command(visible_alias = "ls")]
    List {
        /// Topic filter; a leading wildcard does not match topics that start with $
        #[arg(default_value = "#")]
        filter: String,
        /// The number of rows.
        #[command(flatten)]
        limit: CountArgs,
    },
    /// Delete the retained messages that match a filter, without notifying subscribers
    Clear {
        /// Topics or topic filters, such as 'sensors/#'
        #[arg(required = true, value_name = "FILTER")]
        filters: Vec<String>,
        /// Confirmation options.
        #[command(flatten)]
        consent: ConfirmArgs,
    },
}

/// Limits the length of a listing.
#[derive(Debug, Args)]
pub struct CountArgs {
    /// List at most N rows
    #[arg(long, short = 'n', value_name = "N")]
    pub count: Option<usize>,
}
