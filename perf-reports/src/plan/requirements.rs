//! The user's capacity requirements as command-line options, with defaults for omitted values.

use clap::{Args, Parser};

use super::demand::{Demand, Topic};
use super::range::Scenario;
use super::sizing::NODES_MAX;
use super::tiering::Tiering;
use super::workload::{Client, MQTT_PARTITIONS_MAX, Protocol, Workload};
use crate::number::compact;
use crate::units::{self, format_duration, format_size};

/// The highest value of `cluster.voters`.
const VOTERS_MAX: u32 = 5;

/// The load and the constraints to plan for. Byte counts refer to the payload after any producer compression.
#[derive(Clone, Debug, Args)]
pub(crate) struct Requirements {
    #[command(flatten)]
    defaults: TopicOptions,
    /// A topic with its own load, such as ingress=50MB/s,partitions=30,keyed,retention=7d. It takes the options
    /// from --ingress to --retention, whose values outside it are its defaults. Repeat it for each topic.
    #[arg(long = "topic", value_name = "OPTION=VALUE,…", value_parser = topic)]
    listed: Vec<TopicOptions>,
    /// Protocol of the producers and consumers.
    #[arg(long, value_enum, default_value_t = Protocol::Kafka)]
    pub(super) protocol: Protocol,
    /// MQTT only: number of connected clients with a persistent session [default: the producers].
    #[arg(long, value_name = "COUNT", value_parser = count)]
    pub(super) sessions: Option<f64>,
    /// Plan with tiered storage, and keep records on the disks for this long, such as 6h.
    #[arg(long, value_name = "TIME", value_parser = units::seconds)]
    pub(super) local_retention: Option<f64>,
    /// Percentage of reads that are served from tiered storage [default: 0].
    #[arg(long, value_name = "%", value_parser = percent, requires = "local_retention")]
    pub(super) remote_reads: Option<f64>,
    /// Plan for TLS, both to clients and between nodes.
    #[arg(long)]
    pub(super) tls: bool,
    /// Replication factor.
    #[arg(long = "replicas", value_name = "COUNT", alias = "replication", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=9))]
    pub(super) replication: u32,
    /// Annual growth of the ingress, in percent.
    #[arg(long, value_name = "%", default_value_t = 0.0, value_parser = |text: &str| non_negative(text.trim_end_matches('%')))]
    pub(super) growth: f64,
    /// Years of growth to plan for.
    #[arg(long, default_value_t = 1.0, value_parser = non_negative)]
    pub(super) years: f64,
    /// Percentage of reads that are served from disk rather than memory.
    #[arg(long, value_name = "%", default_value_t = 0.0, value_parser = percent)]
    pub(super) cold: f64,
    /// Check whether this many machines suffice while the spare nodes are down; exits with 1 if they do not
    /// [default: as few as suffice].
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=i64::from(NODES_MAX)))]
    pub(super) nodes: Option<u32>,
    /// Cores per machine [default: chosen from 2 to 32].
    #[arg(long = "cores", alias = "node-cores", value_name = "COUNT", value_parser = count)]
    pub(super) node_cores: Option<f64>,
    /// Capacity of one disk, such as 8TB; required for a plan. A bare number is in GB.
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| units::size(text, 1e9))]
    pub(super) disk: Option<f64>,
    /// Sustained throughput of one disk, such as 500MB/s. The default is the measured one.
    #[arg(long, value_name = "RATE", value_parser = |text: &str| units::rate(text, 1e6))]
    pub(super) disk_speed: Option<f64>,
    /// Maximum number of data disks per machine, each of which is a directory in `log.dirs`.
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(super) disks_max: u32,
    /// Network bandwidth per machine, such as 10Gbit/s or 10 [default: chosen from 1 to 100 Gbit/s].
    #[arg(long, value_name = "RATE", value_parser = |text: &str| units::rate(text, units::GBIT))]
    pub(super) nic: Option<f64>,
    /// Round-trip time of the network, from a client to a node and between nodes.
    #[arg(long, value_name = "TIME", default_value = "0.5ms", value_parser = units::milliseconds)]
    pub(super) round_trip: f64,
    /// Maximum planned utilization of CPU, network and disk bandwidth, in percent.
    #[arg(long, value_name = "%", default_value_t = 70.0, value_parser = percent)]
    pub(super) load_max: f64,
    /// Number of node failures to tolerate: at most 2, and half of --replicas [default: 1 with replication,
    /// otherwise 0].
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(..=31))]
    pub(super) spare_nodes: Option<u32>,
}

