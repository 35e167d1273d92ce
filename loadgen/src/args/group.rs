//! Options that make consumers join groups.

use std::time::Duration;

use clap::Args;

use super::parse;

/// Consumer group options.
#[derive(Debug, Clone, Args)]
pub(crate) struct GroupArgs {
    /// Join the consumer group loadgen-NAME and commit offsets. --from applies only to partitions without a
    /// committed offset. With several topics or groups, their numbers are appended to the name.
    #[arg(id = "group_name", long = "group", value_name = "NAME", value_parser = parse::group)]
    pub(crate) name: Option<String>,
    /// Groups per topic, each of which consumes every record.
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = parse::count)]
    pub(crate) groups: usize,
    /// Members per group.
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = parse::count)]
    pub(crate) consumers: usize,
    /// How often a member commits its offsets, if they have changed.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..=3_600_000))]
    commit_ms: u64,
}

impl GroupArgs {
    pub(crate) fn commit_interval(&self) -> Duration {
        Duration::from_millis(self.commit_ms)
    }
}
