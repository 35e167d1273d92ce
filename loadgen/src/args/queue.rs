//! Options of the queue workload.

use clap::Args;

use super::cluster::TargetArgs;
use super::parse;
use super::write::WriteArgs;

/// Options of `loadgen queue`.
#[derive(Debug, Clone, Args)]
pub(crate) struct QueueArgs {
    #[command(flatten)]
    pub(crate) target: TargetArgs,
    #[command(flatten)]
    pub(crate) write: WriteArgs,
    /// Produce all records first, and measure only how the consumers drain them.
    #[arg(long)]
    pub(crate) backlog: bool,
    /// Use the share group loadgen-NAME. By default, each run uses a new group with that prefix.
    #[arg(long, value_name = "NAME", value_parser = parse::group)]
    pub(crate) group: Option<String>,
    /// Group configuration. It takes precedence over the settings that other options imply.
    #[arg(long = "group-config", value_name = "NAME=VALUE", value_parser = parse::name_and_value)]
    pub(crate) group_configs: Vec<(String, String)>,
    /// Number of share consumers.
    #[arg(long, default_value_t = 4, value_parser = parse::count)]
    pub(crate) consumers: usize,
    /// Maximum records per fetch. The broker may exceed it to complete a batch, unless --record-limit is given.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(i32).range(1..))]
    pub(crate) max_records: i32,
    /// Make --max-records a strict limit (KIP-1206).
    #[arg(long)]
    pub(crate) record_limit: bool,
    /// Maximum time the broker waits for records.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(i32).range(0..))]
    pub(crate) fetch_wait_ms: i32,
    /// Time that a consumer spends on each record before it acknowledges the records of a fetch.
    #[arg(long, default_value_t = 0.0, value_name = "MS", value_parser = parse::seconds)]
    pub(crate) process_ms: f64,
    /// Fraction (0.0 to 1.0) of the records that are released on their first delivery.
    #[arg(long, default_value_t = 0.0, value_name = "FRACTION", value_parser = parse::fraction)]
    pub(crate) release: f64,
    /// Fraction of the records that are rejected.
    #[arg(long, default_value_t = 0.0, value_name = "FRACTION", value_parser = parse::fraction)]
    pub(crate) reject: f64,
    /// Fraction of the records that are released on every delivery, until they reach the delivery limit.
    #[arg(long, default_value_t = 0.0, value_name = "FRACTION", value_parser = parse::fraction)]
    pub(crate) poison: f64,
    /// Leave the first N records of each partition unacknowledged until all others are finished. A held record
    /// that is delivered again, for example because its lock expired, is processed like any other.
    #[arg(long, default_value_t = 0, value_name = "N")]
    pub(crate) hold: u64,
    /// Hold only every Nth record, until --hold records are held.
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) hold_every: u64,
    /// How long to keep holding records after all others are finished, in seconds.
    #[arg(long, default_value_t = 0.0, value_name = "S", value_parser = parse::seconds)]
    pub(crate) hold_seconds: f64,
    /// Set `share.ordering=key`, and check that each record waits for the previous one with its key. Requires
    /// --keys.
    #[arg(long)]
    pub(crate) key_order: bool,
    /// Set `share.delivery.count.limit`. By default, the group is expected to have Kafka's default limit of 5.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) delivery_limit: Option<u16>,
    /// Send the group's dead letters to this topic, and check them. The topic is created if it does not exist.
    #[arg(long, value_name = "TOPIC")]
    pub(crate) dead_letter_topic: Option<String>,
    /// After producing has ended, count the remaining records as lost if none finishes for this many seconds.
    /// It must exceed the group's lock duration and backoff.
    #[arg(long, default_value_t = 75.0, value_name = "S", value_parser = parse::seconds)]
    pub(crate) stall_seconds: f64,
}
