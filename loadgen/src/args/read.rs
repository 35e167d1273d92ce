//! Consumer options.

use std::time::Duration;

use clap::Args;

use crate::client::IsolationLevel;
use crate::fetcher::FetchSettings;

/// Consumer options.
#[derive(Debug, Clone, Args)]
pub(crate) struct ReadArgs {
    /// Maximum time the broker waits for `--fetch-min-bytes`.
    #[arg(long, default_value_t = 500)]
    fetch_wait_ms: u64,
    /// Minimum bytes per fetch response.
    #[arg(long, default_value_t = 1)]
    fetch_min_bytes: i32,
    /// Maximum bytes per fetch response.
    #[arg(long, default_value_t = 52_428_800)]
    fetch_max_bytes: i32,
    /// Maximum bytes per partition in a fetch response.
    #[arg(long, default_value_t = 1_048_576)]
    partition_max_bytes: i32,
    /// Isolation level. Defaults to `read_committed` if the run produces transactionally, otherwise to
    /// `read_uncommitted`.
    #[arg(long, value_name = "LEVEL")]
    isolation: Option<IsolationLevel>,
}

impl ReadArgs {
    pub(crate) fn fetch_settings(&self, timeout: Duration, retry_timeout: Duration) -> FetchSettings {
        FetchSettings {
            max_wait: Duration::from_millis(self.fetch_wait_ms),
            min_bytes: self.fetch_min_bytes,
            max_bytes: self.fetch_max_bytes,
            partition_max_bytes: self.partition_max_bytes,
            isolation: self.isolation.unwrap_or(IsolationLevel::ReadUncommitted),
            timeout,
            retry_timeout,
        }
    }

    /// Like [`ReadArgs::fetch_settings`], but the isolation level defaults to `read_committed`.
    pub(crate) fn transactional_fetch_settings(
        &self,
        timeout: Duration,
        retry_timeout: Duration,
    ) -> FetchSettings {
        let isolation = self.isolation.unwrap_or(IsolationLevel::ReadCommitted);
        FetchSettings { isolation, ..self.fetch_settings(timeout, retry_timeout) }
    }
}
