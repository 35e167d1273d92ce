//! Options of the search for the limit.

use std::path::PathBuf;

use clap::Args;

use super::{ScenarioArgs, parse};
use crate::distributions::parse_number;
use crate::limits::LIMIT_STEPS_MAX;

/// Options of `loadgen limit`.
#[derive(Debug, Clone, Args)]
pub(crate) struct LimitArgs {
    #[command(flatten)]
    pub(crate) scenario: ScenarioArgs,
    /// The p99 latency to keep: end to end if the scenario measures that, and otherwise of producing.
    #[arg(long, value_name = "MS", value_parser = |text: &str| parse_number(text, 0.001, 3_600_000.0))]
    pub(crate) p99_ms: f64,
    /// A new or empty directory for the run file of each step.
    #[arg(long, value_name = "DIR")]
    pub(crate) out: PathBuf,
    /// The most steps to run.
    #[arg(long, default_value_t = 12, value_name = "N")]
    #[arg(value_parser = |text: &str| parse::bounded_count(text, LIMIT_STEPS_MAX))]
    pub(crate) steps: usize,
}

impl LimitArgs {
    /// The options that `loadgen scenario` lacks. Each takes one value.
    pub(crate) const OWN_OPTIONS: [&str; 3] = ["--p99-ms", "--out", "--steps"];
}
