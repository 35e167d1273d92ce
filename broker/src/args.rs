//! The command line of `corelane`. Without a command it serves.

pub mod acl;
pub mod groups;
pub mod host;
pub mod security;
pub mod settings;

use std::path::PathBuf;
use std::sync::LazyLock;

use clap::{Args as ClapArgs, Parser, Subcommand, ValueEnum};

use crate::config::Sources;
use crate::config::traits::NEWEST;
use security::{SecurityArgs, UserCommand};

static VERSION: LazyLock<String> = LazyLock::new(|| {
    format!(
        "{} (data format {}), metadata version {NEWEST}",
        env!("CARGO_PKG_VERSION"),
        storage::FORMAT_VERSION
    )
});

const EXAMPLES: &str = "\
Examples:
  corelane                                     start a broker on 127.0.0.1:9092, data in ./data
  corelane --data /var/lib/corelane --config server.properties
  corelane topic create orders --partitions 6
  echo hello | corelane produce orders
  corelane consume orders
  corelane group list
  corelane status

The console of a broker is at http://127.0.0.1:9644. Every Kafka client works too. All settings: docs/configuration.md, or `corelane config-docs`.";

/// A message broker for Kafka clients: every acknowledged record is on disk.
#[derive(Debug, Parser)]
#[command(name = "corelane", version, long_version = VERSION.as_str(), after_help = EXAMPLES, args_conflicts_with_subcommands = true)]
pub struct Args {
    /// What to do; serving when nothing is given.
    #[command(subcommand)]
    pub command: Option<Command>,
    /// How to serve.
    #[command(flatten)]
    pub serve: ServeArgs,
    /// Print JSON, one value a line
    #[arg(long, global = true)]
    pub json: bool,
}

/// The commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Start the broker (what happens without a command)
    Serve(ServeArgs),
    /// Create, list, describe, change, trim and delete topics
    Topic(Noun<TopicCommand>),
    /// Send the lines of standard input to a topic, one record each
    Produce(ProduceArgs),
    /// Print the records of a topic, one line each
    Consume(ConsumeArgs),
    /// Consumer groups: their lag and members; moving their positions
    Group(Noun<groups::GroupCommand>),
    /// List, describe and abort transactions
    #[command(alias = "transaction")]
    Transactions(Noun<groups::TransactionCommand>),
    /// Show and change settings of brokers, topics and groups
    Config(Noun<settings::ConfigCommand>),
    /// Limit how fast users and clients may produce and consume
    Quota(Noun<settings::QuotaCommand>),
    /// Who is connected
    Connection(Noun<ConnectionCommand>),
    /// Show the cluster: its brokers, topics, groups, how much they hold, and whether they take records
    Status(ServerArgs),
    /// Of several nodes: which are up, whether one may stop; balancing, removing and replacing them
    Cluster(Noun<ClusterCommand>),
    /// Create, list and delete users, and change their passwords
    User(Noun<UserCommand>),
    /// Say what users may do: allow, deny, list and delete ACLs
    Acl(Noun<acl::AclCommand>),
    /// Ask the admin port whether the broker is alive, or ready
    Health(HealthArgs),
    /// Keep servers and logins under names, and choose one
    #[command(subcommand)]
    Context(host::ContextCommand),
    /// Copy the data of a broker while it runs; check and restore a copy
    #[command(subcommand)]
    Backup(host::BackupCommand),
    /// Put logs, metrics, settings and facts of this machine into one archive, without secrets or records
    Debug(host::DebugArgs),
    /// Print what makes a shell complete these commands
    #[command(after_help = "Example:\n  source <(corelane completions bash)")]
    Completions {
        /// Which
        shell: clap_complete::Shell,
    },
    /// Write the man pages
    Man {
        /// Where; it is made if need be
        #[arg(value_name = "DIR")]
        folder: PathBuf,
    },
    /// Print docs/configuration.md
    #[command(hide = true)]
    ConfigDocs,
    /// Run a command of the console, which comes on standard input
    #[command(hide = true)]
    ConsoleCall,
}

