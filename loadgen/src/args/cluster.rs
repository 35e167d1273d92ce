//! Options that select the cluster and the topic.

use std::time::Duration;

use clap::Args;

use super::parse;
use super::security::SecurityArgs;
use crate::client::{ClientError, ConnectConfig, TopicSpec};

/// Connection and threading options.
#[derive(Debug, Clone, Args)]
pub(crate) struct ClusterArgs {
    /// Bootstrap server used to discover the cluster.
    #[arg(short = 's', long = "server", visible_alias = "bootstrap-server", alias = "bootstrap")]
    #[arg(default_value = "127.0.0.1:9092", value_name = "HOST:PORT")]
    pub(crate) bootstrap: String,
    /// Number of worker threads, each with its own connections and part of the load.
    #[arg(long, default_value_t = 1, value_parser = parse::threads)]
    pub(crate) threads: usize,
    /// Pin the worker threads to these CPUs, assigned round-robin.
    #[arg(long, value_name = "CORE,…", value_delimiter = ',', value_parser = parse::core)]
    pub(crate) pin: Vec<usize>,
    /// Request timeout.
    #[arg(long, default_value_t = 30_000, value_parser = clap::value_parser!(u64).range(1..=2_000_000_000))]
    pub(crate) timeout_ms: u64,
    #[command(flatten)]
    pub(crate) security: SecurityArgs,
}

impl ClusterArgs {
    pub(crate) fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms)
    }

    /// Builds the client configuration, reading any certificate and password files.
    pub(crate) fn connect_config(&self) -> Result<ConnectConfig, ClientError> {
        let (bootstrap, timeout) = (self.bootstrap.clone(), self.timeout());
        Ok(ConnectConfig { bootstrap, timeout, security: self.security.load()? })
    }

    /// Returns these options as default settings for the parts of a scenario.
    pub(crate) fn scenario_defaults(&self) -> impl Iterator<Item = (&'static str, Vec<String>)> {
        let security = self.security.scenario_defaults().into_iter();
        let security = security.map(|(key, value)| (key, value.into_iter().collect()));
        [
            ("server", vec![self.bootstrap.clone()]),
            ("threads", vec![self.threads.to_string()]),
            ("pin", self.pin.iter().map(usize::to_string).collect()),
            ("timeout_ms", vec![self.timeout_ms.to_string()]),
        ]
        .into_iter()
        .chain(security)
        .filter(|(_, values)| !values.is_empty())
    }
}

/// The topic of a command without `--topic`.
pub(crate) const DEFAULT_TOPIC: &str = "loadgen";

/// Cluster and topic options.
#[derive(Debug, Clone, Args)]
pub(crate) struct TargetArgs {
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
    /// Topic name.
    #[arg(long, default_value = DEFAULT_TOPIC)]
    pub(crate) topic: String,
    /// Create the topic with this many partitions if it does not exist. Fail if it exists with a different
    /// count.
    #[arg(long, value_parser = clap::value_parser!(i32).range(1..))]
    partitions: Option<i32>,
    /// Replication factor if the topic is created; -1 uses the broker's default.
    #[arg(long, default_value_t = -1, allow_negative_numbers = true)]
    replication_factor: i16,
    /// Topic configuration if the topic is created.
    #[arg(long = "topic-config", value_name = "NAME=VALUE", value_parser = parse::name_and_value)]
    topic_configs: Vec<(String, String)>,
    /// How long to keep retrying when the broker is unreachable or returns a retriable error during a run; 0
    /// ends the run at the first failure.
    #[arg(long, default_value_t = 30_000, value_parser = clap::value_parser!(u64).range(..=2_000_000_000))]
    retry_ms: u64,
}

impl TargetArgs {
    pub(crate) fn topic_spec(&self) -> TopicSpec {
        TopicSpec {
            name: self.topic.clone(),
            partitions: self.partitions,
            replication_factor: self.replication_factor,
            configs: self.topic_configs.clone(),
        }
    }

    pub(crate) fn retry_timeout(&self) -> Duration {
        Duration::from_millis(self.retry_ms)
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.cluster.timeout()
    }
}
