//! Arguments of `corelane produce`, `consume`, `search` and `redrive`.
//!
//! Short options have the same meaning as in rpk.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use broker_client::args::{SchemaArgs, ServerArgs};
use broker_client::record_id::RecordId;
use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args, ValueEnum};

/// The protocols that `corelane queue list` shows. The queues of JMS and STOMP clients count as `amqp`.
pub const QUEUE_PROTOCOLS: [&str; 3] = ["kafka", "amqp", "rocketmq"];

/// The acknowledgement level of produce requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Acks {
    /// Wait until the record is committed: on disk on a majority of the ISR and on at least
    /// min.insync.replicas replicas (Kafka waits for the entire ISR)
    #[value(alias = "-1")]
    All,
    /// Wait for the leader only
    #[value(name = "1")]
    Leader,
    /// Do not wait for an acknowledgement
    #[value(name = "0")]
    None,
}

/// What a share group member does with a record that it has printed. The values are those of the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Acknowledgement {
    /// Finish the record
    Accept = 1,
    /// Have the record delivered again; this counts toward its delivery limit
    Release = 2,
    /// Give the record up, which sends it to the group's dead-letter topic
    Reject = 3,
}

/// Options of `corelane produce`.
#[derive(Debug, Clone, Args)]
#[command(after_help = "Examples:
  echo hello | corelane produce orders
  corelane produce orders --key-separator : < pairs.txt      parse lines such as customer-7:{\"total\":12}
  corelane produce scans --whole --header type=pdf *.pdf     send each file as one record
  echo remind | corelane produce orders --delay 30m          deliver the record in half an hour
  corelane consume a --exit --committed --json | corelane produce b --json-lines --keep-partitions

The options --delay, --at, --delay-level and --half require delay.enable=true on the topic.
With them, the command prints the ID of each record as TOPIC-PARTITION-OFFSET.")]
#[allow(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct ProduceArgs {
    /// Topic name; the topic is created if the broker allows automatic creation
    pub topic: String,
    /// Fail if the topic does not exist, instead of creating it
    #[arg(long)]
    pub no_create: bool,
    /// Files to read instead of standard input
    #[arg(value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Parse each line as a JSON object with value and optional key, headers and timestamp, as printed by
    /// consume --json and search --json
    #[arg(long, conflicts_with_all = ["key_separator", "whole", "key"])]
    pub json_lines: bool,
    /// Send each record to the partition that its line of JSON names; the topic must exist
    #[arg(long, requires = "json_lines", conflicts_with_all = ["partition", "key_separator", "whole", "key"])]
    pub keep_partitions: bool,
    /// Use this key for all records
    #[arg(long, short, group = "keyed")]
    pub key: Option<String>,
    /// Split each line into key and value at this separator
    #[arg(long, short = 'K', value_name = "TEXT", group = "keyed")]
    pub key_separator: Option<String>,
    /// Send empty values as null (tombstones), which delete their key in a compacted topic; there they go to each
    /// partition that has the key
    #[arg(long, short = 'Z', alias = "tombstone", requires = "keyed")]
    pub tombstones: bool,
    /// Send all of standard input, or each file, as a single record
    #[arg(long, conflicts_with = "key_separator")]
    pub whole: bool,
    /// Add a header to every record (repeatable)
    #[arg(long = "header", short = 'H', value_name = "NAME=VALUE")]
    pub headers: Vec<String>,
    /// Give every record this tag, by which filters can select it (x-tag)
    #[arg(long)]
    pub tag: Option<String>,
    /// Send one record with this message ID, for deduplication and searches (x-msg-id)
    #[arg(long, value_name = "ID", value_parser = NonEmptyStringValueParser::new())]
    pub msg_id: Option<String>,
    /// Deliver each record this long after it was sent, such as 500ms, 30s, 10m, 2h or 3d (x-delay)
    #[arg(long, value_name = "DURATION", group = "hidden")]
    pub delay: Option<String>,
    /// Deliver the records at this time, such as 2026-01-31T08:30 (UTC), 2026-01-31T16:30+08:00 or @1790000000000
    /// (x-deliver-at)
    #[arg(long, value_name = "TIME", group = "hidden")]
    pub at: Option<String>,
    /// Delay each record by one of the RocketMQ levels, from 1 (1s) to 18 (2h) (x-delay-level)
    #[arg(long, value_name = "LEVEL", group = "hidden", value_parser = clap::value_parser!(u8).range(1..=18))]
    pub delay_level: Option<u8>,
    /// Send half messages, which are delivered once they are committed; GROUP gets their check-backs (x-half)
    #[arg(long, value_name = "GROUP", group = "hidden")]
    pub half: Option<String>,
    /// Send all records to this partition [default: by key hash, or round-robin without a key]
    #[arg(long, short)]
    pub partition: Option<i32>,
    /// Acknowledgement level
    #[arg(
        long,
        alias = "request-required-acks",
        value_enum,
        default_value = "all",
        allow_hyphen_values = true
    )]
    pub acks: Acks,
    /// Compression codec: none, gzip, snappy, lz4 or zstd
    #[arg(long, short = 'z', alias = "compression-codec", default_value = "none", value_name = "CODEC")]
    pub compression: String,
    /// Connection options.
    #[command(flatten)]
    pub server: ServerArgs,
}