/// Verbs that talk to a cluster.
#[derive(Debug, ClapArgs)]
pub struct Noun<Verb: Subcommand> {
    /// What to do.
    #[command(subcommand)]
    pub verb: Verb,
    /// The cluster.
    #[command(flatten)]
    pub server: ServerArgs,
}

impl Command {
    /// The cluster that it talks to, if any.
    pub fn server(&self) -> Option<&ServerArgs> {
        match self {
            Self::Serve(_)
            | Self::Health(_)
            | Self::Context(_)
            | Self::Backup(_)
            | Self::Completions { .. }
            | Self::Man { .. }
            | Self::ConfigDocs
            | Self::ConsoleCall
            | Self::Cluster(Noun { verb: ClusterCommand::Recover { .. }, .. }) => None,
            Self::Produce(ProduceArgs { server, .. })
            | Self::Consume(ConsumeArgs { server, .. })
            | Self::Debug(host::DebugArgs { server, .. })
            | Self::Status(server)
            | Self::Topic(Noun { server, .. })
            | Self::Group(Noun { server, .. })
            | Self::Transactions(Noun { server, .. })
            | Self::Config(Noun { server, .. })
            | Self::Quota(Noun { server, .. })
            | Self::Connection(Noun { server, .. })
            | Self::Cluster(Noun { server, .. })
            | Self::User(Noun { server, .. })
            | Self::Acl(Noun { server, .. }) => Some(server),
        }
    }
}

/// What to do with connections.
#[derive(Debug, Subcommand)]
pub enum ConnectionCommand {
    /// List the connections of clients to all nodes
    #[command(visible_alias = "ls")]
    List,
}

/// How to serve.
#[derive(Debug, Clone, Default, ClapArgs)]
pub struct ServeArgs {
    /// A file of settings in Kafka's server.properties format
    #[arg(long, value_name = "FILE", env = "CORELANE_CONFIG")]
    pub config: Option<PathBuf>,
    /// One setting, stronger than the file and the environment; may be given many times
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub set: Vec<String>,
    /// How many cores to use [default: all]
    #[arg(long, value_name = "N")]
    pub cores: Option<u32>,
    /// The data folder [default: ./data]
    #[arg(long, value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// The address to listen on; SSL:// or SASL_SSL:// before it asks for TLS and a login [default: 127.0.0.1:9092]
    #[arg(long, value_name = "HOST:PORT")]
    #[allow(clippy::doc_markdown, reason = "it is shown as it is")]
    pub listen: Option<String>,
    /// All nodes of a cluster, this one too: the same list on each
    #[arg(long, value_name = "HOST[:PORT],...")]
    pub cluster: Option<String>,
    /// With an empty data folder, take the place of the disk that this node had in its cluster
    #[arg(long)]
    pub replace_lost_disk: bool,
    /// Only say whether the configuration is fine, and start nothing
    #[arg(long)]
    pub check: bool,
}

impl ServeArgs {
    /// Where the settings come from: the file, this process's environment, `--set`, and the flags.
    pub fn sources(&self) -> Sources {
        let text = |variable: std::ffi::OsString| variable.to_string_lossy().into_owned();
        let mut flags = Vec::new();
        if let Some(cores) = self.cores {
            flags.push(("--cores", "cores", cores.to_string()));
        }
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
            let with_name =
                if listen.contains("://") { listen.clone() } else { format!("PLAINTEXT://{listen}") };
            flags.push(("--listen", "listeners", with_name));
        }
        Sources {
            file: self.config.clone(),
            environment: std::env::vars_os().map(|(name, value)| (text(name), text(value))).collect(),
            set: self.set.clone(),
            flags,
        }
    }
}

/// Which cluster to talk to.
#[derive(Debug, Clone, ClapArgs)]
pub struct ServerArgs {
    /// A broker of the cluster, of Corelane or of Kafka; of several, with commas between them, the first that answers [default: that of the context, or 127.0.0.1:9092]
    #[arg(long, short = 's', global = true, value_name = "HOST:PORT", env = "CORELANE_BOOTSTRAP")]
    #[arg(visible_alias = "bootstrap-server", help_heading = "Server")]
    pub server: Option<String>,
    /// The server and login that are kept under this name
    #[arg(long, global = true, value_name = "NAME", env = "CORELANE_CONTEXT", help_heading = "Server")]
    pub context: Option<String>,
    /// How to get in.
    #[command(flatten)]
    pub security: SecurityArgs,
}

