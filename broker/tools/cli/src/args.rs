//! Command-line arguments of `corelane`. Without a subcommand, the binary starts the broker.

pub mod acl;
pub mod amqp;
pub mod backup;
pub mod compat;
pub mod disks;
pub mod forwards;
pub mod functions;
pub mod groups;
pub mod half;
pub mod host;
pub mod inventory;
pub mod link;
pub mod mqtt;
pub mod namespaces;
pub mod queues;
pub mod remote;
pub mod settings;
pub mod shards;
pub mod timers;
pub mod user;

use std::path::PathBuf;
use std::sync::LazyLock;

use broker_client::args::{ConfirmArgs, SecurityArgs, ServerArgs};
use broker_client::units;
use broker_config::Sources;
use broker_config::node_roles::NEWEST;
use broker_http::args::HttpArgs;
use broker_transfer::args::{ConsumeArgs, ProduceArgs, RedriveArgs, SearchArgs};
use broker_transfer::definitions::apply::ApplyArgs;
use clap::{Args as ClapArgs, Parser, Subcommand};

use self::user::UserCommand;

static VERSION: LazyLock<String> = LazyLock::new(|| {
    format!(
        "{} (data format {}), cluster version {NEWEST}",
        env!("CARGO_PKG_VERSION"),
        storage::FORMAT_VERSION
    )
});

const EXAMPLES: &str = "\
Examples:
  corelane                                     start a broker on 127.0.0.1:9092 with data in ./data
  corelane --data /var/lib/corelane --config server.properties
  corelane --ephemeral                         start a throwaway broker for tests
  corelane topic create orders --partitions 6
  echo hello | corelane produce orders
  corelane consume orders
  corelane group list
  corelane status

The web console is at http://127.0.0.1:9644. Any Kafka client can connect to the broker.
For all settings, see docs/reference/configuration.md or run `corelane config-docs`.";

/// A message broker for Kafka, AMQP, MQTT, STOMP, RocketMQ and HTTP clients.
#[derive(Debug, Parser)]
#[command(name = "corelane", version, long_version = VERSION.as_str(), after_help = EXAMPLES, args_conflicts_with_subcommands = true)]
pub struct Args {
    /// The subcommand; `None` starts the broker.
    #[command(subcommand)]
    pub command: Option<Command>,
    /// Broker options, used when there is no subcommand.
    #[command(flatten)]
    pub serve: ServeArgs,
    /// Print output as JSON, one value per line
    #[arg(long, global = true)]
    pub json: bool,
}

