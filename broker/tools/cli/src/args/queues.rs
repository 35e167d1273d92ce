//! Arguments of `corelane queue`.

use broker_client::args::ConfirmArgs;
use broker_client::units;
use broker_transfer::args::QUEUE_PROTOCOLS;
use clap::{Args, Subcommand};

use super::amqp::{Argument, parse_argument};

/// Subcommands of `corelane queue`.
#[derive(Debug, Subcommand)]
pub enum QueueCommand {
    /// Create an AMQP queue or, with --topic, a share group; or change the settings of a share group
    #[command(after_help = "\
An AMQP queue also serves JMS and STOMP clients. Creating it again succeeds if the settings are the same.

A new share group reads only committed records, unless you pass --config \
share.isolation.level=read_uncommitted. If the group already reads a topic, it keeps its position there. Use \
`corelane group reset` to move it.

Examples:
  corelane queue create invoices --type quorum --message-ttl 1h --dead-letter-exchange dlx
  corelane queue create billing --topic orders --backoff 1s,10s,1m --dead-letter-topic dlq.orders
  corelane queue create billing --delivery-limit 4")]
    Create(Box<CreateQueueArgs>),
    /// List the AMQP queues, and the share groups and RocketMQ POP groups with one row per topic
    #[command(visible_alias = "ls")]
    List(super::inventory::QueueListArgs),
    /// Show a queue's settings, backlog and consumers
    Describe {
        /// The queue.
        #[command(flatten)]
        queue: QueueName,
        /// Also show the backlog of the last hour
        #[arg(long)]
        history: bool,
    },
    /// Show the next ready messages of a queue without changing their state
    Peek {
        /// The queue and the output format.
        #[command(flatten)]
        read: ReadArgs,
        /// Show at most this many bytes of each body
        #[arg(long, value_name = "SIZE", value_parser = parse_size)]
        truncate: Option<u64>,
    },
    /// Remove the next messages from a queue and print them
    Get {
        /// The queue and the output format.
        #[command(flatten)]
        read: ReadArgs,
        /// Return the messages to an AMQP queue, which marks them as redelivered
        #[arg(long)]
        requeue: bool,
        /// Reject the messages, which makes them dead letters
        #[arg(long, conflicts_with = "requeue")]
        reject: bool,
    },
    /// Show the dead letters of a queue, or of a dead-letter topic
    DeadLetters(DeadLettersArgs),
    /// Make the broker reject requests to delete or purge a queue, or to delete or trim its topics
    Protect(QueueName),
    /// Lift the protection of a queue
    Unprotect(QueueName),
    /// Delete the ready messages of an AMQP queue, or skip the backlog of a group that has no members
    Purge {
        /// The queue.
        #[command(flatten)]
        queue: QueueName,
        /// Confirmation options.
        #[command(flatten)]
        consent: ConfirmArgs,
    },
    /// Delete an AMQP queue and its messages, or the delivery state of a group that has no members
    #[command(visible_alias = "rm")]
    Delete {
        /// The queue.
        #[command(flatten)]
        queue: QueueName,
        /// Fail if the queue has messages
        #[arg(long)]
        if_empty: bool,
        /// Fail if the queue has consumers, as it always does for a group
        #[arg(long)]
        if_unused: bool,
        /// Confirmation options.
        #[command(flatten)]
        consent: ConfirmArgs,
    },
}

/// The queue on which a command acts.
#[derive(Debug, Args)]
pub struct QueueName {
    /// Name of the AMQP queue, or ID of the group
    pub name: String,
    /// The options that say what the name means.
    #[command(flatten)]
    pub scope: QueueScope,
}

/// The options that say what the name of a queue means.
#[derive(Debug, Default, Args)]
pub struct QueueScope {
    /// Select the AMQP queue in this virtual host [default: /]
    #[arg(long, value_name = "NAME")]
    pub vhost: Option<String>,
    /// Select the share group (kafka), the AMQP queue or the POP group (rocketmq), if several have the name
    #[arg(long, value_parser = QUEUE_PROTOCOLS)]
    pub protocol: Option<String>,
}

/// Options of `corelane queue peek` and `get`.
#[derive(Debug, Args)]
pub struct ReadArgs {
    /// The queue.
    #[command(flatten)]
    pub queue: QueueName,
    /// Maximum number of messages
    #[arg(long, short = 'n', value_name = "N", default_value_t = 1)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=10_000))]
    pub count: u16,
    /// Print only the bodies, unchanged; with --count above 1, a newline follows each
    #[arg(long)]
    pub raw: bool,
}

/// Options of `corelane queue create`.
#[derive(Debug, Args)]
pub struct CreateQueueArgs {
    /// The queue.
    #[command(flatten)]
    pub queue: QueueName,
    /// Number of deliveries after which a record of a share group is dead, or of redeliveries for a quorum or JMS
    /// queue [default: that of the broker]
    #[arg(long, value_name = "N")]
    pub delivery_limit: Option<u32>,
    /// The options that only share groups have.
    #[command(flatten)]
    pub share: ShareGroupOptions,
    /// The options that only AMQP queues have.
    #[command(flatten)]
    pub amqp: AmqpQueueOptions,
}