impl ProduceArgs {
    /// Returns whether an option asks for delayed records or half messages, which are hidden until their delivery.
    pub fn hides_records(&self) -> bool {
        self.delay.is_some() || self.at.is_some() || self.delay_level.is_some() || self.half.is_some()
    }
}

/// Options of `corelane consume`.
#[derive(Debug, Clone, Default, Args)]
#[command(after_help = "\
Format: %v value, %k key, %t topic, %p partition, %o offset, %T timestamp in ms, %h headers,
%D delivery count (with --share-group), \\n \\t \\\\ %%

Times are relative (90s, 30m, 2h or 3d ago) or absolute in UTC (today, yesterday, 2026-01-31 or 2026-01-31T08:30).

Examples:
  corelane consume orders                          print all records, then wait for new ones
  corelane consume orders --from end               print only new records
  corelane consume orders --from 2h                print the last two hours, then wait for new records
  corelane consume orders --from 2h --until 1h     print one hour, then exit
  corelane consume orders --exit                   print all records, then exit
  corelane consume orders --group billing          join a group and resume from its committed offsets
  corelane consume orders --share-group workers    take records from a queue, and accept each once it is printed
  corelane consume orders --count 10 --format '%p/%o %k = %v\\n'")]
#[allow(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct ConsumeArgs {
    /// Topic names; --group takes only one
    #[arg(required = true)]
    pub topics: Vec<String>,
    /// Where to start: beginning, end, an offset, -N for the last N records of each partition, or a time;
    /// append :end for the effect of --exit
    #[arg(
        long,
        short = 'o',
        visible_alias = "offset",
        default_value = "beginning",
        allow_hyphen_values = true
    )]
    pub from: String,
    /// Print only the records before this offset or time, and exit. With a time, the command reads to the current end,
    /// because timestamps can be out of order
    #[arg(long, value_name = "POSITION", allow_hyphen_values = true, conflicts_with_all = ["group", "share_group"])]
    pub until: Option<String>,
    /// Same as --from beginning, for compatibility with kafka-console-consumer
    #[arg(long, hide = true, conflicts_with = "from")]
    pub from_beginning: bool,
    /// Consume only this partition
    #[arg(long, short, alias = "partitions", conflicts_with = "group")]
    pub partition: Option<i32>,
    /// Print only records with this key (filtered on the client, so all records are fetched)
    #[arg(long, conflicts_with = "group")]
    pub key: Option<String>,
    /// Print only records that match this tag expression or SQL92 selector, such as 'paid||refunded' or
    /// "region = 'eu' AND total > 10"; a name is a header or else a JSON field, such as customer.country
    #[arg(long, value_name = "EXPRESSION")]
    pub filter: Option<String>,
    /// Read only committed records: skip those of open and aborted transactions
    #[arg(long, alias = "read-committed")]
    pub committed: bool,
    /// The spelling of --committed in kafka-console-consumer
    #[arg(long, hide = true, conflicts_with = "committed", value_parser = ["read_committed", "read_uncommitted"])]
    pub isolation_level: Option<String>,
    /// Exit after N records; 0 means no limit
    #[arg(long, short = 'n', aliases = ["num", "max-messages"], value_name = "N")]
    pub count: Option<u64>,
    /// Exit after reaching the current end of each partition or, with --share-group, once no record has been
    /// available for a second
    #[arg(long, short)]
    pub exit: bool,
    /// Consume as a member of this group; --from applies to partitions without a committed offset
    #[arg(long, short)]
    pub group: Option<String>,
    /// Consume as a member of this share group, whose settings determine the start and the isolation level
    #[arg(long, value_name = "GROUP")]
    #[arg(conflicts_with_all = ["group", "from", "from_beginning", "partition", "key", "committed", "isolation_level"])]
    pub share_group: Option<String>,
    /// How to acknowledge each record after printing it [default: accept]
    #[arg(long, value_enum, requires = "share_group")]
    pub ack: Option<Acknowledgement>,
    /// Output format for each record
    #[arg(long, short, default_value = "%v\\n", hide_default_value = true)]
    pub format: String,
    /// Text to print for a null key or value [default: empty]
    #[arg(long, default_value = "", hide_default_value = true, value_name = "TEXT")]
    pub null: String,
    /// Schema registry options.
    #[command(flatten)]
    pub schemas: SchemaArgs,
    /// Connection options.
    #[command(flatten)]
    pub server: ServerArgs,
}