/// The top-level subcommands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Start the broker (default)
    Serve(ServeArgs),
    /// Create, list, describe, alter, trim and delete topics, and move them between shards
    Topic(CommandGroup<TopicCommand>),
    /// Produce records from standard input or files, one record per line
    Produce(ProduceArgs),
    /// Consume records from a topic and print them
    Consume(ConsumeArgs),
    /// Find records by content, key, message ID or time, and see what became of them
    Search(SearchArgs),
    /// Find topics, queues, exchanges, groups, users and MQTT sessions by name
    Find(inventory::FindArgs),
    /// Show how messages flow through exchanges, queues, topics and groups, with their rates
    Flow(inventory::FlowArgs),
    /// Show the queues, topics and MQTT sessions that a routing key or an MQTT topic would reach
    Route(inventory::RouteArgs),
    /// Show how many messages were discarded since the nodes started, where and why
    Discards(ServerArgs),
    /// List and cancel the pending delayed records of a topic
    Timers(timers::TimersArgs),
    /// List, describe and delete consumer groups and share groups, and reset their offsets
    Group(CommandGroup<groups::GroupCommand>),
    /// Create, inspect, purge and delete the queues of all protocols, and read their messages
    Queue(CommandGroup<queues::QueueCommand>),
    /// Manage AMQP exchanges, bindings, virtual hosts and policies
    Amqp(amqp::AmqpArgs),
    /// Manage MQTT sessions, retained messages and rules
    Mqtt(mqtt::MqttArgs),
    /// Send dead letters back to their topics or queues, or move a backlog
    Redrive(RedriveArgs),
    /// Pipe a topic through a program with exactly-once output, and inspect such functions
    Function(CommandGroup<functions::FunctionCommand>),
    /// Run a proxy through which HTTP clients, such as curl, produce and consume
    Http(HttpArgs),
    /// List, commit and roll back half messages, and show their check-backs
    Half(CommandGroup<half::HalfCommand>),
    /// List, describe and abort transactions
    #[command(alias = "transaction")]
    Transactions(CommandGroup<groups::TransactionCommand>),
    /// Show and change broker, topic and group settings
    Config(CommandGroup<settings::ConfigCommand>),
    /// Manage quotas for users and clients
    Quota(CommandGroup<settings::QuotaCommand>),
    /// List and transfer the views, dead-letter routes and rules that run on behalf of users
    Forward(CommandGroup<forwards::ForwardCommand>),
    /// Manage the namespaces of tenants, with their roles and quotas
    Namespace(CommandGroup<namespaces::NamespaceCommand>),
    /// Show, check and adopt the bucket of tiered storage
    Remote(CommandGroup<remote::RemoteCommand>),
    /// Mirror topics from another Corelane or Kafka cluster
    Link(CommandGroup<link::LinkCommand>),
    /// List and close client connections, and find the clients that cause the load
    Connection(CommandGroup<ConnectionCommand>),
    /// Show health, traffic, disk usage, backlogs and what needs attention; exits with 1 if degraded and with 4 if
    /// unavailable
    Status(host::StatusArgs),
    /// Check cluster health, and balance, remove or replace nodes
    Cluster(CommandGroup<ClusterCommand>),
    /// List, add, remove and replace the disks of nodes
    #[command(subcommand)]
    Disks(disks::DisksCommand),
    /// Convert the data of a stopped node from the format of build b8b00ef0
    #[command(after_help = "Example:\n  corelane upgrade --data /var/lib/corelane")]
    Upgrade {
        /// Only check that the data can be converted
        #[arg(long)]
        dry_run: bool,
        /// The node's configuration.
        #[command(flatten)]
        node: disks::NodeArgs,
    },
    /// Manage users, their passwords and their rights in all protocols
    User(CommandGroup<UserCommand>),
    /// Manage access control lists (ACLs)
    Acl(CommandGroup<acl::AclCommand>),
    /// Check broker liveness or readiness through the admin port
    Health(HealthArgs),
    /// Save connection settings as named contexts and switch between them
    #[command(subcommand)]
    Context(host::ContextCommand),
    /// Make topics, queues, users, grants and other definitions match a file
    Apply(ApplyArgs),
    /// Back up and restore a cluster or a standalone broker; export and import definitions
    Backup(CommandGroup<backup::BackupCommand>),
    /// Collect logs, metrics, settings and host information into a support bundle, without secrets or records
    Debug(host::DebugArgs),
    /// Print the version
    Version,
    /// Generate a shell completion script
    #[command(after_help = "Example:\n  source <(corelane completions bash)")]
    Completions {
        /// The shell to generate completions for
        shell: clap_complete::Shell,
    },
    /// Generate man pages
    Man {
        /// Output directory, created if it does not exist
        #[arg(value_name = "DIR")]
        dir: PathBuf,
    },
    /// Print the configuration reference (docs/reference/configuration.md)
    #[command(hide = true)]
    ConfigDocs,
    /// Run a web console command read from standard input
    #[command(hide = true)]
    ConsoleCall,
}

/// A group of subcommands that connect to a cluster, with their shared connection options.
#[derive(Debug, ClapArgs)]
pub struct CommandGroup<Action: Subcommand> {
    /// The subcommand to run.
    #[command(subcommand)]
    pub verb: Action,
    /// Connection options.
    #[command(flatten)]
    pub server: ServerArgs,
}

impl Args {
    /// Parses the words that follow `corelane`. The error is the reason, without the usage text.
    pub(crate) fn parse_words<'a>(words: impl Iterator<Item = &'a str>) -> Result<Self, String> {
        Self::try_parse_from(["corelane"].into_iter().chain(words)).map_err(|error| {
            error
                .to_string()
                .split("\n\n")
                .next()
                .unwrap_or_default()
                .trim_start_matches("error: ")
                .to_owned()
        })
    }
}

