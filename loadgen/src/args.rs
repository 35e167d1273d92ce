//! Command-line arguments. The parts of a scenario use the same commands and options, so these definitions
//! serve both.

mod checks;
mod cluster;
mod group;
mod invocation;
mod limit;
mod output;
mod parse;
mod queue;
mod read;
mod security;
mod transaction;
mod workers;
mod write;

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand, ValueEnum};

pub(crate) use cluster::{ClusterArgs, DEFAULT_TOPIC, TargetArgs};
pub(crate) use group::GroupArgs;
pub(crate) use invocation::{Invocation, commands_and_options, file_options};
pub(crate) use limit::LimitArgs;
pub(crate) use output::OutputArgs;
pub(crate) use queue::QueueArgs;
pub(crate) use read::ReadArgs;
pub(crate) use transaction::TransactionArgs;
pub(crate) use workers::WorkerArgs;
pub(crate) use write::WriteArgs;

use crate::client::{ClientError, ConnectConfig};

/// Load generator, latency benchmark and verifier for any Kafka-compatible broker.
///
/// Exit status: 0 on success, 1 if verification or a threshold check failed, 2 if the run could not start or
/// was aborted by an error. SIGINT or SIGTERM stops the run, reports the results so far and counts as
/// success; a second signal exits immediately.
#[derive(Debug, Parser)]
#[command(name = "loadgen", version)]
pub(crate) struct Arguments {
    #[command(flatten)]
    pub(crate) output: OutputArgs,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Clone, Subcommand)]
#[allow(clippy::large_enum_variant, reason = "only one value exists per part of a run")]
pub(crate) enum Command {
    /// Produce records at maximum throughput or at a given rate.
    Produce(ProduceArgs),
    /// Consume records.
    Consume(ConsumeArgs),
    /// Produce and consume, and measure end-to-end latency from each record's intended send time.
    Latency(LatencyArgs),
    /// Produce and consume numbered records, and count lost, duplicate, reordered and corrupt ones.
    Verify(VerifyArgs),
    /// Run a long verification and check thresholds for latency, throughput, errors and memory.
    Soak(SoakArgs),
    /// Use a topic as a work queue for a share group, and verify acknowledgements, dead letters and key order.
    Queue(QueueArgs),
    /// Open connections and keep them idle, or repeatedly close and reopen them.
    Connections(ConnectionsArgs),
    /// Create, describe and delete many topics.
    Topics(TopicsArgs),
    /// Measure join and rebalance times of consumer groups whose members join and leave.
    Groups(GroupsArgs),
    /// Run several commands concurrently or in sequence, as described in a scenario file.
    Scenario(ScenarioArgs),
    /// Search for the highest rate at which a scenario keeps a p99 latency.
    ///
    /// Each step runs the scenario with scaled rates on new topics, and deletes them. Its warm-up is that of
    /// --warmup or the scenario, or else 10 s. To shorten the steps, use --set seconds=N.
    Limit(LimitArgs),
}