/// Options of `corelane search`.
#[derive(Debug, Clone, Default, Args)]
#[allow(clippy::struct_excessive_bools, reason = "the flags are independent")]
#[command(after_help = "\
With --key or --msg-id, the brokers search, and use the key index if the topic has index.keys=true. Otherwise this \
process scans the records, so narrow a large topic with --from, which uses the time index. The last line says which \
method was used. See consume --help for the syntax of times and of --format.

To look for a topic, queue, group or user by its name, use `corelane find`.

Examples:
  corelane search orders --filter \"total > 50 AND customer.country = 'DE'\" --from 2h
  corelane search orders --value timeout --newest-first --count 20
  corelane search orders --key customer-7
  corelane search --queue invoices --msg-id inv-5 --trace
  corelane search --id orders-3-1042 --json")]
pub struct SearchArgs {
    /// Topic name
    #[arg(default_value = "", hide_default_value = true, required_unless_present_any = ["id", "queue"])]
    pub topic: String,
    /// Search the topic in which this queue or stream has its messages
    #[arg(long, conflicts_with_all = ["topic", "id"])]
    pub queue: Option<String>,
    /// Virtual host of --queue [default: /]
    #[arg(long, conflicts_with_all = ["topic", "id"])]
    pub vhost: Option<String>,
    /// Show the record at this partition and offset
    #[arg(long, value_name = "TOPIC-PARTITION-OFFSET")]
    #[arg(conflicts_with_all = ["key", "msg_id", "value", "headers", "filter", "committed"])]
    #[arg(conflicts_with_all = ["from", "until", "partition", "cursor"])]
    pub id: Option<RecordId>,
    /// Match records whose value contains this text
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    pub value: Option<String>,
    /// Treat --value as a regular expression
    #[arg(long, requires = "value")]
    pub regex: bool,
    /// Ignore case in --value
    #[arg(long, short, requires = "value")]
    pub ignore_case: bool,
    /// Match records with exactly this key, or with this word in their x-keys header
    #[arg(long, short, allow_hyphen_values = true)]
    pub key: Option<String>,
    /// Match records with this message ID in their x-msg-id header or their AMQP properties
    #[arg(long, value_name = "ID", allow_hyphen_values = true)]
    pub msg_id: Option<String>,
    /// Match records that have this header, optionally with exactly this value (repeatable)
    #[arg(long = "header", short = 'H', value_name = "NAME[=VALUE]")]
    pub headers: Vec<String>,
    /// Match records with this tag expression, or this SQL92 selector on headers and JSON fields (see consume --help)
    #[arg(long, value_name = "EXPRESSION")]
    pub filter: Option<String>,
    /// Start of the range to search: beginning, an offset, -N for the last N records of each partition, or a
    /// time
    #[arg(
        long,
        short = 'o',
        value_name = "POSITION",
        default_value = "beginning",
        allow_hyphen_values = true
    )]
    pub from: String,
    /// End of the range to search, exclusive
    #[arg(long, value_name = "POSITION", default_value = "end", allow_hyphen_values = true)]
    pub until: String,
    /// With a time in --until, search to the end of each partition, for records that arrived over two minutes late
    #[arg(long)]
    pub include_late: bool,
    /// Search only this partition
    #[arg(long, short)]
    pub partition: Option<i32>,
    /// Search backward from the end of the range; the default with --key or --msg-id
    #[arg(long)]
    pub newest_first: bool,
    /// Search forward, also with --key or --msg-id, which then cannot use the key index
    #[arg(long, conflicts_with = "newest_first")]
    pub oldest_first: bool,
    /// Include the records that no consumer receives: delayed records, half messages, duplicates, commands and
    /// transaction markers; requires describe on the cluster
    #[arg(long)]
    pub hidden: bool,
    /// Show what became of each record in every group and queue; requires describe on the cluster
    #[arg(long, conflicts_with = "format")]
    pub trace: bool,
    /// Skip the records of open and aborted transactions
    #[arg(long, alias = "read-committed")]
    pub committed: bool,
    /// Stop after N matches; 0 means no limit
    #[arg(long, short = 'n', value_name = "N", default_value_t = 100)]
    pub count: u64,
    /// Stop after about this many milliseconds or 4 MiB of output
    #[arg(long, value_name = "MS")]
    pub time_limit_ms: Option<u32>,
    /// Continue a search that stopped early; the cursor replaces --from, --until and --partition
    #[arg(long)]
    pub cursor: Option<String>,
    /// Print each record in this format instead of a table
    #[arg(long, short)]
    pub format: Option<String>,
    /// Schema registry options.
    #[command(flatten)]
    pub schemas: SchemaArgs,
    /// Connection options.
    #[command(flatten)]
    pub server: ServerArgs,
}

