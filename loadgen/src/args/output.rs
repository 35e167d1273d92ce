//! Global options that control what is recorded during a run and where it is written.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use super::{WorkerArgs, parse};
use crate::metrics::MetricsUrl;

/// Largest accepted seed. Seeds must fit exactly into an `f64` so that every JSON parser preserves them.
pub(crate) const SEED_MAX: u64 = (1 << 53) - 1;

/// Output options.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Output")]
pub(crate) struct OutputArgs {
    /// Print JSON instead of text, or write it to FILE. It contains the settings, results and time series,
    /// and everything needed to repeat the run.
    #[arg(long, global = true, value_name = "FILE", num_args = 0..=1, default_missing_value = "-")]
    pub(crate) json: Option<PathBuf>,
    /// Print every result under its name in the run file, instead of a summary.
    #[arg(long, global = true)]
    pub(crate) verbose: bool,
    /// Write per-interval histograms to FILE as a standard `HdrHistogram` log.
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) hdr: Option<PathBuf>,
    /// Reporting interval of the time series, in seconds.
    #[arg(long, global = true, default_value = "1", value_name = "S", value_parser = parse::interval)]
    pub(crate) interval: Duration,
    /// Run the load for this many seconds before anything is counted. --seconds counts from then.
    #[arg(long, global = true, value_name = "S", value_parser = parse::seconds)]
    pub(crate) warmup: Option<f64>,
    /// Process ID of a local broker whose CPU time, memory and disk writes to record. Repeat it for each
    /// broker.
    #[arg(long, global = true, value_delimiter = ',')]
    pub(crate) pid: Vec<u32>,
    /// A broker's metrics endpoint, scraped at the start and the end of the run. Repeat it for each broker, in
    /// the order of --pid. Without --pid, it is also the source of the broker's CPU time and memory. For HTTPS
    /// with a private CA, set `SSL_CERT_FILE`.
    #[arg(long, global = true, value_name = "URL")]
    pub(crate) metrics: Vec<MetricsUrl>,
    /// Attach a note to the run, such as the disk model or the broker configuration.
    #[arg(long = "note", global = true, value_name = "NAME=VALUE", value_parser = parse::name_and_value)]
    pub(crate) notes: Vec<(String, String)>,
    /// Random seed, to reproduce the arrivals, sizes, keys and payloads of an earlier run. By default, each
    /// run uses a new seed.
    #[arg(long, global = true, value_parser = clap::value_parser!(u64).range(..=SEED_MAX))]
    pub(crate) seed: Option<u64>,
    #[command(flatten)]
    pub(crate) workers: WorkerArgs,
}

impl OutputArgs {
    /// Returns whether standard output is reserved for JSON.
    pub(crate) fn prints_json(&self) -> bool {
        self.json.as_ref().is_some_and(|path| path.as_os_str() == "-")
    }
}
