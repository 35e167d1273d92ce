//! The run file that `--json` writes. The fields are documented in this crate's `loadgen/RUN_FORMAT.md`.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::Path;

use serde::ser::{Serialize, Serializer};
use serde_derive::Serialize;

use crate::client::ClientError;
use crate::host::Host;
use crate::metrics::{MetricsUrl, Scrape};
use crate::part::Part;
use crate::process;
use crate::recorder::IntervalRecord;
use crate::report::{Latency, Report, Rows};
use crate::settling::Settling;
use crate::usage_series::UsageRecord;
use crate::usage_source::MeasuredBroker;
use crate::workers::record::WorkerRecord;

/// The format version. It is incremented when a field is removed or changes meaning.
pub(crate) const FORMAT: u32 = 1;

/// The top-level object of a run file.
#[derive(Serialize)]
pub(crate) struct RunFile {
    pub(crate) format: u32,
    pub(crate) tool: Tool,
    pub(crate) run: String,
    pub(crate) command: String,
    pub(crate) command_line: Vec<String>,
    pub(crate) seed: u64,
    pub(crate) started_at: String,
    pub(crate) started_unix_ms: u64,
    pub(crate) seconds: f64,
    pub(crate) warmup_s: f64,
    #[serde(flatten)]
    pub(crate) settling: Settling,
    pub(crate) interrupted: bool,
    pub(crate) failed: bool,
    pub(crate) faults: Vec<String>,
    pub(crate) warnings: Vec<String>,
    pub(crate) notes: BTreeMap<String, String>,
    pub(crate) host: Host,
    pub(crate) workers: Vec<WorkerRecord>,
    pub(crate) broker: BrokerRecord,
    pub(crate) brokers: Vec<BrokerEntry>,
    pub(crate) scenario: Option<ScenarioRecord>,
    pub(crate) parts: Vec<PartEntry>,
    pub(crate) totals: Totals,
    pub(crate) usage: UsageEntry,
    pub(crate) metrics: Option<MetricsEntry>,
    pub(crate) hdr: Option<String>,
}

/// The name, version and build profile of loadgen.
#[derive(Serialize)]
pub(crate) struct Tool {
    name: &'static str,
    pub(crate) version: &'static str,
    pub(crate) build: &'static str,
}

impl Tool {
    pub(crate) fn current() -> Self {
        let build = if cfg!(debug_assertions) { "debug" } else { "release" };
        Self { name: "loadgen", version: env!("CARGO_PKG_VERSION"), build }
    }
}

/// The broker under test.
#[derive(Serialize)]
pub(crate) struct BrokerRecord {
    pub(crate) bootstrap: String,
    pub(crate) cluster_id: Option<String>,
    pub(crate) brokers: usize,
    pub(crate) pid: Option<u32>,
    pub(crate) command_line: Option<Vec<String>>,
    pub(crate) build: Option<BTreeMap<String, String>>,
}

/// An element of `brokers`.
#[derive(Serialize)]
pub(crate) struct BrokerEntry {
    pub(crate) pid: Option<u32>,
    pub(crate) command_line: Option<Vec<String>>,
    pub(crate) build: Option<BTreeMap<String, String>>,
    cores: Option<usize>,
    shards: Option<usize>,
    usage: Option<UsageRecord>,
    pub(crate) metrics: Option<MetricsEntry>,
}

impl BrokerEntry {
    /// Describes a broker at the end of the run. `first` is its scrape from the start.
    pub(crate) fn new(broker: &MeasuredBroker, usage: Option<UsageRecord>, first: Option<Scrape>) -> Self {
        let last = broker.url.as_ref().and_then(|url| url.scrape().ok());
        let latest = last.as_ref().or(first.as_ref());
        Self {
            pid: broker.pid,
            command_line: broker.pid.and_then(process::command_line),
            build: latest.and_then(Scrape::build_info),
            cores: broker.pid.and_then(process::cores),
            shards: latest.and_then(Scrape::shards),
            usage,
            metrics: broker.url.clone().map(|url| MetricsEntry { url, first, last }),
        }
    }
}

/// The data that all parts produced and consumed.
#[derive(Serialize)]
pub(crate) struct Totals {
    produced_records: u64,
    produced_value_bytes: u64,
    produced_batch_bytes: u64,
    consumed_records: Option<u64>,
    consumed_batch_bytes: Option<u64>,
}

