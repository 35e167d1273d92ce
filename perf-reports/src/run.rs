//! A loadgen run, as recorded in its run file (format 1).
//!
//! Fields that this program does not use are ignored. A missing metric is `None`.

mod settling;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde_derive::Deserialize;
use serde_json::{Map, Value};
pub(crate) use settling::keeps_falling;

use crate::error::ReportError;
use crate::file::FileKind;
use crate::limits::RUNS_MAX;

const RUN_FILE: FileKind = FileKind { name: "run file", kind: None, format: 1 };

/// Settings that may differ between runs of the same workload, because they only determine where records go
/// and when the run ends.
const INCIDENTAL_SETTINGS: [&str; 6] = ["topic", "records", "seconds", "server", "bootstrap", "seed"];

/// The settings that vary along one throughput-latency curve.
const LOAD_SETTINGS: [&str; 2] = ["rate", "arrivals"];

/// The defaults of settings that older run files lack. A setting that is null or false counts as absent too.
const LATER_DEFAULTS: [(&str, f64); 4] =
    [("groups", 1.0), ("consumers", 1.0), ("commit_ms", 1000.0), ("drain_ratio", 1.0)];

/// The minimum fraction of scheduled records that a run must complete. Below it, the run did not achieve the
/// requested rate.
const COMPLETED_FRACTION_MIN: f64 = 0.99;

/// A run and its display label.
#[derive(Debug, Deserialize)]
pub(crate) struct Run {
    /// The file stem, or the full path if stems are not unique.
    #[serde(skip)]
    pub(crate) label: String,
    #[serde(skip)]
    pub(crate) path: PathBuf,
    pub(crate) tool: Tool,
    pub(crate) command: String,
    #[serde(default)]
    pub(crate) command_line: Vec<String>,
    pub(crate) started_at: String,
    pub(crate) started_unix_ms: i64,
    #[serde(default)]
    pub(crate) interrupted: bool,
    #[serde(default)]
    pub(crate) failed: bool,
    #[serde(default)]
    pub(crate) faults: Vec<String>,
    #[serde(default)]
    pub(crate) workers: Vec<Worker>,
    #[serde(default)]
    pub(crate) notes: BTreeMap<String, String>,
    /// The ways in which loadgen itself limited the run.
    #[serde(default, rename = "warnings")]
    client_limits: Vec<String>,
    settled: Option<bool>,
    /// `None` in older files, which do not say whether they had settled.
    unsettled: Option<Vec<String>>,
    /// Present if the run is a step of `loadgen limit`.
    pub(crate) limit: Option<LimitStep>,
    /// The brokers whose usage was measured. Older files have none, and measured at most one.
    #[serde(default)]
    brokers: Vec<MeasuredBroker>,
    pub(crate) host: Host,
    pub(crate) broker: Broker,
    pub(crate) parts: Vec<Part>,
    pub(crate) usage: Usage,
}