/// The options that can differ between topics.
#[derive(Clone, Debug, Parser)]
#[command(no_binary_name = true, about = None, long_about = None)]
struct TopicOptions {
    /// Producer throughput after compression, such as 200MB/s or 5TB/d; a bare number is in MB/s.
    #[arg(long, value_name = "RATE", value_parser = |text: &str| units::rate(text, 1e6))]
    ingress: Option<f64>,
    /// Kafka only: number of equal topics that share the ingress. The other counts are per topic [default: 1].
    #[arg(long, value_name = "COUNT", value_parser = count)]
    topics: Option<f64>,
    /// Size of a record or message [default: 1KiB].
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| units::size(text, 1.0))]
    record: Option<f64>,
    /// Number of producers or publishing connections [default: as few as can send the ingress].
    #[arg(long, value_name = "COUNT", value_parser = count)]
    producers: Option<f64>,
    /// Requests or messages that a producer sends without waiting for an acknowledgement [default: 5 for Kafka,
    /// 100 for AMQP, 1 for MQTT].
    #[arg(long, value_name = "COUNT", value_parser = count)]
    in_flight: Option<f64>,
    /// Kafka only: the producers' `batch.size` [default: 16KiB].
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| units::size(text, 1.0))]
    batch: Option<f64>,
    /// Kafka only: the producers' `linger.ms` [default: 5].
    #[arg(long, value_name = "MS", value_parser = |text: &str| non_negative(text.trim_end_matches("ms")))]
    linger: Option<f64>,
    /// Kafka only: records have keys, so a producer fills a batch for every partition at once.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    keyed: Option<bool>,
    /// Kafka only: number of partitions, not counting replicas [default: 48].
    #[arg(long, value_name = "COUNT", value_parser = count)]
    partitions: Option<f64>,
    /// Kafka only: number of consumers in each group [default: 1].
    #[arg(long, value_name = "COUNT", value_parser = count)]
    consumers: Option<f64>,
    /// AMQP only: number of queues, each with one consumer [default: 48].
    #[arg(long, value_name = "COUNT", value_parser = count)]
    queues: Option<f64>,
    /// Number of consumer groups or MQTT subscribers that receive each record [default: 1, or 0 with
    /// --queue-groups].
    #[arg(long, value_parser = non_negative)]
    fan_out: Option<f64>,
    /// Kafka only: number of share groups that consume and acknowledge each record [default: 0].
    #[arg(long, value_name = "COUNT", value_parser = non_negative)]
    queue_groups: Option<f64>,
    /// Retention time, such as 7d, 12h, 30m or 90s. For AMQP and MQTT, the longest backlog that the disks must hold.
    #[arg(long, value_name = "TIME", value_parser = units::seconds)]
    retention: Option<f64>,
}

impl Requirements {
    /// Returns whether any load is described.
    pub(crate) fn has_load(&self) -> bool {
        self.defaults.ingress.is_some() || !self.listed.is_empty()
    }

    /// Returns the demand of producers that use `client`, or an error if the options contradict each other.
    pub(super) fn demand(&self, client: Client) -> Result<Demand, String> {
        self.check()?;
        let topics = self.topics().into_iter().map(|options| self.topic(&options, client));
        let demand = Demand {
            topics: topics.collect::<Result<_, _>>()?,
            cold_share: self.cold / 100.0,
            tiering: self.local_retention.map(|local_retention_s| Tiering {
                local_retention_s,
                read_share: self.remote_reads.unwrap_or(0.0) / 100.0,
            }),
            round_trip_s: self.round_trip / 1e3,
            scenario: Scenario::Expected,
        };
        if demand.topics.iter().all(|topic| self.local_retention > Some(topic.retention_s)) {
            return Err("specify a --local-retention that is not longer than --retention".to_owned());
        }
        Ok(demand)
    }

    pub(super) fn spare_nodes(&self) -> u32 {
        self.spare_nodes.unwrap_or(u32::from(self.replication > 1))
    }

    /// Returns the options of each topic, completed by those outside it.
    fn topics(&self) -> Vec<TopicOptions> {
        if self.listed.is_empty() {
            return vec![self.defaults.clone()];
        }
        self.listed.iter().map(|options| options.or(&self.defaults)).collect()
    }

