//! Arguments of `corelane backup`.

use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args, Subcommand};

/// Subcommands of `corelane backup`.
#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Back up a cluster to its object store, or a standalone broker to a directory
    #[command(after_help = "Examples:
  corelane backup create --cluster
  corelane backup create /backup/monday --data /var/lib/corelane/data
Run the second form on the broker's host, as the broker's user or root.")]
    #[command(group = ArgGroup::new("target").required(true).args(["backup", "cluster"]))]
    Create {
        /// Backup directory; must be new or empty
        #[arg(value_name = "DIR", conflicts_with_all = ["full", "no_wait"])]
        backup: Option<PathBuf>,
        /// With DIR: the broker's data directory; if it has several, the first is enough
        #[arg(long, value_name = "DIR", env = "CORELANE_LOG_DIRS", default_value = "./data")]
        #[arg(value_delimiter = ',')]
        data: Vec<PathBuf>,
        /// Back up all nodes to remote.log.storage.url
        #[arg(long)]
        cluster: bool,
        /// Upload all records, even if the previous backup has them
        #[arg(long)]
        full: bool,
        /// Return once the backup has started
        #[arg(long)]
        no_wait: bool,
    },
    /// Verify the checksums of a backup
    Check(SourceArgs),
    /// Restore a cluster backup into a running cluster, or a backup directory into a data directory
    #[command(after_help = "Examples:
  corelane backup restore --cluster
  corelane backup restore s3://backups/prod --id 12 --topics 'orders|payments'
  corelane backup restore --cluster --queue invoices --as invoices-restored
  corelane backup restore --cluster --topics orders --offsets-of billing
  corelane backup restore /backup/monday --data /var/lib/corelane/data")]
    Restore(RestoreArgs),
    /// List cluster backups
    #[command(visible_alias = "ls")]
    List {
        /// Object store to list [default: the cluster's own]
        url: Option<String>,
    },
    /// Show the schedule of cluster backups, and the current and recent operations
    Status,
    /// Wait for the current or last operation on cluster backups, and report its outcome
    Wait,
    /// Cancel the current cluster backup, check or restore; a canceled restore deletes its topics
    Cancel {
        /// Cancel only if this is the number of the current operation
        number: Option<u64>,
    },
    /// Delete one of this cluster's backups
    #[command(visible_alias = "rm")]
    Delete {
        /// Backup ID
        id: u64,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
        /// Return once the deletion has started
        #[arg(long)]
        no_wait: bool,
    },
    /// Export topics, settings, users, ACLs, quotas, namespaces and AMQP definitions for `corelane apply`
    Export {
        /// File to write, as YAML if its name ends in .yaml and otherwise as JSON [default: standard output]
        file: Option<PathBuf>,
        /// Leave out the password hashes
        #[arg(long)]
        no_secrets: bool,
    },
    /// Create the definitions in an exported file that do not exist yet, and change no others
    Import {
        /// File to read, or - for standard input
        file: PathBuf,
    },
}

/// Selects an existing backup.
#[derive(Debug, Args)]
pub struct SourceArgs {
    /// Backup directory of a standalone broker, or URL of an object store with cluster backups
    #[arg(value_name = "DIR|URL", required_unless_present = "cluster")]
    pub backup: Option<PathBuf>,
    /// Use a cluster backup in the cluster's own object store
    #[arg(long)]
    pub cluster: bool,
    /// ID of the cluster backup [default: the latest]
    #[arg(long)]
    pub id: Option<u64>,
    /// ID of the cluster that made the backup, if the store has backups of several
    #[arg(long, value_name = "ID", allow_hyphen_values = true)]
    pub source_cluster: Option<String>,
    /// Return once the operation on a cluster backup has started
    #[arg(long)]
    pub no_wait: bool,
}

/// Options of `corelane backup restore`.
#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// The backup to restore.
    #[command(flatten)]
    pub source: SourceArgs,
    /// With DIR: the data directory to restore into, or a comma-separated list of as many as the broker had; each
    /// must be new or empty
    #[arg(long, value_name = "DIR", env = "CORELANE_LOG_DIRS", default_value = "./data")]
    #[arg(value_delimiter = ',')]
    pub data: Vec<PathBuf>,
    /// Restore only the topics whose whole name matches, with their queues and the offsets of groups that have no members
    #[arg(long, value_name = "REGEX")]
    pub topics: Option<String>,
    /// Restore only this AMQP queue, with its topic
    #[arg(long, value_name = "NAME", conflicts_with = "topics")]
    pub queue: Option<String>,
    /// Virtual host of --queue [default: /]
    #[arg(long, value_name = "NAME", requires = "queue")]
    pub vhost: Option<String>,
    /// Restore the one selected topic or queue under this name, next to the original
    #[arg(long = "as", value_name = "NAME")]
    pub new_name: Option<String>,
    /// Restore no records, and move this stopped group to its offsets in the backup; can be repeated
    #[arg(long, value_name = "GROUP", conflicts_with_all = ["queue", "config", "replication_factor"])]
    pub offsets_of: Vec<String>,
    /// Replicas per partition [default: as in the backup, but at most one per node]
    #[arg(long, alias = "replicas", value_name = "COUNT")]
    pub replication_factor: Option<i16>,
    /// Change a retention limit of the restored topics, such as retention.ms=-1; can be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    pub config: Vec<String>,
}

impl BackupCommand {
    /// Returns the directory of a standalone broker's backup, or `None` if the command is sent to a cluster.
    pub fn directory(&self) -> Option<&Path> {
        match self {
            Self::Create { backup, .. } => backup.as_deref(),
            Self::Check(source) | Self::Restore(RestoreArgs { source, .. }) => {
                source.backup.as_deref().filter(|_| source.url().is_none())
            }
            _ => None,
        }
    }

    /// Returns whether the command has an argument that applies only to cluster backups.
    pub fn has_cluster_argument(&self) -> bool {
        let selects = |source: &SourceArgs| {
            source.cluster || source.no_wait || source.id.is_some() || source.source_cluster.is_some()
        };
        match self {
            Self::Create { backup, .. } => backup.as_deref().and_then(as_url).is_some(),
            Self::Check(source) => selects(source),
            Self::Restore(args) => {
                selects(&args.source)
                    || args.topics.is_some()
                    || args.queue.is_some()
                    || args.new_name.is_some()
                    || !args.offsets_of.is_empty()
                    || args.replication_factor.is_some()
                    || !args.config.is_empty()
            }
            _ => true,
        }
    }

    /// Returns whether the command can read or write local files.
    pub fn uses_files(&self) -> bool {
        self.directory().is_some() || matches!(self, Self::Export { .. } | Self::Import { .. })
    }
}

impl SourceArgs {
    /// Returns the URL of the object store, if one was given.
    pub fn url(&self) -> Option<&str> {
        as_url(self.backup.as_deref()?)
    }
}

fn as_url(location: &Path) -> Option<&str> {
    location.to_str().filter(|text| text.contains("://"))
}