impl SearchArgs {
    pub(crate) fn is_newest_first(&self) -> bool {
        self.newest_first || (!self.oldest_first && (self.key.is_some() || self.msg_id.is_some()))
    }

    /// Returns the time at which a search that starts now must stop.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.time_limit_ms.map(|limit| Instant::now() + Duration::from_millis(limit.into()))
    }
}

/// Options of `corelane redrive`.
#[derive(Debug, Clone, Args)]
#[allow(clippy::struct_excessive_bools, reason = "the flags are independent")]
#[command(group = ArgGroup::new("copying").multiple(true).conflicts_with_all(["dead", "group"]))]
#[command(after_help = "\
The command copies the records that the source has when it starts, and deletes none. It commits its position in the \
consumer group SOURCE.corelane-redrive, in the same transaction as the copies, so the next run continues where this one \
stopped. If a run is killed, consumers with read_uncommitted may see the records of its last transaction twice.

The messages of an AMQP queue are moved instead: each leaves the source once its target has stored it. If a run is \
killed, up to 1,000 messages can be in both.

Examples:
  Send dead letters back to where they came from:
    corelane redrive --from dlq.orders --rate 100
  Send one dead letter back:
    corelane redrive --from dlq.orders --record 0/17
  Send back only the dead letters with the tag paid:
    corelane redrive --from dlq.orders --filter paid
  Move AMQP dead letters back to the queues in which they died:
    corelane redrive --queue invoices.dead
  Move the backlog of a group to another topic:
    corelane redrive --from orders --to orders-wide --from-group billing
  Revive the dead records of a group that has no dead-letter topic:
    corelane redrive --group billing --dead")]
#[command(override_usage = "corelane redrive [OPTIONS] --from <TOPIC>
       corelane redrive [OPTIONS] --queue <QUEUE>
       corelane redrive [OPTIONS] --group <GROUP> --dead")]