impl Totals {
    pub(crate) fn new(parts: &[Part], reports: &[Report]) -> Self {
        let count = |report: &Report, name: &str| report.number(name).unwrap_or(0.0) as u64;
        let producing = reports.iter().filter(|report| report.value("value_bytes").is_some());
        let produced = |name| producing.clone().map(|report| count(report, name)).sum();
        let consumed = |name: &str| {
            let of_part = |(part, report): (&Part, &Report)| match part.command.name() {
                "consume" => Some(count(report, name)),
                "latency" => Some(count(report, &format!("{name}_read"))),
                "verify" | "soak" | "queue" => None,
                _ => Some(0),
            };
            parts.iter().zip(reports).map(of_part).sum()
        };
        Self {
            produced_records: produced("records"),
            produced_value_bytes: produced("value_bytes"),
            produced_batch_bytes: produced("batch_bytes"),
            consumed_records: consumed("records"),
            consumed_batch_bytes: consumed("batch_bytes"),
        }
    }
}

/// The scenario file that defined the parts.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct ScenarioRecord {
    pub(crate) name: String,
    pub(crate) file: String,
    pub(crate) text: String,
    /// The warm-up that the file asks for.
    #[serde(skip)]
    pub(crate) warmup_s: f64,
}

#[derive(Serialize)]
pub(crate) struct PartEntry {
    pub(crate) name: String,
    pub(crate) command: &'static str,
    pub(crate) start_s: f64,
    pub(crate) seconds: f64,
    pub(crate) settings: Rows,
    pub(crate) results: Rows,
    pub(crate) latencies: Vec<LatencyEntry>,
    pub(crate) intervals: Vec<IntervalRecord>,
}

#[derive(Serialize)]
pub(crate) struct LatencyEntry {
    name: &'static str,
    from: &'static str,
    to: &'static str,
    count: u64,
    min_ms: f64,
    mean_ms: f64,
    max_ms: f64,
    stdev_ms: f64,
    spectrum: Vec<(f64, f64)>,
}

impl From<&Latency> for LatencyEntry {
    fn from(latency: &Latency) -> Self {
        let histogram = &latency.histogram;
        Self {
            name: latency.name,
            from: latency.from,
            to: latency.to,
            count: histogram.count(),
            min_ms: histogram.min_ms(),
            mean_ms: histogram.mean_ms(),
            max_ms: histogram.percentile_ms(100.0),
            stdev_ms: histogram.stdev_ms(),
            spectrum: histogram.spectrum(),
        }
    }
}

#[derive(Serialize)]
pub(crate) struct UsageEntry {
    pub(crate) client: Option<UsageRecord>,
    pub(crate) broker: Option<UsageRecord>,
}

#[derive(Clone, Serialize)]
pub(crate) struct MetricsEntry {
    #[serde(serialize_with = "as_text")]
    pub(crate) url: MetricsUrl,
    #[serde(serialize_with = "as_samples")]
    pub(crate) first: Option<Scrape>,
    #[serde(serialize_with = "as_samples")]
    pub(crate) last: Option<Scrape>,
}

fn as_text<S: Serializer>(url: &MetricsUrl, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(url)
}

#[allow(clippy::ref_option, reason = "signature required by `serialize_with`")]
fn as_samples<S: Serializer>(scrape: &Option<Scrape>, serializer: S) -> Result<S::Ok, S::Error> {
    match scrape {
        Some(scrape) => scrape.0.serialize(serializer),
        None => serializer.serialize_none(),
    }
}

/// Replaces a file atomically by writing a temporary file and renaming it.
pub(crate) fn write_json(path: &Path, value: &impl Serialize) -> Result<(), ClientError> {
    let write_error =
        |cause| ClientError::Local { context: format!("cannot write {}", path.display()), cause };
    let mut json = serde_json::to_vec_pretty(value).map_err(|error| write_error(error.into()))?;
    json.push(b'\n');
    let mut temp_path = path.as_os_str().to_owned();
    temp_path.push(".part");
    std::fs::write(&temp_path, json).map_err(write_error)?;
    std::fs::rename(&temp_path, path).map_err(write_error)
}

/// Writes `value` to standard output as JSON.
pub(crate) fn print_json(value: &impl Serialize) -> Result<(), ClientError> {
    let write_error =
        |cause| ClientError::Local { context: "cannot write to standard output".to_owned(), cause };
    let json = serde_json::to_string_pretty(value).map_err(|error| write_error(error.into()))?;
    writeln!(std::io::stdout(), "{json}").map_err(write_error)
}

/// Formats a Unix time in milliseconds as an RFC 3339 timestamp in UTC.
pub(crate) fn rfc_3339(unix_ms: u64) -> String {
    let time = jiff::Timestamp::from_millisecond(unix_ms as i64).unwrap_or(jiff::Timestamp::MAX);
    format!("{time:.3}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_rfc_3339_timestamps() {
        for (unix_ms, expected) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_827_696_789, "2000-02-29T12:34:56.789Z"),
            (1_798_761_599_999, "2026-12-31T23:59:59.999Z"),
            (1_709_164_800_000, "2024-02-29T00:00:00.000Z"),
        ] {
            assert_eq!(rfc_3339(unix_ms), expected);
        }
    }
}