/// Whom to ask, and what.
#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "\
Ends with 0 when all is well, and with 1 when it is not or nobody answers.
For containers and supervisors: a broker that is not alive should be restarted, one that is not ready should not.")]
pub struct HealthArgs {
    /// Whether clients are served, not only whether the broker is alive
    #[arg(long)]
    pub ready: bool,
    /// The broker's admin port (its setting admin.listener)
    #[arg(
        long,
        short,
        value_name = "HOST:PORT",
        env = "CORELANE_ADMIN_LISTENER",
        default_value = "127.0.0.1:9644"
    )]
    pub admin: String,
}

/// What to ask of several nodes.
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Show the nodes and count the copies; ends with 1 unless all nodes are up and all replicas in sync
    Status,
    /// End with 0 if the quorum and every partition would go on without a node, else with 1 and the reason
    MayStop {
        /// The node's number
        node: i32,
    },
    /// Wait until all nodes are up, all replicas in sync, and nothing moves
    Wait {
        /// End with 1 after so many seconds
        #[arg(long = "timeout", value_name = "SECONDS", default_value_t = 600)]
        timeout_seconds: u64,
    },
    /// Give all nodes as many replicas and leaders, by few moves; after a node was added
    Balance {
        /// Only show the moves
        #[arg(long)]
        dry_run: bool,
        /// Also give so many replicas to every partition that has fewer
        #[arg(long, value_name = "N", default_value_t = 1, hide_default_value = true)]
        replicas: usize,
    },
    /// Move the replicas and the vote of a node to the others, then forget it; it may be up or down
    Remove {
        /// The node's number
        node: i32,
        /// Keep it after all, if it is still there
        #[arg(long)]
        cancel: bool,
    },
    /// Say that the disk of a node is lost: a process with an empty folder takes its place, and is filled
    Replace {
        /// The node's number
        node: i32,
        /// Even if records go with it that no other node has
        #[arg(long)]
        lose_them: bool,
    },
    /// Let the cluster use the newest version that its nodes know; the programs before cannot be put back then
    Upgrade,
    /// Let a node vote on metadata, beside those that do
    Vote {
        /// The node's number
        node: i32,
        /// Let it vote no more, until this is taken back
        #[arg(long)]
        stop: bool,
    },
    /// When most voters are lost for good: make a survivor, stopped, the only one
    #[command(after_help = "\
Stop all nodes that are left, run it on each, and then with --yes on the one with the newest metadata.
The newest changes of topics and settings may be lost,
and so may records. Then start them, and empty nodes in place of the lost ones. See docs/cluster.md.")]
    Recover {
        /// The survivor's data folder
        #[arg(long, value_name = "DIR", default_value = "./data")]
        data: PathBuf,
        /// The numbers of all nodes whose disks are lost
        #[arg(long, value_name = "NODE,...", value_delimiter = ',', required = true)]
        lost: Vec<i32>,
        /// The position that it has shown on each other node that is left
        #[arg(long, value_name = "POSITION,...", value_delimiter = ',')]
        others: Vec<String>,
        /// Do it; else it is only said what would be lost
        #[arg(long)]
        yes: bool,
    },
}