/// The verdict of `loadgen limit` on one run.
#[derive(Debug, Deserialize)]
pub(crate) struct LimitStep {
    /// The ID that all steps of the search share.
    pub(crate) search: String,
    pub(crate) step: u64,
    pub(crate) target_p99_ms: f64,
    pub(crate) rate: f64,
    pub(crate) verdict: String,
    pub(crate) description: String,
    /// The result of the search after this step.
    pub(crate) conclusion: String,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Tool {
    pub(crate) version: String,
    #[serde(default)]
    pub(crate) build: String,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Host {
    #[serde(default)]
    pub(crate) name: String,
    #[serde(default)]
    pub(crate) kernel: String,
    #[serde(default)]
    pub(crate) cpu_model: String,
    #[serde(default)]
    pub(crate) cores: u64,
    #[serde(default)]
    pub(crate) memory_bytes: u64,
}

/// A host that generated a share of the load.
#[derive(Debug, Deserialize)]
pub(crate) struct Worker {
    pub(crate) name: String,
    pub(crate) host: Host,
    pub(crate) usage: Option<ProcessUsage>,
    pub(crate) clock_error_ms: Option<f64>,
    pub(crate) warning: Option<String>,
    pub(crate) lost: Option<String>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Broker {
    #[serde(default)]
    pub(crate) bootstrap: String,
    #[serde(default)]
    brokers: usize,
    #[serde(default)]
    pub(crate) build: Option<BTreeMap<String, String>>,
}

#[derive(Debug, Deserialize)]
struct MeasuredBroker {
    usage: Option<ProcessUsage>,
}

/// One part of a run. A single command has one part, and a scenario has several.
#[derive(Debug, Deserialize)]
pub(crate) struct Part {
    pub(crate) name: String,
    #[serde(default)]
    command: String,
    #[serde(default)]
    start_s: f64,
    #[serde(default)]
    pub(crate) settings: Map<String, Value>,
    #[serde(default)]
    pub(crate) results: Map<String, Value>,
    #[serde(default)]
    pub(crate) latencies: Vec<Latency>,
    #[serde(default)]
    pub(crate) intervals: Vec<Interval>,
}

/// A latency histogram over the whole run.
#[derive(Debug, Deserialize)]
pub(crate) struct Latency {
    pub(crate) name: String,
    #[serde(default)]
    pub(crate) from: String,
    #[serde(default)]
    pub(crate) to: String,
    count: Option<u64>,
    /// Pairs of percentile and milliseconds, in ascending order.
    #[serde(default)]
    pub(crate) spectrum: Vec<(f64, Option<f64>)>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Interval {
    pub(crate) start_s: f64,
    #[serde(default)]
    seconds: f64,
    #[serde(default)]
    records: f64,
    #[serde(default)]
    lag: f64,
    #[serde(default)]
    pub(crate) latencies: BTreeMap<String, BTreeMap<String, Option<f64>>>,
}

/// Process resource usage. The broker's is present only if loadgen was given its PID or admin port.
#[derive(Debug, Deserialize)]
pub(crate) struct Usage {
    #[serde(default)]
    pub(crate) broker: Option<ProcessUsage>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct ProcessUsage {
    #[serde(default)]
    pub(crate) cpu_s: Option<f64>,
    #[serde(default)]
    pub(crate) resident_bytes_max: Option<f64>,
    #[serde(default)]
    pub(crate) written_bytes: Option<f64>,
    #[serde(default)]
    pub(crate) read_bytes: Option<f64>,
    #[serde(default)]
    pub(crate) intervals: Vec<UsageInterval>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct UsageInterval {
    pub(crate) start_s: f64,
    #[serde(default)]
    pub(crate) resident_bytes: Option<f64>,
}

impl Run {
    pub(crate) fn read(path: &Path) -> Result<Self, ReportError> {
        let mut run: Self = RUN_FILE.read(path)?;
        path.clone_into(&mut run.path);
        run.label = path.file_stem().unwrap_or(path.as_os_str()).to_string_lossy().into_owned();
        Ok(run)
    }

    /// Reads all run files and gives them distinct labels.
    pub(crate) fn read_all(paths: &[PathBuf]) -> Result<Vec<Self>, ReportError> {
        if paths.len() > RUNS_MAX {
            return Err(ReportError::invalid_input(format!(
                "{} runs were given, but at most {RUNS_MAX} are supported",
                paths.len()
            )));
        }
        let mut runs = paths.iter().map(|path| Self::read(path)).collect::<Result<Vec<_>, _>>()?;
        let stems: Vec<String> = runs.iter().map(|run| run.label.clone()).collect();
        for run in &mut runs {
            if stems.iter().filter(|stem| **stem == run.label).count() > 1 {
                run.label = run.path.display().to_string();
            }
        }
        Ok(runs)
    }

    /// Returns the best available name for the broker: its note, its build labels, or its address.
    pub(crate) fn broker_name(&self) -> String {
        if let Some(name) = self.notes.get("broker") {
            return name.clone();
        }
        match &self.broker.build {
            Some(labels) if !labels.is_empty() => {
                labels.iter().map(|(name, value)| format!("{name} {value}")).collect::<Vec<_>>().join(", ")
            }
            _ => self.broker.bootstrap.clone(),
        }
    }

    /// Returns the bytes that rates and costs refer to: the values produced, or the batches consumed if the
    /// run produced nothing.
    pub(crate) fn payload_bytes(&self) -> f64 {
        self.payload_parts().iter().map(|(_, bytes)| bytes).sum()
    }

    /// Returns the throughput of the payload, from the start of its first part to the end of its last.
    pub(crate) fn payload_mb_per_s(&self) -> Option<f64> {
        let parts = self.payload_parts();
        let start_s = parts.iter().map(|(part, _)| part.start_s).reduce(f64::min)?;
        let ends = parts.iter().filter_map(|(part, _)| Some(part.start_s + part.result("seconds")?));
        let seconds = ends.reduce(f64::max)? - start_s;
        (seconds > 0.0).then(|| self.payload_bytes() / 1e6 / seconds)
    }

    fn payload_parts(&self) -> Vec<(&Part, f64)> {
        let with = |result| {
            let parts = self.parts.iter().filter_map(|part| Some((part, part.result(result)?)));
            parts.filter(|(_, bytes)| *bytes > 0.0).collect::<Vec<_>>()
        };
        Some(with("value_bytes")).filter(|parts| !parts.is_empty()).unwrap_or_else(|| with("batch_bytes"))
    }

    /// Returns the highest p99 of any part for the latency `name`.
    pub(crate) fn p99_ms(&self, name: &str) -> Option<f64> {
        self.parts.iter().filter_map(|part| part.latency(name)?.at(99.0)).reduce(f64::max)
    }

    /// Returns the p99 to which a target applies: end to end if that was measured, and otherwise of producing.
    pub(crate) fn main_p99_ms(&self) -> Option<f64> {
        self.p99_ms("end_to_end").or_else(|| self.p99_ms("produce"))
    }

    /// Returns the run's workload: its command and all settings except the incidental ones.
    pub(crate) fn workload(&self) -> Workload {
        self.workload_without(&INCIDENTAL_SETTINGS)
    }

    /// Returns the workload without its load settings. Runs on one broker that share it are points of one
    /// curve.
    pub(crate) fn curve(&self) -> Workload {
        let mut without = INCIDENTAL_SETTINGS.to_vec();
        without.extend(LOAD_SETTINGS);
        self.workload_without(&without)
    }

    fn workload_without(&self, without: &[&str]) -> Workload {
        let mut settings = BTreeMap::new();
        for part in &self.parts {
            for (name, value) in &part.settings {
                let is_default = matches!(value, Value::Null | Value::Bool(false))
                    || value.as_f64().is_some_and(|number| LATER_DEFAULTS.contains(&(name, number)));
                if !is_default && !without.contains(&name.as_str()) {
                    let key =
                        if self.parts.len() == 1 { name.clone() } else { format!("{}/{name}", part.name) };
                    settings.insert(key, normalize_value(name, value));
                }
            }
        }
        Workload { command: self.command.clone(), settings }
    }

    /// Returns caveats that affect how far the run's metrics can be trusted.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.failed {
            let faults =
                if self.faults.is_empty() { "no reason recorded".to_owned() } else { self.faults.join("; ") };
            warnings.push(format!("{} failed its own checks: {faults}.", self.label));
        }
        if self.interrupted {
            warnings.push(format!("{} was interrupted.", self.label));
        }
        if self.tool.build == "debug" {
            warnings.push(format!(
                "{} was measured with a debug build of loadgen, so its metrics are not meaningful.",
                self.label
            ));
        }
        if let Some(reasons) = self.unsettled().filter(|reasons| !reasons.is_empty()) {
            warnings.push(format!("{} had not settled: {}.", self.label, reasons.join("; ")));
        }
        warnings.extend(self.client_limits.iter().map(|limit| format!("In {}, {limit}.", self.label)));
        let known = self.brokers.iter().filter_map(|broker| broker.usage.as_ref()?.cpu_s);
        let measured = if self.brokers.is_empty() { 1 } else { known.count() };
        if (self.usage.broker.is_some() || !self.brokers.is_empty()) && measured < self.broker.brokers {
            warnings.push(format!(
                "{} measured only {measured} of {} brokers, so its CPU, disk and memory figures are incomplete.",
                self.label, self.broker.brokers
            ));
        }
        for part in &self.parts {
            let counts = (part.result("records"), part.result("records_due"));
            if let (Some(records), Some(due)) = counts
                && !part.kept_its_rate()
            {
                warnings.push(format!(
                    "{} completed only {records} of {due} scheduled records and did not keep up with \
                     the requested rate.",
                    self.label
                ));
            }
            if let Some(errors) = part.result("errors").filter(|errors| *errors > 0.0) {
                warnings.push(format!("{} had {errors} requests that failed or were rejected.", self.label));
            }
        }
        warnings
    }
}

impl Part {
    /// Returns a numeric result by name. A latency without samples and a rate over no time are unknown.
    pub(crate) fn result(&self, name: &str) -> Option<f64> {
        let mut empty = self.latencies.iter().filter(|latency| latency.count == Some(0));
        let is_unknown = name.ends_with("_ms") && empty.any(|latency| name.starts_with(&latency.name))
            || name.ends_with("_per_s") && self.result("seconds") == Some(0.0);
        self.results.get(name).and_then(Value::as_f64).filter(|_| !is_unknown)
    }

    /// Returns whether the part had a fixed rate and achieved it.
    pub(crate) fn kept_its_rate(&self) -> bool {
        let counts = self.result("records").zip(self.result("records_due"));
        counts.is_some_and(|(records, due)| records >= due * COMPLETED_FRACTION_MIN)
    }

    /// Returns a latency by its canonical name, if it has samples.
    pub(crate) fn latency(&self, name: &str) -> Option<&Latency> {
        self.latencies.iter().find(|latency| latency.canonical_name() == name && latency.count != Some(0))
    }
}

impl Latency {
    /// Returns the name, but "produce" for what produce-only runs call just "latency".
    pub(crate) fn canonical_name(&self) -> &str {
        if self.name == "latency" { "produce" } else { &self.name }
    }

    /// Returns the latency at `percent`, interpolating between the recorded percentiles.
    pub(crate) fn at(&self, percent: f64) -> Option<f64> {
        let mut before: Option<(f64, f64)> = None;
        for (percentile, ms) in
            self.spectrum.iter().filter_map(|(percentile, ms)| Some((*percentile, (*ms)?)))
        {
            if percentile >= percent {
                let (start, low) = before.unwrap_or((percentile, ms));
                let share = if percentile > start { (percent - start) / (percentile - start) } else { 1.0 };
                return Some(low + (ms - low) * share);
            }
            before = Some((percentile, ms));
        }
        None
    }
}

/// A command and its settings.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Workload {
    command: String,
    settings: BTreeMap<String, String>,
}

impl Workload {
    /// Describes the workload in one line.
    pub(crate) fn describe(&self) -> String {
        let settings: Vec<String> =
            self.settings.iter().map(|(name, value)| format!("{name}={value}")).collect();
        format!("{} {}", self.command, settings.join(" "))
    }

    /// Describes each setting in which the two workloads differ.
    pub(crate) fn differences(&self, other: &Self) -> Vec<String> {
        let mut differences = Vec::new();
        if self.command != other.command {
            differences.push(format!("command: {} and {}", self.command, other.command));
        }
        let mut names: Vec<&String> = self.settings.keys().chain(other.settings.keys()).collect();
        names.sort();
        names.dedup();
        let absent = "absent".to_owned();
        for name in names {
            let (ours, theirs) =
                (self.settings.get(name).unwrap_or(&absent), other.settings.get(name).unwrap_or(&absent));
            if ours != theirs {
                differences.push(format!("{name}: {ours} and {theirs}"));
            }
        }
        differences
    }
}

/// Formats a setting's value, mapping older spellings to the current ones.
fn normalize_value(name: &str, value: &Value) -> String {
    match (name, value.as_str()) {
        ("from", Some("earliest")) => "beginning".to_owned(),
        ("from", Some("latest")) => "end".to_owned(),
        (_, Some(text)) => text.to_owned(),
        (_, None) => value.to_string().trim_end_matches(".0").to_owned(),
    }
}

#[cfg(test)]
pub(crate) mod samples {
    //! Sample runs for tests.

    use std::path::Path;

    use serde_json::{Value, json};

    use super::{RUN_FILE, Run};

    /// The parameters that tests vary between sample runs.
    #[derive(Clone, Copy, Debug)]
    pub(crate) struct RunParams {
        pub(crate) started_ms: i64,
        pub(crate) rate: f64,
        pub(crate) mb_per_s: f64,
        pub(crate) p99_ms: f64,
        pub(crate) cpu_s_per_gb: f64,
    }

    impl Default for RunParams {
        fn default() -> Self {
            Self { started_ms: 1000, rate: 0.0, mb_per_s: 200.0, p99_ms: 4.0, cpu_s_per_gb: 0.5 }
        }
    }

    /// Returns the JSON of a 2-second produce run with four intervals.
    pub(crate) fn run_json(params: RunParams) -> Value {
        let gb = params.mb_per_s * 2.0 / 1e3;
        let p99 = params.p99_ms;
        let intervals: Vec<Value> = (0..4)
            .map(|index| {
                let start = f64::from(index) / 2.0;
                let latency = json!({"count": 500, "p50_ms": p99 / 4.0, "p90_ms": p99 / 2.0, "p99_ms": p99,
                    "p99.9_ms": p99 * 2.0, "max_ms": p99 * (3.0 + start)});
                json!({"start_s": start, "seconds": 0.5, "due": 0, "records": 1000, "bytes": 1_000_000,
                    "requests": 10, "errors": 0, "lag": 0, "latencies": {"latency": latency}})
            })
            .collect();
        let memory: Vec<Value> = (0..4)
            .map(|index| {
                json!({"start_s": f64::from(index) / 2.0, "seconds": 0.5, "cpu_s": 0.1,
                "resident_bytes": 100_000_000 + index * 10_000_000, "written_bytes": null})
            })
            .collect();
        json!({
            "format": 1, "tool": {"name": "loadgen", "version": "0.1.0", "build": "release"},
            "run": "00000000000000aa", "command": "produce",
            "command_line": ["loadgen", "produce", "--rate", params.rate.to_string(), "<&>"], "seed": 7,
            "started_at": "2026-11-21T20:00:00.000Z", "started_unix_ms": params.started_ms, "seconds": 2.0,
            "interrupted": false, "failed": false, "faults": [], "notes": {}, "settled": true, "unsettled": [],
            "host": {"name": "h", "kernel": "6.1", "cpu_model": "cpu <x>", "cores": 2, "memory_bytes": 8_000_000_000_u64},
            "broker": {"bootstrap": "127.0.0.1:9092", "cluster_id": null, "brokers": 1, "pid": null,
                "command_line": null, "build": null},
            "scenario": null, "metrics": null, "hdr": null,
            "parts": [{
                "name": "produce", "command": "produce", "start_s": 0.0, "seconds": 2.0,
                "settings": {"topic": format!("t{}", params.started_ms), "size": "fixed:1024", "rate": params.rate, "acks": "all"},
                "results": {"records": 4000, "value_bytes": gb * 1e9, "batch_bytes": gb * 1e9, "seconds": 2.0,
                    "records_per_s": params.mb_per_s * 1000.0, "value_mb_per_s": params.mb_per_s,
                    "latency_p50_ms": p99 / 4.0, "latency_p90_ms": p99 / 2.0, "latency_p99_ms": p99,
                    "latency_p99.9_ms": p99 * 2.0, "latency_max_ms": p99 * 5.0, "latency_mean_ms": p99 / 3.0,
                    "broker_cpu_s": gb * params.cpu_s_per_gb, "broker_cpu_s_per_gb": params.cpu_s_per_gb,
                    "broker_resident_mb_max": 130.0, "client_cpu_s_per_gb": 0.3, "topic": "t"},
                "latencies": [{"name": "latency", "from": "sending", "to": "acknowledgement", "count": 2000,
                    "min_ms": 0.1, "mean_ms": p99 / 3.0, "max_ms": p99 * 5.0, "stdev_ms": 1.0,
                    "spectrum": [[0.0, 0.1], [50.0, p99 / 4.0], [90.0, p99 / 2.0], [99.0, p99], [99.9, p99 * 2.0], [100.0, p99 * 5.0]]}],
                "intervals": intervals
            }],
            "usage": {"client": {"source": "proc", "cpu_s": 0.1},
                "broker": {"source": "proc", "cpu_s": gb * params.cpu_s_per_gb, "resident_bytes_max": 130_000_000,
                    "written_bytes": gb * 2e9, "read_bytes": null, "intervals": memory}}
        })
    }

    pub(crate) fn run(label: &str, params: RunParams) -> Run {
        run_from_json(label, &run_json(params))
    }

    pub(crate) fn run_from_json(label: &str, value: &Value) -> Run {
        let mut run: Run = RUN_FILE.parse(Path::new(label), &value.to_string()).unwrap();
        label.clone_into(&mut run.label);
        run
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::samples::{RunParams, run, run_from_json, run_json};
    use super::*;

    #[test]
    fn workload_ignores_topic_but_not_record_size() {
        let one = run("a", RunParams::default());
        let other = run("b", RunParams { started_ms: 2000, ..RunParams::default() });
        assert_eq!(one.workload(), other.workload());
        let mut larger = run_json(RunParams::default());
        larger["parts"][0]["settings"]["size"] = json!("fixed:100");
        let larger = run_from_json("c", &larger);
        assert_eq!(one.workload().differences(&larger.workload()), ["size: fixed:1024 and fixed:100"]);
    }

    #[test]
    fn difference_names_the_part_and_prints_integers() {
        let with = |replicas: Value| {
            let mut run = run_json(RunParams::default());
            let other = json!({"name": "readers", "settings": {"replicas": replicas}});
            run["parts"].as_array_mut().unwrap().push(other);
            run_from_json("a", &run).workload()
        };
        assert_eq!(with(json!(-1.0)).differences(&with(json!(30))), ["readers/replicas: -1 and 30"]);
    }

    #[test]
    fn runs_differing_only_in_rate_share_a_curve() {
        let one = run("a", RunParams { rate: 1000.0, ..RunParams::default() });
        let other = run("b", RunParams { rate: 2000.0, ..RunParams::default() });
        assert_ne!(one.workload(), other.workload());
        assert_eq!(one.curve(), other.curve());
    }

    #[test]
    fn problems_produce_warnings() {
        assert!(run("a", RunParams::default()).warnings().is_empty());
        let mut bad = run_json(RunParams::default());
        bad["failed"] = json!(true);
        bad["faults"] = json!(["3 records lost"]);
        bad["interrupted"] = json!(true);
        bad["broker"]["brokers"] = json!(3);
        bad["brokers"] = json!([{"usage": {"cpu_s": 1.0}}, {"usage": {"cpu_s": null}}, {"usage": null}]);
        bad["warnings"] = json!(["the client was a bottleneck"]);
        bad["tool"]["build"] = json!("debug");
        bad["parts"][0]["results"]["records_due"] = json!(8000);
        bad["parts"][0]["results"]["errors"] = json!(2);
        let warnings = run_from_json("a", &bad).warnings().join(" ");
        assert!(warnings.contains("only 1 of 3 brokers") && warnings.contains("a bottleneck"), "{warnings}");
        for part in ["3 records lost", "interrupted", "debug build", "4000 of 8000", "2 requests that failed"]
        {
            assert!(warnings.contains(part), "{warnings}");
        }
    }

    #[test]
    fn percentiles_are_interpolated() {
        let run = run("a", RunParams::default());
        let latency = &run.parts[0].latencies[0];
        assert_eq!(latency.at(99.0), Some(4.0));
        let between = latency.at(95.0).unwrap();
        assert!(between > 2.0 && between < 4.0, "{between}");
    }

    #[test]
    fn reads_run_file_with_null_metrics() {
        let mut sparse = run_json(RunParams::default());
        sparse["usage"]["broker"] = Value::Null;
        sparse["parts"][0]["results"]["value_mb_per_s"] = Value::Null;
        sparse["parts"][0]["latencies"][0]["spectrum"] = json!([[0.0, null], [100.0, 3.0]]);
        let run = run_from_json("a", &sparse);
        assert_eq!(run.parts[0].result("value_mb_per_s"), None);
        assert_eq!(run.parts[0].latencies[0].at(50.0), Some(3.0));
    }

    #[test]
    fn older_setting_names_match_the_same_workload() {
        let with = |settings: Value| {
            let mut run = run_json(RunParams::default());
            run["parts"][0]["settings"] = settings;
            run_from_json("a", &run).workload()
        };
        let older = with(json!({"bootstrap": "a:1", "from": "earliest"}));
        assert_eq!(older, with(json!({"server": "b:2", "from": "beginning"})));
        assert_eq!(
            older,
            with(json!({"from": "beginning", "group": null, "end_to_end": false, "groups": 1}))
        );
        assert_ne!(older, with(json!({"from": "beginning", "groups": 2})));
        assert_ne!(older, with(json!({"server": "b:2", "from": "end"})));
    }
}