    /// Returns a topic after its growth, with one producer if their number was not given.
    fn topic(&self, options: &TopicOptions, client: Client) -> Result<Topic, String> {
        let (Some(ingress), Some(retention_s)) = (options.ingress, options.retention) else {
            return Err("specify --ingress and --retention, for all topics or in each --topic".to_owned());
        };
        let default = Workload::default();
        let (in_flight, partitions) = match self.protocol {
            Protocol::Kafka => (default.in_flight, options.partitions),
            Protocol::Amqp => (100.0, options.queues),
            Protocol::Mqtt => (1.0, Some(MQTT_PARTITIONS_MAX)),
        };
        let queue_groups = options.queue_groups.unwrap_or(0.0);
        Ok(Topic {
            workload: Workload {
                protocol: self.protocol,
                client,
                topics: options.topics.unwrap_or(1.0),
                record_bytes: options.record.unwrap_or(default.record_bytes),
                producers: options.producers.unwrap_or(1.0),
                in_flight: options.in_flight.unwrap_or(in_flight),
                batch_bytes: options.batch.unwrap_or(default.batch_bytes),
                linger_ms: options.linger.unwrap_or(default.linger_ms),
                keyed: options.keyed.unwrap_or(false),
                partitions: partitions.unwrap_or(default.partitions),
                fan_out: options.fan_out.unwrap_or(if queue_groups > 0.0 { 0.0 } else { 1.0 }),
                queue_groups,
                consumers: options.consumers.unwrap_or(1.0),
                replicas: f64::from(self.replication),
                tls: self.tls,
                has_lagging_readers: self.cold > 0.0,
                ..default
            },
            has_fixed_producers: options.producers.is_some(),
            ingress: ingress * (1.0 + self.growth / 100.0).powf(self.years),
            retention_s,
        })
    }

    /// Checks that the options agree with the protocol and with each other.
    fn check(&self) -> Result<(), String> {
        let options = &self.defaults;
        let specific = [
            ("--topic", !self.listed.is_empty(), Protocol::Kafka),
            ("--topics", options.topics.is_some(), Protocol::Kafka),
            ("--batch", options.batch.is_some(), Protocol::Kafka),
            ("--linger", options.linger.is_some(), Protocol::Kafka),
            ("--keyed", options.keyed.is_some(), Protocol::Kafka),
            ("--partitions", options.partitions.is_some(), Protocol::Kafka),
            ("--consumers", options.consumers.is_some(), Protocol::Kafka),
            ("--queue-groups", options.queue_groups > Some(0.0), Protocol::Kafka),
            ("--local-retention", self.local_retention.is_some(), Protocol::Kafka),
            ("--queues", self.topics().iter().any(|options| options.queues.is_some()), Protocol::Amqp),
            ("--sessions", self.sessions.is_some(), Protocol::Mqtt),
        ];
        for (option, is_given, protocol) in specific {
            if is_given && protocol != self.protocol {
                return Err(format!("{option} applies only to {}; see --protocol", protocol.name()));
            }
        }
        if self.protocol == Protocol::Amqp
            && options.fan_out.is_some_and(|fan_out| (fan_out - 1.0).abs() > f64::EPSILON)
        {
            return Err(
                "an AMQP queue delivers each message once; instead of --fan-out, count the copy for \
                        each queue in --ingress"
                    .to_owned(),
            );
        }
        if self.cold + self.remote_reads.unwrap_or(0.0) > 100.0 {
            return Err("specify --cold and --remote-reads that add up to at most 100".to_owned());
        }
        // An election needs half of a partition's replicas, and a majority of the voters.
        let (spare, replicas) = (self.spare_nodes(), self.replication);
        if spare > VOTERS_MAX / 2 {
            return Err(format!(
                "a cluster has at most {VOTERS_MAX} voters, which {spare} failed nodes can leave without a majority; \
                 specify --spare-nodes {} or fewer",
                VOTERS_MAX / 2
            ));
        } else if spare > replicas / 2 {
            return Err(format!(
                "--spare-nodes {spare} needs --replicas {} or more, so that every partition can elect a leader while \
                 that many nodes are down",
                2 * spare
            ));
        }
        let fewest = replicas.max(2 * spare + 1);
        if self.nodes.is_some_and(|nodes| nodes < fewest) {
            return Err(format!(
                "--replicas {replicas} and --spare-nodes {spare} need --nodes {fewest} or more, so that each replica \
                 has a node and a majority survives"
            ));
        }
        Ok(())
    }

