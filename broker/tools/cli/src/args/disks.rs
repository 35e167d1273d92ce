//! Arguments of `corelane disks`.

use std::path::PathBuf;

use broker_client::args::ServerArgs;
use broker_config::Sources;
use clap::{Args, Subcommand};

use super::ServeArgs;

/// Subcommands of `corelane disks`.
#[derive(Debug, Subcommand)]
pub enum DisksCommand {
    /// List the data directories of all brokers, with their state and usage
    #[command(visible_alias = "ls")]
    List(ServerArgs),
    /// The subcommands that change local directories.
    #[command(flatten)]
    Local(LocalDisksCommand),
}

/// The subcommands of `corelane disks` that run on a node's host, as its user.
#[derive(Debug, Subcommand)]
pub enum LocalDisksCommand {
    /// Move the partitions of a stopped node after adding directories to log.dirs or removing some
    #[command(after_help = "Example:\n  corelane disks rebalance --data /mnt/nvme0,/mnt/nvme1")]
    Rebalance {
        /// A directory that is no longer in log.dirs, whose partitions move to the others (repeatable)
        #[arg(long, value_name = "DIR")]
        remove: Vec<PathBuf>,
        /// Accept a new directory on the root file system, or on that of another directory
        #[arg(long)]
        allow_shared_file_system: bool,
        /// The node's configuration.
        #[command(flatten)]
        node: NodeArgs,
    },
    /// Prepare an empty disk to replace a lost one at the node's next start
    Replace {
        /// The directory in log.dirs at which the new disk is mounted
        #[arg(value_name = "DIR")]
        dir: PathBuf,
        /// Replace the disk even if it had the only copy of some records, as it does on a standalone node
        #[arg(long)]
        allow_data_loss: bool,
        /// Accept a new directory on the root file system, or on that of another directory
        #[arg(long)]
        allow_shared_file_system: bool,
        /// The node's configuration.
        #[command(flatten)]
        node: NodeArgs,
    },
}

/// The options of `corelane serve` that locate a node's data.
#[derive(Debug, Clone, Args)]
pub struct NodeArgs {
    /// The node's configuration file
    #[arg(long, value_name = "FILE", env = "CORELANE_CONFIG")]
    config: Option<PathBuf>,
    /// Set a configuration property, overriding the file and the environment (repeatable)
    #[arg(long = "set", value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// All data directories, as in log.dirs
    #[arg(long, value_name = "DIR,...")]
    data: Option<PathBuf>,
}

impl NodeArgs {
    /// Returns the configuration sources, as for `corelane serve`.
    pub fn sources(&self) -> Sources {
        let Self { config, set, data } = self.clone();
        ServeArgs { config, set, data, ..ServeArgs::default() }.sources()
    }
}
