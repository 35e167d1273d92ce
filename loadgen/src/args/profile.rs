//! Options of the `profile` command.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use super::parse;
use super::security::SecurityArgs;
use crate::client::{ClientError, ConnectConfig};
use crate::profile::ProfileSize;

/// The broker must run on this machine, with no other load apart from loadgen.
#[derive(Debug, Clone, Args)]
pub(crate) struct ProfileArgs {
    /// Broker address. Pass the broker's process ID with `--pid`.
    #[arg(short = 's', long = "server", visible_alias = "bootstrap-server", alias = "bootstrap")]
    #[arg(default_value = "127.0.0.1:9092", value_name = "HOST:PORT")]
    pub(crate) bootstrap: String,
    /// Request timeout.
    #[arg(long, default_value_t = 30_000, value_parser = clap::value_parser!(u64).range(1..=2_000_000_000))]
    timeout_ms: u64,
    /// Output file. It is rewritten after each measurement point, so an interrupted profile keeps its
    /// results.
    #[arg(long, value_name = "FILE")]
    pub(crate) out: PathBuf,
    /// A directory on the broker's data disk. The disk is benchmarked there with a temporary file.
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: PathBuf,
    /// Take a few minutes instead of about half an hour, with fewer workloads, shorter points and two rounds.
    #[arg(long)]
    quick: bool,
    /// Resume the profile in `--out` and measure only the missing points.
    #[arg(long)]
    pub(crate) resume: bool,
    /// Measure at most this many points. Continue later with `--resume`.
    #[arg(long, value_name = "N", value_parser = parse::count)]
    pub(crate) points: Option<usize>,
    /// Duration of each point in seconds [default: 5, or 2 with --quick].
    #[arg(long, value_name = "S", value_parser = parse::point_seconds)]
    seconds: Option<f64>,
    /// Number of times each point is measured [default: 3, or 2 with --quick].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: Option<u32>,
    /// Maximum disk space to use, in GB. A point that would need more ends early.
    #[arg(long, default_value_t = 12.0, value_name = "GB", value_parser = parse::profile_space)]
    space: f64,
    /// Broker name and version. By default, taken from `--metrics` or from the process name.
    #[arg(long, value_name = "NAME")]
    pub(crate) broker_name: Option<String>,
    /// Number of cores the broker uses, if fewer than its CPU affinity allows.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub(crate) broker_cores: Option<u32>,
    /// Configuration of the created topics.
    #[arg(long = "topic-config", value_name = "NAME=VALUE", value_parser = parse::name_and_value)]
    pub(crate) topic_configs: Vec<(String, String)>,
    /// Also measure replication, on a separate cluster of at least three nodes on this machine.
    #[arg(long, value_name = "HOST:PORT", requires = "cluster_pids")]
    pub(crate) cluster_server: Option<String>,
    /// Process IDs of all nodes of that cluster.
    #[arg(long, value_name = "PID,…", value_delimiter = ',', requires = "cluster_server")]
    pub(crate) cluster_pids: Vec<u32>,
    /// Also measure TLS, on this listener of the same broker. The security options then apply only to it.
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) tls_server: Option<String>,
    /// Also measure share groups.
    #[arg(long)]
    pub(crate) queues: bool,
    #[command(flatten)]
    pub(crate) security: SecurityArgs,
}

impl ProfileArgs {
    pub(crate) fn size(&self) -> ProfileSize {
        if self.quick { ProfileSize::Quick } else { ProfileSize::Full }
    }

    pub(crate) fn seconds(&self) -> f64 {
        self.seconds.unwrap_or_else(|| self.size().seconds())
    }

    pub(crate) fn rounds(&self) -> u32 {
        self.rounds.unwrap_or_else(|| self.size().rounds())
    }

    pub(crate) fn space_bytes(&self) -> u64 {
        (self.space * 1e9) as u64
    }

    /// Returns the security options of `--server` and `--cluster-server`.
    pub(crate) fn main_security(&self) -> SecurityArgs {
        if self.tls_server.is_some() { SecurityArgs::default() } else { self.security.clone() }
    }

    /// Builds the client configuration, reading any certificate and password files.
    pub(crate) fn connect_config(&self) -> Result<ConnectConfig, ClientError> {
        let (bootstrap, timeout) = (self.bootstrap.clone(), self.timeout());
        Ok(ConnectConfig { bootstrap, timeout, security: self.main_security().load()? })
    }

    pub(crate) fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms)
    }
}