/// What to do with topics.
#[derive(Debug, Subcommand)]
pub enum TopicCommand {
    /// Create a topic
    #[command(
        after_help = "Example:\n  corelane topic create orders --partitions 6 --config retention.ms=86400000"
    )]
    Create {
        /// The topic's name
        name: String,
        /// How many partitions [default: the broker's num.partitions]
        #[arg(long, short, default_value_t = -1, allow_negative_numbers = true, hide_default_value = true)]
        partitions: i32,
        /// How many replicas [default: the broker's default.replication.factor]
        #[arg(long, short, default_value_t = -1, allow_negative_numbers = true, hide_default_value = true)]
        replicas: i16,
        /// A setting of the topic, such as retention.ms=86400000; may be given many times
        #[arg(long = "config", short, value_name = "KEY=VALUE")]
        configs: Vec<String>,
    },
    /// List the topics with their partitions, records and size; into a pipe only their names
    #[command(visible_alias = "ls")]
    List {
        /// Only those whose name contains this
        text: Option<String>,
        /// Only the first so many
        #[arg(long, short = 'n', value_name = "N")]
        count: Option<usize>,
        /// Also list the broker's own topics
        #[arg(long)]
        internal: bool,
        /// All columns, also into a pipe
        #[arg(long, short)]
        long: bool,
    },
    /// Show a topic's partitions, offsets and the settings that differ from the defaults
    Describe {
        /// The topic's name
        name: String,
    },
    /// Change settings of a topic
    #[command(
        after_help = "Example:\n  corelane topic alter orders --config retention.ms=3600000 --unset retention.bytes"
    )]
    Alter {
        /// The topic's name
        name: String,
        /// A setting; may be given many times
        #[arg(long = "config", short, value_name = "KEY=VALUE", required_unless_present = "unset")]
        configs: Vec<String>,
        /// A setting that is to have its default again; may be given many times
        #[arg(long, value_name = "KEY")]
        unset: Vec<String>,
    },
    /// Give a topic more partitions; records with keys go to other partitions than before
    AddPartitions {
        /// The topic's name
        name: String,
        /// How many more
        #[arg(value_parser = clap::value_parser!(i32).range(1..))]
        count: i32,
    },
    /// Delete the oldest records of a topic
    #[command(
        after_help = "Examples:\n  corelane topic trim orders --before 7d --dry-run\n  corelane topic trim orders --before end --yes"
    )]
    Trim {
        /// The topic's name
        name: String,
        /// The first that stays: an offset, -N for the last N of each partition, a time as for consume --from; or end
        #[arg(long, value_name = "PLACE", allow_hyphen_values = true)]
        before: String,
        /// Only this partition
        #[arg(long, short)]
        partition: Option<i32>,
        /// Only if the topic has this id, and so was not made anew
        #[arg(long, allow_hyphen_values = true)]
        id: Option<String>,
        /// Whether it is meant.
        #[command(flatten)]
        consent: Consent,
    },
    /// Delete topics with all their records
    #[command(visible_alias = "rm")]
    Delete {
        /// The topics' names
        #[arg(required = true)]
        names: Vec<String>,
        /// Do not ask on a terminal
        #[arg(long, short)]
        yes: bool,
    },
}

/// Of a command that shows first what it would do.
#[derive(Debug, Clone, Copy, ClapArgs)]
pub struct Consent {
    /// Only show what would change
    #[arg(long)]
    pub dry_run: bool,
    /// Do it without asking
    #[arg(long, short, conflicts_with = "dry_run")]
    pub yes: bool,
}

/// When a produced record counts as stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Acks {
    /// When all replicas in sync have it
    All,
    /// When the leader has it
    #[value(name = "1")]
    Leader,
    /// At once, without an answer
    #[value(name = "0")]
    None,
}

