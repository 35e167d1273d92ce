//! The command line of what works with the files of this machine: contexts, backups, the archive for debugging.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::ServerArgs;
use super::security::SecurityArgs;

/// What to do with contexts.
#[derive(Debug, Subcommand)]
pub enum ContextCommand {
    /// Keep a server and how to get in under a name; of passwords and keys only where they are
    #[command(after_help = "Example:
  corelane context set prod -s broker1:9093 --tls-ca ca.pem --sasl-user alice --sasl-password-file alice.password")]
    Set {
        /// The context's name
        name: String,
        /// A broker of the cluster, or several with commas between them
        #[arg(long, short, value_name = "HOST:PORT")]
        server: String,
        /// How to get in.
        #[command(flatten)]
        security: SecurityArgs,
    },
    /// Choose the context of commands that name neither one nor a server
    Use {
        /// Its name; without one there is none
        name: Option<String>,
    },
    /// List the contexts
    #[command(visible_alias = "ls")]
    List,
    /// Forget one
    #[command(visible_alias = "rm")]
    Delete {
        /// Its name
        name: String,
    },
}

/// What to do with backups.
#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Copy all data of a lone broker as of one moment; on its machine, as its user or as root
    Create {
        /// A new or empty folder
        #[arg(value_name = "DIR")]
        backup: PathBuf,
        /// The broker's data folder
        #[arg(long, value_name = "DIR", env = "CORELANE_LOG_DIRS", default_value = "./data")]
        data: PathBuf,
    },
    /// Read a backup, and say whether it is as it was written
    Check {
        /// Its folder
        #[arg(value_name = "DIR")]
        backup: PathBuf,
    },
    /// Make a data folder from a backup
    Restore {
        /// Its folder
        #[arg(value_name = "DIR")]
        backup: PathBuf,
        /// A new or empty folder
        #[arg(long, value_name = "DIR", env = "CORELANE_LOG_DIRS", default_value = "./data")]
        data: PathBuf,
    },
}

/// What goes into the archive, and where that goes.
#[derive(Debug, Args)]
pub struct DebugArgs {
    /// The archive [default: corelane-debug-TIME.tar.gz]
    #[arg(value_name = "FILE")]
    pub archive: Option<PathBuf>,
    /// The broker's log [default: what the journal has of the unit corelane]
    #[arg(long, value_name = "FILE")]
    pub log: Option<PathBuf>,
    /// The broker's admin port
    #[arg(
        long,
        short,
        value_name = "HOST:PORT",
        env = "CORELANE_ADMIN_LISTENER",
        default_value = "127.0.0.1:9644"
    )]
    pub admin: String,
    /// The cluster.
    #[command(flatten)]
    pub server: ServerArgs,
}