    /// Describes the client settings of each of `workloads`: the given ones if `are_given`, and otherwise the defaults.
    pub(super) fn client_settings(&self, workloads: &[Workload], are_given: bool) -> Vec<Vec<String>> {
        let (kafka, amqp) = (self.protocol == Protocol::Kafka, self.protocol == Protocol::Amqp);
        let describe = |(options, workload): (&TopicOptions, &Workload)| {
            let settings = [
                ("--topics", options.topics.is_some(), options.topics, workload.topics),
                ("--record", true, options.record, workload.record_bytes),
                ("--producers", true, options.producers, workload.producers),
                ("--in-flight", true, options.in_flight, workload.in_flight),
                ("--batch", kafka, options.batch, workload.batch_bytes),
                ("--linger", kafka, options.linger, workload.linger_ms),
                ("--partitions", kafka, options.partitions, workload.partitions),
                ("--consumers", kafka, options.consumers, workload.consumers),
                ("--queues", amqp, options.queues, workload.partitions),
                ("--sessions", !kafka && !amqp, self.sessions, self.sessions.unwrap_or(workload.producers)),
            ];
            let chosen = settings
                .into_iter()
                .filter(|(_, applies, given, _)| *applies && given.is_some() == are_given);
            chosen.map(|(option, _, _, value)| format!("{option} {value}")).collect()
        };
        self.topics().iter().zip(workloads).map(describe).collect()
    }

    /// Describes the requirements that the user specified.
    pub(super) fn describe(&self, demand: &Demand) -> String {
        let mut parts = vec![format!("{}/s over {}", format_size(demand.ingress()), self.protocol.name())];
        if self.growth > 0.0 {
            parts.push(format!(
                "after a growth of {} % per year until year {}",
                compact(self.growth),
                self.years
            ));
        }
        let workloads: Vec<Workload> = demand.topics.iter().map(|topic| topic.workload).collect();
        for (index, (topic, settings)) in
            demand.topics.iter().zip(self.client_settings(&workloads, true)).enumerate()
        {
            let Workload { fan_out, queue_groups, keyed, .. } = topic.workload;
            let mut own = vec![
                format!("retention {}", format_duration(topic.retention_s)),
                format!("fan-out {}", compact(fan_out)),
            ];
            own.extend((queue_groups > 0.0).then(|| format!("queue fan-out {}", compact(queue_groups))));
            own.extend(keyed.then(|| "keyed records".to_owned()));
            own.extend(settings);
            parts.push(match workloads.len() {
                1 => own.join(", "),
                _ => format!("topic {} ({}/s, {})", index + 1, format_size(topic.ingress), own.join(", ")),
            });
        }
        parts.extend(
            self.local_retention.map(|seconds| format!("local retention {}", format_duration(seconds))),
        );
        parts.push(format!("{} replica{}", self.replication, if self.replication == 1 { "" } else { "s" }));
        parts.extend(self.tls.then(|| "TLS".to_owned()));
        match self.spare_nodes() {
            0 => {}
            1 => parts.push("with one machine down".to_owned()),
            spare => parts.push(format!("with {spare} machines down")),
        }
        parts.join(", ")
    }
}

impl TopicOptions {
    /// Returns these options, with `defaults` for the omitted ones.
    fn or(&self, defaults: &Self) -> Self {
        Self {
            ingress: self.ingress.or(defaults.ingress),
            topics: self.topics.or(defaults.topics),
            record: self.record.or(defaults.record),
            producers: self.producers.or(defaults.producers),
            in_flight: self.in_flight.or(defaults.in_flight),
            batch: self.batch.or(defaults.batch),
            linger: self.linger.or(defaults.linger),
            keyed: self.keyed.or(defaults.keyed),
            partitions: self.partitions.or(defaults.partitions),
            consumers: self.consumers.or(defaults.consumers),
            queues: self.queues.or(defaults.queues),
            fan_out: self.fan_out.or(defaults.fan_out),
            queue_groups: self.queue_groups.or(defaults.queue_groups),
            retention: self.retention.or(defaults.retention),
        }
    }
}

fn topic(text: &str) -> Result<TopicOptions, String> {
    TopicOptions::try_parse_from(text.split(',').map(|option| format!("--{}", option.trim()))).map_err(
        |error| {
            let message = error.to_string();
            message.lines().next().unwrap_or_default().trim_start_matches("error: ").to_owned()
        },
    )
}

fn number(text: &str, is_valid: impl Fn(f64) -> bool, expected: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(number) if number.is_finite() && is_valid(number) => Ok(number),
        _ => Err(format!("expected {expected}")),
    }
}

fn non_negative(text: &str) -> Result<f64, String> {
    number(text, |number| number >= 0.0, "a non-negative number")
}

fn percent(text: &str) -> Result<f64, String> {
    number(text.trim_end_matches('%'), |number| (0.0..=100.0).contains(&number), "a percentage from 0 to 100")
}

fn count(text: &str) -> Result<f64, String> {
    number(text, |number| number >= 1.0 && number.fract() == 0.0, "a positive integer")
}