/// The options of `corelane queue create` for an AMQP queue. Most set the argument of the same name, prefixed with `x-`.
#[derive(Debug, Default, PartialEq, Args)]
#[command(next_help_heading = "AMQP queues")]
pub struct AmqpQueueOptions {
    /// Queue type; jms is a classic queue as a JMS client would create it [default: that of the virtual host]
    #[arg(long = "type", value_name = "TYPE", value_parser = ["classic", "quorum", "stream", "jms"])]
    pub kind: Option<String>,
    /// Expire messages after this time, such as 30s or 1h
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    pub message_ttl: Option<u64>,
    /// Delete the queue when it has been unused for this time
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    pub expires: Option<u64>,
    /// Maximum number of ready messages
    #[arg(long, value_name = "N")]
    pub max_length: Option<u64>,
    /// Maximum size of the ready messages, such as 1GiB
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub max_length_bytes: Option<u64>,
    /// Behaviour when the queue is full [default: drop-head]
    #[arg(long, value_name = "ACTION", value_parser = ["drop-head", "reject-publish", "reject-publish-dlx"])]
    pub overflow: Option<String>,
    /// Exchange that receives rejected, expired and dropped messages; '' or amq.default is the default exchange
    #[arg(long, value_name = "EXCHANGE")]
    pub dead_letter_exchange: Option<String>,
    /// Routing key of dead letters [default: that of each message]
    #[arg(long, value_name = "KEY")]
    pub dead_letter_routing_key: Option<String>,
    /// Highest message priority
    #[arg(long, value_name = "N")]
    pub max_priority: Option<u8>,
    /// Deliver to one consumer at a time
    #[arg(long)]
    pub single_active_consumer: bool,
    /// How long a stream retains messages, such as 7d
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    pub max_age: Option<u64>,
    /// Deliver the records of this existing Kafka topic
    #[arg(long, value_name = "TOPIC")]
    pub source: Option<String>,
    /// Declare the queue as not durable
    #[arg(long)]
    pub transient: bool,
    /// Delete the queue when its last consumer leaves
    #[arg(long)]
    pub auto_delete: bool,
    /// Any other queue argument (repeatable). A value that is valid JSON has that type, such as 5, true or '"5"';
    /// any other is a string
    #[arg(long = "arg", value_name = "KEY=VALUE", value_parser = parse_argument)]
    pub arguments: Vec<Argument>,
}

/// The options of `corelane queue create` for a share group.
#[derive(Debug, Clone, Default, PartialEq, Args)]
#[command(next_help_heading = "Share groups")]
pub struct ShareGroupOptions {
    /// Topic whose records the group processes (repeatable); required for a new group
    #[arg(long = "topic", short, value_name = "NAME", value_delimiter = ',')]
    pub topics: Vec<String>,
    /// Fail if the group exists, instead of changing it
    #[arg(long, requires = "topics")]
    pub new: bool,
    /// Where to start: beginning, end, an offset, -N for the last N records of each partition, or a time (see
    /// consume --help) [default: beginning]
    #[arg(long, short = 'o', value_name = "POSITION", allow_hyphen_values = true, requires = "topics")]
    pub from: Option<String>,
    /// Delays before the second, third and later deliveries, such as 1s,10s,5m, of which the last repeats;
    /// rocketmq for 16 retries from 10s to 2h; or none [default: 1s,10s,1m,5m]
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
    /// default, its name must start with "dlq."; with an empty name, a failing record is retried until it
    /// reaches a --delivery-limit, if there is one [default: dlq.GROUP]
    #[arg(long, value_name = "NAME")]
    pub dead_letter_topic: Option<String>,
    /// Any other group setting (repeatable)
    #[arg(long = "config", short, value_name = "KEY=VALUE")]
    pub configs: Vec<String>,
}

/// Options of `corelane queue dead-letters`.
#[derive(Debug, Args)]
pub struct DeadLettersArgs {
    /// Name of the queue; with --topic, show only the dead letters of the group with this ID
    #[arg(required_unless_present = "topic")]
    pub name: Option<String>,
    /// The options that say what the name means.
    #[command(flatten)]
    pub scope: QueueScope,
    /// Dead-letter topic [default: that of the group]
    #[arg(long, short, value_name = "NAME", conflicts_with_all = ["vhost", "protocol"])]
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

fn parse_duration_ms(text: &str) -> Result<u64, &'static str> {
    // RabbitMQ writes days as `D`.
    units::parse_duration_ms(&text.replace('D', "d"))
        .ok_or("expected a duration with a unit, such as 500ms, 30s, 10m, 1h or 7d")
}

fn parse_size(text: &str) -> Result<u64, &'static str> {
    units::convert_unit("bytes", text).ok_or("expected a size such as 4096, 64KiB or 1GiB")
}
