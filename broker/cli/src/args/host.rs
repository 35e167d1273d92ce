//! Arguments of the commands that work with local files: `context`, `backup` and `debug`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::ServerArgs;
use super::security::SecurityArgs;

/// Subcommands of `corelane context`.
#[derive(Debug, Subcommand)]
pub enum ContextCommand {
    /// Save a server and its security options under a name; passwords and keys are stored only as file paths
    #[command(after_help = "Example:
  corelane context set prod -s broker1:9093 --tls-ca ca.pem --sasl-user alice --sasl-password-file alice.password")]
    Set {
        /// Context name
        name: String,
        /// Bootstrap server, or a comma-separated list of servers
        #[arg(long, short, value_name = "HOST:PORT")]
        server: String,
        /// TLS and SASL options.
        #[command(flatten)]
        security: SecurityArgs,
    },
    /// Select the default context for commands without --context or --server
    Use {
        /// Context name; omit it to clear the selection
        name: Option<String>,
    },
    /// List contexts
    #[command(visible_alias = "ls")]
    List,
    /// Delete a context
    #[command(visible_alias = "rm")]
    Delete {
        /// Context name
        name: String,
    },
}

/// Subcommands of `corelane backup`.
#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Create a point-in-time backup of a running standalone broker; run it on the broker's host, as the
    /// broker's user or root
    Create {
        /// Backup directory; must be new or empty
        #[arg(value_name = "DIR")]
        backup: PathBuf,
        /// The broker's data directory; if it has several, the first is enough
        #[arg(long, value_name = "DIR", env = "CORELANE_LOG_DIRS", default_value = "./data")]
        #[arg(value_delimiter = ',')]
        data: Vec<PathBuf>,
    },
    /// Verify the checksums of a backup
    Check {
        /// Backup directory
        #[arg(value_name = "DIR")]
        backup: PathBuf,
    },
    /// Restore a backup into a data directory
    Restore {
        /// Backup directory
        #[arg(value_name = "DIR")]
        backup: PathBuf,
        /// Data directory to restore into, or a comma-separated list of as many as the broker had; each must be
        /// new or empty
        #[arg(long, value_name = "DIR", env = "CORELANE_LOG_DIRS", default_value = "./data")]
        #[arg(value_delimiter = ',')]
        data: Vec<PathBuf>,
    },
}

/// Options of `corelane debug`.
#[derive(Debug, Args)]
pub struct DebugArgs {
    /// Output archive [default: corelane-debug-TIME.tar.gz]
    #[arg(value_name = "FILE")]
    pub archive: Option<PathBuf>,
    /// Broker log file [default: the systemd journal of the corelane unit]
    #[arg(long, value_name = "FILE")]
    pub log: Option<PathBuf>,
    /// Address of the broker's admin port; prefix it with https:// if the port uses TLS
    #[arg(
        long,
        short,
        value_name = "HOST:PORT",
        env = "CORELANE_ADMIN_LISTENER",
        default_value = "127.0.0.1:9644"
    )]
    pub admin: String,
    /// Connection options.
    #[command(flatten)]
    pub server: ServerArgs,
}