#[derive(Debug, Clone, Args)]
pub(crate) struct ProduceArgs {
    #[command(flatten)]
    pub(crate) target: TargetArgs,
    #[command(flatten)]
    pub(crate) write: WriteArgs,
    /// Use this many topics, named TOPIC-0, TOPIC-1 and so on, instead of one.
    #[arg(long, value_name = "N", value_parser = parse::count)]
    pub(crate) topics: Option<usize>,
    /// Producers per topic. Each has its own connections and writes to all partitions; without keys, it fills
    /// a batch before it moves on, like the Java client. By default, the threads divide the partitions.
    #[arg(long, value_name = "N", value_parser = parse::count)]
    pub(crate) producers: Option<usize>,
    /// Write the intended send time into the first 16 bytes of each value, for `consume --end-to-end`.
    #[arg(long)]
    pub(crate) end_to_end: bool,
    /// Use an idempotent producer.
    #[arg(long)]
    pub(crate) idempotent: bool,
    /// Generate every record individually. By default, a closed loop without keys builds a few full batches
    /// and sends them repeatedly, which minimizes client CPU usage.
    #[arg(long)]
    pub(crate) fresh: bool,
    #[command(flatten)]
    pub(crate) transaction: TransactionArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct ConsumeArgs {
    #[command(flatten)]
    pub(crate) target: TargetArgs,
    #[command(flatten)]
    pub(crate) read: ReadArgs,
    /// Use this many topics, named TOPIC-0, TOPIC-1 and so on, instead of one.
    #[arg(long, value_name = "N", value_parser = parse::count)]
    pub(crate) topics: Option<usize>,
    #[command(flatten)]
    pub(crate) group: GroupArgs,
    /// Stop after this many records. By default, stop at the end offsets that the partitions had at startup.
    #[arg(long)]
    pub(crate) records: Option<u64>,
    /// Stop after this many seconds, even if records remain.
    #[arg(long, value_name = "S", value_parser = parse::seconds)]
    pub(crate) seconds: Option<f64>,
    /// Position to start consuming from.
    #[arg(short, long, default_value = "beginning")]
    pub(crate) from: StartPosition,
    /// Maximum records per second, to simulate a slow consumer; 0 means unlimited.
    #[arg(long, default_value_t = 0.0, value_parser = parse::rate)]
    pub(crate) rate: f64,
    /// Measure the latency of the records of `produce --end-to-end`. Across hosts, it includes the difference
    /// of their clocks.
    #[arg(long)]
    pub(crate) end_to_end: bool,
    /// Pause after the warm-up until each group lags by this many records, then catch up. --seconds counts from
    /// when the backlog is drained.
    #[arg(long, value_name = "N", conflicts_with_all = ["records", "rate"])]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) backlog_records: Option<u64>,
    /// The fraction of the backlog after which it counts as drained. The last 1,000 records may always remain.
    #[arg(long, default_value_t = 1.0, value_name = "FRACTION", value_parser = parse::fraction)]
    pub(crate) drain_ratio: f64,
    /// Verify the CRC of every batch.
    #[arg(long)]
    pub(crate) check_crcs: bool,
    /// Decode every record, as an application would. By default, only batch headers are read.
    #[arg(long)]
    pub(crate) walk: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum StartPosition {
    #[value(alias = "earliest")]
    Beginning,
    #[value(alias = "latest")]
    End,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct LatencyArgs {
    #[command(flatten)]
    pub(crate) target: TargetArgs,
    #[command(flatten)]
    pub(crate) write: WriteArgs,
    #[command(flatten)]
    pub(crate) read: ReadArgs,
    /// Use an idempotent producer.
    #[arg(long)]
    pub(crate) idempotent: bool,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct VerifyArgs {
    #[command(flatten)]
    pub(crate) target: TargetArgs,
    #[command(flatten)]
    pub(crate) write: WriteArgs,
    #[command(flatten)]
    pub(crate) read: ReadArgs,
    /// Disable idempotence. Retries may then show up as duplicates.
    #[arg(long)]
    pub(crate) not_idempotent: bool,
    #[command(flatten)]
    pub(crate) transaction: TransactionArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct SoakArgs {
    #[command(flatten)]
    pub(crate) verify: VerifyArgs,
    /// Fail if the p99 latency from intended send time to acknowledgement exceeds this value.
    #[arg(long, value_name = "MS", value_parser = parse::seconds)]
    pub(crate) p99_ms_max: Option<f64>,
    /// Fail if the produce latency of any record exceeds this value.
    #[arg(long, value_name = "MS", value_parser = parse::seconds)]
    pub(crate) latency_ms_max: Option<f64>,
    /// Fail if less than this fraction (0.0 to 1.0) of the scheduled records is acknowledged.
    #[arg(long, value_name = "FRACTION", value_parser = parse::fraction)]
    pub(crate) done_part_min: Option<f64>,
    /// Fail if more than this many requests fail, even if their retries succeed.
    #[arg(long, value_name = "N")]
    pub(crate) errors_max: Option<u64>,
    /// Fail if the broker's peak resident memory exceeds this value. Requires --pid or --metrics.
    #[arg(long, value_name = "MB", value_parser = parse::seconds)]
    pub(crate) resident_mb_max: Option<f64>,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct ConnectionsArgs {
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
    /// Number of connections to keep open.
    #[arg(long, default_value_t = 100, value_parser = parse::count)]
    pub(crate) count: usize,
    /// How long to keep the connections after all are open, in seconds.
    #[arg(long, default_value_t = 10.0, value_name = "S", value_parser = parse::seconds)]
    pub(crate) seconds: f64,
    /// Connections to open per second during ramp-up; 0 means unlimited.
    #[arg(long, default_value_t = 0.0, value_parser = parse::rate)]
    pub(crate) rate: f64,
    /// Total connections to close and reopen per second; 0 leaves them idle.
    #[arg(long, default_value_t = 0.0, value_parser = parse::rate)]
    pub(crate) churn: f64,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct TopicsArgs {
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
    /// Number of topics to create.
    #[arg(long, default_value_t = 100, value_parser = parse::count)]
    pub(crate) count: usize,
    /// Partitions per topic.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(i32).range(1..))]
    pub(crate) partitions: i32,
    /// Replication factor; -1 uses the broker's default.
    #[arg(long, default_value_t = -1, allow_negative_numbers = true)]
    pub(crate) replication_factor: i16,
    /// Topics per request.
    #[arg(long, default_value_t = 10, value_parser = parse::topics_per_request)]
    pub(crate) batch: usize,
    /// Topic name prefix, to which a number is appended.
    #[arg(long, default_value = "loadgen-topics-")]
    pub(crate) prefix: String,
    /// Do not delete the topics afterwards.
    #[arg(long, conflicts_with = "only_delete")]
    pub(crate) keep: bool,
    /// Only delete the topics left by an earlier run with --keep.
    #[arg(long)]
    pub(crate) only_delete: bool,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct GroupsArgs {
    #[command(flatten)]
    pub(crate) target: TargetArgs,
    /// Number of consumer groups.
    #[arg(long, default_value_t = 1, value_parser = parse::count)]
    pub(crate) groups: usize,
    /// Members per group.
    #[arg(long, default_value_t = 3, value_parser = parse::count)]
    pub(crate) members: usize,
    /// How long members keep joining and leaving after the groups are stable, in seconds.
    #[arg(long, default_value_t = 10.0, value_name = "S", value_parser = parse::seconds)]
    pub(crate) seconds: f64,
    /// Members replaced per second in each group; 0 disables churn.
    #[arg(long, default_value_t = 0.5, value_parser = parse::rate)]
    pub(crate) churn: f64,
    /// Heartbeat interval.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u64).range(10..=60_000))]
    pub(crate) heartbeat_ms: u64,
    /// Session timeout of each member.
    #[arg(long, default_value_t = 30_000, value_parser = clap::value_parser!(i32).range(1000..))]
    pub(crate) session_timeout_ms: i32,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct ScenarioArgs {
    /// The scenario file. See loadgen/README.md for the format and scenarios/ for examples.
    pub(crate) file: PathBuf,
    /// Defaults for all parts that do not set these options.
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
    /// Override a setting in one part, or in all parts that support it.
    #[arg(long, value_name = "[PART.]KEY=VALUE", value_parser = parse::name_and_value)]
    pub(crate) set: Vec<(String, String)>,
    /// Multiply every rate by this factor.
    #[arg(long, value_name = "FACTOR", value_parser = |text: &str| crate::distributions::parse_number(text, 1e-12, 1e12))]
    pub(crate) scale: Option<f64>,
    /// Append this text to the name of each part's topic and group.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    pub(crate) topic_suffix: Option<String>,
    /// Validate the file without running it.
    #[arg(long)]
    pub(crate) check: bool,
}

impl Command {
    /// Returns the name of the subcommand.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Produce(_) => "produce",
            Self::Consume(_) => "consume",
            Self::Latency(_) => "latency",
            Self::Verify(_) => "verify",
            Self::Soak(_) => "soak",
            Self::Queue(_) => "queue",
            Self::Connections(_) => "connections",
            Self::Topics(_) => "topics",
            Self::Groups(_) => "groups",
            Self::Scenario(_) => "scenario",
            Self::Limit(_) => "limit",
        }
    }

    /// Returns the bootstrap server address.
    pub(crate) fn bootstrap(&self) -> &str {
        &self.cluster_args().bootstrap
    }

    /// Builds the client configuration, reading any certificate and password files.
    pub(crate) fn connect_config(&self) -> Result<ConnectConfig, ClientError> {
        self.cluster_args().connect_config()
    }

    fn cluster_args(&self) -> &ClusterArgs {
        match self {
            Self::Produce(args) => &args.target.cluster,
            Self::Consume(args) => &args.target.cluster,
            Self::Latency(args) => &args.target.cluster,
            Self::Verify(args) => &args.target.cluster,
            Self::Soak(args) => &args.verify.target.cluster,
            Self::Queue(args) => &args.target.cluster,
            Self::Connections(args) => &args.cluster,
            Self::Topics(args) => &args.cluster,
            Self::Groups(args) => &args.target.cluster,
            Self::Scenario(args) => &args.cluster,
            Self::Limit(args) => &args.scenario.cluster,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use clap::CommandFactory;
    use wire::kafka::compression::Codec;

    use super::*;

    #[test]
    fn clap_definition_is_valid() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn options_page_is_up_to_date() {
        let row = |name: &str, command: &clap::Command| {
            let options = command.get_arguments().flat_map(|argument| {
                let short = argument.get_short().map(|short| format!("`-{short}`"));
                short.into_iter().chain(argument.get_long().map(|long| format!("`--{long}`")))
            });
            format!("| `{name}` | {} |\n", options.collect::<Vec<_>>().join(", "))
        };
        let root = Arguments::command();
        let mut page = "# Options of loadgen\n\nThis index is generated from the argument definitions. Every command \
                        accepts the options of the first row, and `loadgen COMMAND --help` explains them all.\n\n\
                        | Command | Options |\n|---|---|\n"
            .to_owned();
        page += &row("loadgen", &root);
        for command in root.get_subcommands() {
            page += &row(&format!("loadgen {}", command.get_name()), command);
        }
        golden::assert_page("loadgen/OPTIONS.md", &page);
    }

    #[test]
    fn parses_produce_options() {
        let line = "loadgen produce --bootstrap b:1 --topic t --partitions 6 --acks 1 --codec lz4 --linger-ms 2.5 \
                    --topic-config durability=fsync --replication-factor -1 --size uniform:10-20 --keys zipf:9,1";
        let Command::Produce(args) = Arguments::try_parse_from(line.split_whitespace()).unwrap().command
        else {
            panic!("expected the produce command");
        };
        let settings = args.write.send_settings(args.target.timeout(), Duration::ZERO);
        assert_eq!((settings.acks, settings.batches.codec), (1, Codec::Lz4));
        assert_eq!(settings.batches.linger, Duration::from_micros(2500));
        assert_eq!(args.target.topic_spec().configs, [("durability".to_owned(), "fsync".to_owned())]);
    }

    #[test]
    fn rejects_invalid_option_values() {
        for bad in [
            "--threads 0",
            "--pin 99999",
            "--pin 0;1",
            "--acks 2",
            "--codec rar",
            "--rate -1",
            "--in-flight 65",
            "--topic-config x",
            "--size 0",
            "--keys many",
            "--headers 3",
            "--compressibility 1.5",
            "--arrivals often",
            "--seconds -1",
            "--interval 0.01",
            "--metrics nowhere",
        ] {
            let line = format!("loadgen produce {bad}");
            assert!(Arguments::try_parse_from(line.split_whitespace()).is_err(), "{bad}");
        }
    }

    #[test]
    fn command_name_matches_subcommand() {
        for name in
            ["produce", "consume", "latency", "verify", "soak", "queue", "connections", "topics", "groups"]
        {
            let arguments = Arguments::try_parse_from(["loadgen", name]).unwrap();
            assert_eq!(arguments.command.name(), name);
        }
    }
}
