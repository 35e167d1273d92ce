//! Arguments of `corelane function run`.

use std::ffi::OsString;
use std::time::Duration;

use broker_client::units::parse_duration_ms;
use broker_metadata::topic_name;
use clap::Args;

const DURATION_MAX: Duration = Duration::from_secs(24 * 3600);

/// Options of `corelane function run`.
#[derive(Debug, Args)]
pub struct RunArgs {
    /// The name of the function; runners with the same name share the work
    #[arg(value_parser = parse_name)]
    pub name: String,
    /// Source topic
    #[arg(long, value_name = "TOPIC")]
    pub from: String,
    /// Target topic; with JSON, repeat it for further topics that an output record may name
    #[arg(long, value_name = "TOPIC", required = true)]
    pub to: Vec<String>,
    /// Copy a record on which the program keeps failing to this topic, instead of stopping at it
    #[arg(long, value_name = "TOPIC", alias = "dead-letter-topic")]
    pub dead_letter: Option<String>,
    /// Exchange whole records as lines of JSON, with keys, headers and binary values, as in consume --json
    #[arg(long)]
    pub json: bool,
    /// Keep one process running, which responds to each line of JSON with its id and a list of records
    #[arg(long)]
    pub persistent: bool,
    /// An exit status other than 0 that means success, such as 1 for grep (repeatable)
    #[arg(long, value_name = "STATUS", conflicts_with = "persistent")]
    pub ok_exit: Vec<u8>,
    /// How often a failed record is retried, after delays that double from 100 ms to 30 s
    #[arg(long, value_name = "N", default_value_t = 2)]
    pub retries: u32,
    /// How long the program may take for one batch
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration)]
    pub timeout: Duration,
    /// The maximum number of records in a batch; a slow program automatically gets fewer
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub batch_records: u32,
    /// The minimum time between two batches of a partition while there is no backlog
    #[arg(long, value_name = "DURATION", default_value = "100ms", value_parser = parse_duration)]
    pub linger: Duration,
    /// Exit after processing the existing records, instead of waiting for new ones
    #[arg(long, short)]
    pub exit: bool,
    /// Serve Prometheus metrics on this address, without authentication
    #[arg(long, value_name = "HOST:PORT")]
    pub metrics_listen: Option<String>,
    /// The program and its arguments
    #[arg(last = true, required = true, value_name = "PROGRAM")]
    pub program: Vec<OsString>,
}

impl RunArgs {
    /// Returns whether the program receives whole records as JSON, and not only their values.
    pub fn uses_json(&self) -> bool {
        self.json || self.persistent
    }
}

fn parse_name(text: &str) -> Result<String, &'static str> {
    topic_name::check(text)
        .map(|()| text.to_owned())
        .map_err(|_| "expected up to 249 letters, digits, periods, underscores and hyphens")
}

fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    let duration = parse_duration_ms(text).map(Duration::from_millis);
    duration
        .filter(|duration| *duration <= DURATION_MAX)
        .ok_or("expected a duration of at most a day, with a unit, such as 500ms, 30s or 10m")
}