pub struct RedriveArgs {
    /// Source topic
    #[arg(long, value_name = "TOPIC", group = "copying", required_unless_present_any = ["dead", "group", "queue"])]
    pub from: Option<String>,
    /// The AMQP queue, share group or POP group whose dead letters are redriven, or an AMQP dead-letter queue
    #[arg(long, group = "copying")]
    #[arg(conflicts_with_all = ["from", "from_group", "filter", "keep_timestamps", "trust_origin"])]
    pub queue: Option<String>,
    /// Virtual host of --queue [default: /]
    #[arg(long, group = "copying", conflicts_with = "from")]
    pub vhost: Option<String>,
    /// The protocol of --queue, if several have a queue with that name
    #[arg(long, group = "copying", conflicts_with = "from", value_parser = QUEUE_PROTOCOLS)]
    pub protocol: Option<String>,
    /// Redrive only the messages of --queue that have this message ID
    #[arg(long, value_name = "ID", group = "copying", conflicts_with = "from", allow_hyphen_values = true)]
    pub msg_id: Option<String>,
    /// Also redrive the messages that are in amq.dlq.NAME because they have expired; they do not expire again
    #[arg(long, group = "copying", conflicts_with = "from")]
    pub include_expired: bool,
    /// Accept this topic as the origin of dead letters although it is in another namespace than the source; may be
    /// repeated
    #[arg(long, value_name = "TOPIC", group = "copying")]
    pub trust_origin: Vec<String>,
    /// Target topic, in which records are partitioned by key like in the Java client, or target queue [default: where
    /// each dead letter came from]
    #[arg(long, value_name = "NAME", group = "copying")]
    pub to: Option<String>,
    /// Write each record to the partition of --to that has the same number as its own
    #[arg(long, group = "copying", requires = "to", conflicts_with = "queue")]
    pub keep_partitions: bool,
    /// Undo a trim of --to from a restored copy: append the records before its start offsets to their partitions
    #[arg(long, group = "copying", requires = "to", conflicts_with = "queue")]
    pub trimmed: bool,
    /// Skip the records before the position of this share group or consumer group in the source
    #[arg(long, value_name = "GROUP", group = "copying")]
    pub from_group: Option<String>,
    /// Redrive only this record, as `queue dead-letters` names it: PARTITION/OFFSET in a topic, where later runs skip it,
    /// OFFSET@DIGEST in an AMQP queue, or TOPIC/PARTITION/OFFSET if it was given up without a dead-letter topic
    #[arg(long, group = "copying", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    #[arg(conflicts_with_all = ["from_group", "cursor", "max", "filter", "msg_id"])]
    pub record: Option<String>,
    /// Redrive only records that match this tag expression or SQL92 selector (see consume --help); the others
    /// remain for later runs
    #[arg(long, value_name = "EXPRESSION", group = "copying")]
    pub filter: Option<String>,
    /// Write at most N records per second
    #[arg(long, value_name = "N", group = "copying", value_parser = clap::value_parser!(u32).range(1..))]
    pub rate: Option<u32>,
    /// Stop after writing N records
    #[arg(long, short = 'n', value_name = "N", group = "copying")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    pub max: Option<u64>,
    /// Report and skip records that cannot be redriven, such as dead letters whose original is deleted,
    /// instead of stopping at the first
    #[arg(long, group = "copying")]
    pub skip_failed: bool,
    /// Keep the timestamps of the records instead of using the current time; old records may then expire at
    /// once
    #[arg(long, group = "copying")]
    pub keep_timestamps: bool,
    /// Stop after about this many milliseconds
    #[arg(long, value_name = "MS", group = "copying")]
    pub time_limit_ms: Option<u32>,
    /// Stop at the same end offsets as the unfinished run that printed this cursor in its JSON output
    #[arg(long, group = "copying")]
    pub cursor: Option<String>,
    /// The share group for --dead
    #[arg(long, short, value_name = "GROUP", requires = "dead")]
    pub group: Option<String>,
    /// Revive the records that died while the group had no dead-letter topic (the last 10,000 per
    /// partition), so that the group receives them again
    #[arg(long, requires = "group")]
    pub dead: bool,
    /// Show what would be redriven without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Connection options.
    #[command(flatten)]
    pub server: ServerArgs,
}