impl Command {
    /// Returns the connection options, or `None` if the command has none or applies them itself.
    pub fn server(&self) -> Option<&ServerArgs> {
        match self {
            Self::Serve(_)
            | Self::Health(_)
            | Self::Http(_)
            | Self::Context(_)
            | Self::Disks(disks::DisksCommand::Local(_))
            | Self::Upgrade { .. }
            | Self::Version
            | Self::Completions { .. }
            | Self::Man { .. }
            | Self::ConfigDocs
            | Self::ConsoleCall
            | Self::Cluster(CommandGroup { verb: ClusterCommand::Recover { .. }, .. }) => None,
            Self::Backup(args) => args.verb.directory().is_none().then_some(&args.server),
            Self::Produce(ProduceArgs { server, .. })
            | Self::Consume(ConsumeArgs { server, .. })
            | Self::Search(SearchArgs { server, .. })
            | Self::Apply(ApplyArgs { server, .. })
            | Self::Find(inventory::FindArgs { server, .. })
            | Self::Flow(inventory::FlowArgs { server, .. })
            | Self::Route(inventory::RouteArgs { server, .. })
            | Self::Timers(timers::TimersArgs { server, .. })
            | Self::Redrive(RedriveArgs { server, .. })
            | Self::Amqp(amqp::AmqpArgs { server, .. })
            | Self::Mqtt(mqtt::MqttArgs { server, .. })
            | Self::Debug(host::DebugArgs { server, .. })
            | Self::Status(host::StatusArgs { server, .. })
            | Self::Discards(server)
            | Self::Disks(disks::DisksCommand::List(server))
            | Self::Topic(CommandGroup { server, .. })
            | Self::Group(CommandGroup { server, .. })
            | Self::Queue(CommandGroup { server, .. })
            | Self::Function(CommandGroup { server, .. })
            | Self::Half(CommandGroup { server, .. })
            | Self::Transactions(CommandGroup { server, .. })
            | Self::Config(CommandGroup { server, .. })
            | Self::Quota(CommandGroup { server, .. })
            | Self::Link(CommandGroup { server, .. })
            | Self::Forward(CommandGroup { server, .. })
            | Self::Namespace(CommandGroup { server, .. })
            | Self::Remote(CommandGroup { server, .. })
            | Self::Connection(CommandGroup { server, .. })
            | Self::Cluster(CommandGroup { server, .. })
            | Self::User(CommandGroup { server, .. })
            | Self::Acl(CommandGroup { server, .. }) => Some(server),
        }
    }
}

/// Subcommands of `corelane connection`.
#[derive(Debug, Subcommand)]
pub enum ConnectionCommand {
    /// List the client connections of all protocols on all nodes
    #[command(visible_alias = "ls")]
    List(inventory::ConnectionListArgs),
    /// Show the traffic and throttling of each client or user over the last 5 seconds, with the heaviest first
    #[command(
        after_help = "Examples:\n  corelane connection top --by user\n  corelane connection top --sort throttled"
    )]
    Top(inventory::ConnectionTopArgs),
    /// Close a connection, or all connections of a user; the clients may reconnect
    #[command(
        after_help = "Examples:\n  corelane connection close 1-0-17-51234\n  corelane connection close --user alice"
    )]
    Close(inventory::ConnectionCloseArgs),
}