/// How to produce.
#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "Examples:
  echo hello | corelane produce orders
  corelane produce orders --key-separator : < pairs.txt      lines such as customer-7:{\"total\":12}
  corelane produce scans --whole --header type=pdf *.pdf     each file as one record
  corelane consume a --exit --committed --json | corelane produce b --json-lines")]
pub struct ProduceArgs {
    /// The topic; it is created when the broker allows that
    pub topic: String,
    /// Files to read in place of standard input
    #[arg(value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Each line is an object with value, and key, headers and timestamp if you like, as consume --json prints them
    #[arg(long, conflicts_with_all = ["key_separator", "whole", "key"])]
    pub json_lines: bool,
    /// The key of all records
    #[arg(long, group = "keyed")]
    pub key: Option<String>,
    /// What stands between key and value in a line; without it lines have no key
    #[arg(long, short, value_name = "TEXT", group = "keyed")]
    pub key_separator: Option<String>,
    /// Send an empty value as none at all: a tombstone, which deletes its key where a topic is compacted
    #[arg(long, requires = "keyed")]
    pub tombstones: bool,
    /// Send all of standard input, or each file, as one record
    #[arg(long, conflicts_with = "key_separator")]
    pub whole: bool,
    /// A header of every record; may be given many times
    #[arg(long = "header", short = 'H', value_name = "NAME=VALUE")]
    pub headers: Vec<String>,
    /// The partition for all records [default: by key, or any]
    #[arg(long, short)]
    pub partition: Option<i32>,
    /// When a record counts as stored
    #[arg(long, value_enum, default_value = "all")]
    pub acks: Acks,
    /// How batches are compressed: none, gzip, snappy, lz4 or zstd
    #[arg(long, short = 'z', default_value = "none", value_name = "CODEC")]
    pub compression: String,
    /// The cluster.
    #[command(flatten)]
    pub server: ServerArgs,
}

/// How to consume.
#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "\
Format: %v value, %k key, %t topic, %p partition, %o offset, %T time in ms, %h headers, \\n \\t \\\\ %%

A time to begin at is 90s, 30m, 2h or 3d ago, or the beginning of today, of yesterday, of a day such as 2026-01-31, or 2026-01-31T08:30, in UTC.

Examples:
  corelane consume orders                          everything there is, then what comes
  corelane consume orders --from end               only what comes
  corelane consume orders --from 2h                what came in the last two hours, then what comes
  corelane consume orders --exit                   everything there is, then leave
  corelane consume orders --group billing          share the work with the group, go on where it was
  corelane consume orders --count 10 --format '%p/%o %k = %v\\n'")]
pub struct ConsumeArgs {
    /// The topic
    pub topic: String,
    /// Where to begin: beginning, end, an offset, -N for the last N of each partition, or a time
    #[arg(long, short, default_value = "beginning", allow_hyphen_values = true)]
    pub from: String,
    /// The same as --from beginning, for hands used to Kafka's tool
    #[arg(long, hide = true, conflicts_with = "from")]
    pub from_beginning: bool,
    /// Only this partition
    #[arg(long, short, conflicts_with = "group")]
    pub partition: Option<i32>,
    /// Only records with this key; all are read for that
    #[arg(long, conflicts_with = "group")]
    pub key: Option<String>,
    /// Only records of transactions that were committed, and those of none
    #[arg(long)]
    pub committed: bool,
    /// Leave after so many records
    #[arg(long, short = 'n', value_name = "N")]
    pub count: Option<u64>,
    /// Leave when everything that was there is printed
    #[arg(long, short)]
    pub exit: bool,
    /// Consume as a member of this group; --from counts where the group has no offset yet
    #[arg(long, short)]
    pub group: Option<String>,
    /// What is printed for each record
    #[arg(long, default_value = "%v\\n", hide_default_value = true)]
    pub format: String,
    /// What is printed for a key or value that a record does not have [default: nothing]
    #[arg(long, default_value = "", hide_default_value = true, value_name = "TEXT")]
    pub null: String,
    /// The cluster.
    #[command(flatten)]
    pub server: ServerArgs,
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Args::command().debug_assert();
    }

    #[test]
    fn without_a_command_it_serves_and_flags_are_settings() {
        let args =
            Args::try_parse_from(["corelane", "--cores", "2", "--data", "/d", "--listen", "1.2.3.4:5"])
                .unwrap();
        assert!(args.command.is_none());
        let flags = args.serve.sources().flags;
        assert_eq!(flags[0], ("--cores", "cores", "2".to_owned()));
        assert_eq!(flags[1], ("--data", "log.dirs", "/d".to_owned()));
        assert_eq!(flags[2], ("--listen", "listeners", "PLAINTEXT://1.2.3.4:5".to_owned()));
        let args = Args::try_parse_from(["corelane", "serve", "--set", "a=b", "--set", "c=d"]).unwrap();
        assert!(matches!(args.command, Some(Command::Serve(serve)) if serve.set == ["a=b", "c=d"]));
    }

    #[test]
    fn numbers_before_the_end_are_a_place_to_begin() {
        let args = Args::try_parse_from(["corelane", "consume", "t", "--from", "-5", "-n", "2"]).unwrap();
        assert!(matches!(args.command, Some(Command::Consume(consume)) if consume.from == "-5"));
        let args = Args::try_parse_from(["corelane", "consume", "t", "--from-beginning"]).unwrap();
        assert!(matches!(args.command, Some(Command::Consume(consume)) if consume.from == "beginning"));
    }
}