/// Options for starting the broker.
#[derive(Debug, Clone, Default, ClapArgs)]
pub struct ServeArgs {
    /// Configuration file in Kafka's server.properties format, or a rabbitmq.conf
    #[arg(long, value_name = "FILE", env = "CORELANE_CONFIG")]
    pub config: Option<PathBuf>,
    /// Set a configuration property, overriding the file and the environment (repeatable)
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub set: Vec<String>,
    /// Number of CPU cores to use, each for one shard [default: about one per physical core]
    #[arg(long, value_name = "N", value_parser = parse_core_count)]
    pub cores: Option<u32>,
    /// CPUs to run the shards on, such as 2-7,12
    #[arg(long, value_name = "LIST")]
    pub cpus: Option<String>,
    /// Memory from which all budgets are derived, such as 8GiB [default: that of the machine or container]
    #[arg(long, value_name = "SIZE", value_parser = parse_memory)]
    #[allow(clippy::doc_markdown, reason = "the doc comment is help text")]
    pub memory: Option<u64>,
    /// Data directory, or a comma-separated list with one per disk [default: ./data]
    #[arg(long, value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// Address to listen on; prefix it with SASL_SSL:// for TLS and logins, or with PLAINTEXT:// to admit the
    /// network without either [default: 127.0.0.1:9092]
    #[arg(long, value_name = "HOST:PORT")]
    #[allow(clippy::doc_markdown, reason = "the doc comment is help text")]
    pub listen: Option<String>,
    /// Also serve these protocols: amqp (port 5672, and 15672 for the management API), mqtt (1883), stomp
    /// (61613) or rocketmq (9876); for HTTP, run `corelane http` (repeatable)
    #[arg(long, value_name = "PROTOCOL,...")]
    pub enable: Vec<String>,
    /// All nodes of the cluster, including this one; use the same list on every node
    #[arg(long, value_name = "HOST[:PORT],...")]
    pub cluster: Option<String>,
    /// If the data directory is empty, rejoin the cluster as the replacement for this node's lost disk
    #[arg(long)]
    pub replace_lost_disk: bool,
    /// Validate the configuration and exit without starting the broker
    #[arg(long)]
    pub check: bool,
    /// Run a throwaway broker for tests: serve all protocols on free loopback ports, print their addresses as one
    /// line of JSON, and delete the data and exit when the parent process ends
    #[arg(long, conflicts_with_all = ["cpus", "data", "listen", "enable", "cluster", "replace_lost_disk", "check"])]
    pub ephemeral: bool,
}

impl ServeArgs {
    /// Returns the configuration sources: the file, the process environment, `--set` and the dedicated flags.
    pub fn sources(&self) -> Sources {
        let text = |variable: std::ffi::OsString| variable.to_string_lossy().into_owned();
        let mut flags = Vec::new();
        if let Some(cores) = self.cores {
            flags.push(("--cores", "cores", cores.to_string()));
        }
        flags.extend(self.cpus.clone().map(|cpus| ("--cpus", "cpus", cpus)));
        flags.extend(self.memory.map(|bytes| ("--memory", "memory.bytes", bytes.to_string())));
        if let Some(data) = &self.data {
            flags.push(("--data", "log.dirs", data.display().to_string()));
        }
        if let Some(cluster) = &self.cluster {
            flags.push(("--cluster", "cluster", cluster.clone()));
        }
        if self.replace_lost_disk {
            flags.push(("--replace-lost-disk", "cluster.replace.lost.disk", "true".to_owned()));
        }
        if let Some(listen) = &self.listen {
            flags.push(("--listen", "listeners", listen.clone()));
        }
        if !self.enable.is_empty() {
            flags.push(("--enable", "enable", self.enable.join(",")));
        }
        Sources {
            defaults: Vec::new(),
            file: self.config.clone(),
            environment: std::env::vars_os().map(|(name, value)| (text(name), text(value))).collect(),
            set: self.set.clone(),
            flags,
        }
    }
}

fn parse_core_count(text: &str) -> Result<u32, &'static str> {
    text.parse().map_err(|_| "expected a number of cores; to select CPUs such as 2-7, use --cpus")
}

fn parse_memory(text: &str) -> Result<u64, &'static str> {
    // Docker and systemd write 8GiB as 8G, and Kubernetes as 8Gi.
    let spelled_out = format!("{}iB", text.trim_end_matches('i').to_ascii_uppercase());
    let parse = |text| units::convert_unit("bytes", text);
    parse(text).or_else(|| parse(&spelled_out)).ok_or("expected a size such as 512MiB or 8GiB")
}

/// Options of `corelane health`.
#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "\
Exits with 0 if the check passes, and with 1 if it fails or the broker does not respond.
In containers and under supervisors, restart a broker that fails the liveness check, but not one that is merely not ready.")]
pub struct HealthArgs {
    /// Check readiness (the broker is serving clients) instead of liveness
    #[arg(long)]
    pub ready: bool,
    /// Check that the broker has finished starting and is alive, even if its disk is full
    #[arg(long, conflicts_with = "ready")]
    pub started: bool,
    /// Address of the broker's admin port (admin.listener); prefix it with https:// if the port uses TLS
    #[arg(
        long,
        short,
        value_name = "HOST:PORT",
        env = "CORELANE_ADMIN_LISTENER",
        default_value = "127.0.0.1:9644"
    )]
    pub admin: String,
    /// TLS options for an HTTPS admin port.
    #[command(flatten)]
    pub security: SecurityArgs,
}

/// Subcommands of `corelane cluster`.
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Show node and replication status; exits with 1 if the cluster is degraded and with 4 if it is unavailable
    #[command(visible_alias = "health")]
    Status {
        /// List only the nodes, with their versions, uptime, CPU and memory, whatever the cluster's health
        #[arg(long)]
        nodes: bool,
        /// Like --nodes, for one node
        #[arg(long, value_name = "ID", conflicts_with = "nodes")]
        node: Option<i32>,
    },
    /// Check whether a node can be stopped safely; exits with 1 if the quorum or a partition would become
    /// unavailable
    MayStop {
        /// Node ID
        node: i32,
        /// Ignore what waiting cannot change, such as a topic with one replica
        #[arg(long)]
        ignore_permanent: bool,
    },
    /// Wait until all nodes are up, all replicas are in sync and no reassignments are in progress
    Wait {
        /// Exit with 1 after this many seconds
        #[arg(long = "timeout", value_name = "SECONDS", default_value_t = 600)]
        timeout_seconds: u64,
        /// Also wait until the cluster has at least N nodes, for example after starting a new one
        #[arg(long, value_name = "N")]
        nodes: Option<usize>,
    },
    /// Even out stored bytes, traffic, replicas and leaders across nodes, for example after adding a node
    Balance {
        /// Show the planned reassignments and the resulting load without starting them
        #[arg(long)]
        dry_run: bool,
        /// Also increase the replication factor of every partition to at least N
        #[arg(long, value_name = "N", default_value_t = 1, hide_default_value = true)]
        replicas: usize,
        /// Move the partitions of memory topics instead of the durable ones; moved partitions lose their records
        #[arg(long, conflicts_with = "replicas")]
        memory_topics: bool,
    },
    /// Decommission a node, up or down: move its replicas and voter role to other nodes, then unregister it
    Remove {
        /// Node ID
        node: i32,
        /// Cancel a removal that is still in progress
        #[arg(long)]
        cancel: bool,
    },
    /// Declare a node's disk lost, so that the node can rejoin with an empty data directory and rebuild its
    /// replicas
    Replace {
        /// Node ID
        node: i32,
        /// Proceed even if this loses records that no other node has
        #[arg(long, alias = "lose-them")]
        allow_data_loss: bool,
    },
    /// Elect a leader for every partition that has none from the replicas that are up, instead of waiting for
    /// nodes that are down; acknowledged records may be lost
    ElectUnclean {
        /// Perform the elections; without this flag, only list the partitions
        #[arg(long)]
        yes: bool,
    },
    /// List the records that replicas truncated although they may have been acknowledged, and where they are saved
    Losses,
    /// Clear the loss reports, so that they no longer degrade the health; the saved records are kept
    ClearLosses {
        /// Confirmation options.
        #[command(flatten)]
        consent: ConfirmArgs,
    },
    /// Upgrade the cluster to the newest cluster version that its nodes support; older binaries cannot be
    /// used afterwards
    Upgrade,
    /// Add a node to the metadata quorum as an additional voter
    Vote {
        /// Node ID
        node: i32,
        /// Remove the node from the voters instead, until it is added again
        #[arg(long)]
        stop: bool,
    },
    /// Recover from the permanent loss of a majority of voters by making a stopped, surviving node the only
    /// voter
    #[command(after_help = "\
Steps:
  1. Stop all surviving nodes.
  2. Run this command on each of them to see its metadata log position.
  3. Run it with --yes and --others on the node with the highest position.
  4. Start the surviving nodes, and start empty nodes to replace the lost ones.

This command works on the local data directory and ignores the connection options.
Records and recent changes to topics and settings may be lost. See docs/operate/disaster-recovery.md.")]
    Recover {
        /// Data directory of the surviving node
        #[arg(long, value_name = "DIR", default_value = "./data")]
        data: PathBuf,
        /// IDs of all nodes whose disks are lost
        #[arg(long, value_name = "NODE,...", value_delimiter = ',', required = true)]
        lost: Vec<i32>,
        /// The metadata log positions that this command reported on the other surviving nodes
        #[arg(long, value_name = "POSITION,...", value_delimiter = ',')]
        others: Vec<String>,
        /// Perform the recovery; without this flag, only report what would be lost
        #[arg(long)]
        yes: bool,
    },
}

/// Subcommands of `corelane topic`.
#[derive(Debug, Subcommand)]
pub enum TopicCommand {
    /// Create topics
    #[command(
        after_help = "Examples:\n  corelane topic create orders --partitions 6 --config retention.ms=7d\n  \
                      corelane topic create paid-orders --view-of orders --filter \"tag = 'paid'\""
    )]
    Create(CreateTopicArgs),
    /// List topics with their partitions, record counts and sizes; prints only names when piped
    #[command(visible_alias = "ls")]
    List {
        /// List only topics whose name contains this text, ignoring case
        text: Option<String>,
        /// List only topics whose name sorts after this one
        #[arg(long, value_name = "NAME")]
        after: Option<String>,
        /// List at most N topics
        #[arg(long, short = 'n', value_name = "N")]
        count: Option<usize>,
        /// Include internal topics
        #[arg(long, short)]
        internal: bool,
        /// Print all columns even when piped
        #[arg(long, short, alias = "detailed", short_alias = 'd')]
        long: bool,
    },
    /// Show a topic's partitions, offsets and setting overrides
    Describe {
        /// Topic name
        name: String,
        /// Omit the readers and writers, for which all groups and connections are searched
        #[arg(long)]
        no_usage: bool,
    },
    /// Change a topic's settings
    #[command(
        alias = "alter-config",
        after_help = "Example:\n  corelane topic alter orders --config retention.ms=3600000 --unset retention.bytes"
    )]
    Alter {
        /// Topic name
        name: String,
        /// Setting to change (repeatable)
        #[arg(long = "config", short, value_name = "KEY=VALUE", required_unless_present = "unset")]
        #[arg(aliases = ["set", "add-config"])]
        configs: Vec<String>,
        /// Setting to reset to its default (repeatable)
        #[arg(long, short = 'd', aliases = ["delete", "delete-config"], value_name = "KEY")]
        unset: Vec<String>,
        /// Confirmation options.
        #[command(flatten)]
        consent: ConfirmArgs,
    },
    /// Add partitions to a topic; this changes which partition each key maps to
    AddPartitions {
        /// Topic name
        name: String,
        /// Number of partitions to add
        #[arg(value_parser = clap::value_parser!(i32).range(1..), required_unless_present = "num")]
        count: Option<i32>,
        /// The spelling of COUNT in rpk
        #[arg(long, short, hide = true, value_parser = clap::value_parser!(i32).range(1..), conflicts_with = "count")]
        num: Option<i32>,
    },
    /// Make the broker reject requests to delete or trim topics, or to shorten their retention
    Protect {
        /// Topic names
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// Lift the protection of topics
    Unprotect {
        /// Topic names
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// Delete the oldest records of a topic
    #[command(
        alias = "trim-prefix",
        after_help = "Pending delayed records and half messages in the range are deleted too, and never delivered.\n\n\
                      Examples:\n  corelane topic trim orders --before 7d --dry-run\n  corelane topic trim orders --before end --yes"
    )]
    Trim {
        /// Topic name
        name: String,
        /// Delete records before this position: an offset, -N to keep the last N per partition, a time (see
        /// consume --help), or end
        #[arg(long, short = 'o', alias = "offset", value_name = "POSITION", allow_hyphen_values = true)]
        before: String,
        /// Trim only this partition
        #[arg(long, short)]
        partition: Option<i32>,
        /// Proceed only if the topic has this ID, to guard against a recreated topic
        #[arg(long, allow_hyphen_values = true)]
        id: Option<String>,
        /// Confirmation options.
        #[command(flatten)]
        consent: ConfirmArgs,
    },
    /// Delete topics and all their records
    #[command(visible_alias = "rm")]
    Delete {
        /// Topic names
        #[arg(required = true)]
        names: Vec<String>,
        /// Confirmation options.
        #[command(flatten)]
        consent: ConfirmArgs,
        /// Succeed if a topic does not exist
        #[arg(long)]
        if_exists: bool,
        /// Delete a topic even if AMQP queues read it, which deletes them too, or if it is a dead-letter topic
        #[arg(long)]
        force: bool,
    },
    /// The subcommands that concern shards.
    #[command(flatten)]
    Shard(shards::ShardCommand),
}

/// Options of `corelane topic create`.
#[derive(Debug, ClapArgs)]
pub struct CreateTopicArgs {
    /// Topic names
    #[arg(required = true)]
    pub names: Vec<String>,
    /// Number of partitions [default: the broker's num.partitions]
    #[arg(long, short, default_value_t = -1, allow_negative_numbers = true, hide_default_value = true)]
    pub partitions: i32,
    /// Replication factor [default: the broker's default.replication.factor]
    #[arg(long, short, default_value_t = -1, allow_negative_numbers = true, hide_default_value = true)]
    #[arg(visible_alias = "replication-factor")]
    pub replicas: i16,
    /// Topic setting, such as retention.ms=7d or retention.bytes=10GiB (repeatable)
    #[arg(long = "config", short, alias = "topic-config", value_name = "KEY=VALUE")]
    pub configs: Vec<String>,
    /// Create a view: a read-only topic with the records of SOURCE that match --filter
    #[arg(long, value_name = "SOURCE", requires = "filter", conflicts_with_all = ["partitions", "replicas"])]
    pub view_of: Option<String>,
    /// Filter of the view, such as "tag = 'paid' AND amount > 10"; names are headers, not JSON fields
    #[arg(long, value_name = "EXPRESSION", requires = "view_of")]
    pub filter: Option<String>,
    /// Succeed if a topic already exists
    #[arg(long)]
    pub if_not_exists: bool,
    /// Validate the request without creating the topics
    #[arg(long, short, alias = "dry")]
    pub dry_run: bool,
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn clap_definition_is_valid() {
        Args::command().debug_assert();
    }

    #[test]
    fn serves_by_default_and_maps_flags_to_settings() {
        let args =
            Args::try_parse_from(["corelane", "--cores", "2", "--data", "/d", "--listen", "1.2.3.4:5"])
                .unwrap();
        assert!(args.command.is_none());
        let flags = args.serve.sources().flags;
        assert_eq!(flags[0], ("--cores", "cores", "2".to_owned()));
        assert_eq!(flags[1], ("--data", "log.dirs", "/d".to_owned()));
        assert_eq!(flags[2], ("--listen", "listeners", "1.2.3.4:5".to_owned()));
        let args = Args::try_parse_from(["corelane", "--enable", "a,b", "--enable", "c"]).unwrap();
        assert_eq!(args.serve.sources().flags, [("--enable", "enable", "a,b,c".to_owned())]);
        let args = Args::try_parse_from(["corelane", "serve", "--set", "a=b", "--set", "c=d"]).unwrap();
        assert!(matches!(args.command, Some(Command::Serve(serve)) if serve.set == ["a=b", "c=d"]));
    }

    #[test]
    fn consume_accepts_negative_from_and_from_beginning() {
        let args = Args::try_parse_from(["corelane", "consume", "t", "--from", "-5", "-n", "2"]).unwrap();
        assert!(matches!(args.command, Some(Command::Consume(consume)) if consume.from == "-5"));
        let args = Args::try_parse_from(["corelane", "consume", "t", "--from-beginning"]).unwrap();
        assert!(matches!(args.command, Some(Command::Consume(consume)) if consume.from == "beginning"));
    }
}
