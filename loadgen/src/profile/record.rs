//! The profile file: writing it, and reading it back for `--resume`. The fields are documented in
//! `perf-reports/PROFILE_FORMAT.md`.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use serde_derive::{Deserialize, Serialize};

use super::features::{Feature, FeaturePoint};
use super::host_limits::Limits;
use super::plan::{Role, Workload};
use crate::client::ClientError;
use crate::host::Host;

const KIND: &str = "profile";

/// The format version. It is incremented when a field is removed or changes meaning.
pub(crate) const FORMAT: u32 = 1;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Profile {
    pub(crate) kind: String,
    pub(crate) format: u32,
    pub(crate) tool: Tool,
    pub(crate) command_line: Vec<String>,
    pub(crate) started_at: String,
    pub(crate) started_unix_ms: u64,
    pub(crate) notes: BTreeMap<String, String>,
    pub(crate) host: Host,
    pub(crate) broker: Broker,
    pub(crate) clients_on_host: bool,
    pub(crate) extent: Extent,
    pub(crate) limits: Limits,
    pub(crate) series: Vec<Series>,
    pub(crate) points: Vec<Point>,
    #[serde(default)]
    pub(crate) features: Vec<FeaturePoint>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Tool {
    pub(crate) name: String,
    pub(crate) version: String,
    pub(crate) build: String,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Broker {
    pub(crate) name: String,
    pub(crate) cores: f64,
    /// Kafka's name for the security protocol that the clients used.
    #[serde(default = "plaintext")]
    pub(crate) protocol: String,
}

fn plaintext() -> String {
    "PLAINTEXT".to_owned()
}

/// The planned scope of a profile.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Extent {
    pub(crate) size: String,
    pub(crate) rounds: u32,
    pub(crate) seconds: f64,
    /// The planned number of points, including those of features. An incomplete profile contains fewer.
    pub(crate) points: usize,
    #[serde(default)]
    pub(crate) features: Vec<Feature>,
}

/// The parameters shared by all points of one workload.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Series {
    pub(crate) name: String,
    pub(crate) record_bytes: usize,
    pub(crate) batch_bytes: usize,
    pub(crate) linger_ms: f64,
    pub(crate) partitions: u32,
    pub(crate) readers: u32,
    /// Client threads. Together with `in_flight`, the highest concurrency that came close to the best
    /// throughput.
    pub(crate) threads: usize,
    pub(crate) in_flight: usize,
    /// Whether throughput stopped improving with higher concurrency.
    pub(crate) saturates: bool,
    /// The best throughput found by the saturation search.
    pub(crate) flat_out_records_per_s: f64,
    /// Client threads used in open loops.
    pub(crate) open_threads: usize,
    /// The acknowledged throughput of an overloaded open loop, or `None` if the series has no open-loop
    /// points. It is measured separately because generating each record on schedule costs more client CPU
    /// than sending prebuilt batches.
    pub(crate) open_records_per_s: Option<f64>,
}

/// Traffic totals in one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Traffic {
    pub(crate) bytes: u64,
    pub(crate) records: u64,
    pub(crate) batches: u64,
    pub(crate) requests: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Point {
    pub(crate) name: String,
    /// The case name, shared by all rounds of the same measurement.
    pub(crate) case: String,
    pub(crate) series: String,
    pub(crate) role: String,
    /// The offered load as a fraction of `open_records_per_s`, or `None` at maximum throughput.
    pub(crate) load: Option<f64>,
    pub(crate) start_s: f64,
    #[serde(flatten)]
    pub(crate) measured: Measurement,
    pub(crate) saturated: bool,
    pub(crate) record_bytes: usize,
    pub(crate) partitions: u32,
}

/// The results of one measurement.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Measurement {
    pub(crate) seconds: f64,
    pub(crate) written: Traffic,
    pub(crate) read: Traffic,
    pub(crate) broker: BrokerUsage,
    pub(crate) clients_cpu_s: f64,
    pub(crate) host_cpu_s: Option<f64>,
    pub(crate) latency_ms: Option<Percentiles>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct BrokerUsage {
    pub(crate) cpu_s: f64,
    pub(crate) resident_bytes_max: u64,
    pub(crate) written_bytes: Option<u64>,
    pub(crate) read_bytes: Option<u64>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Percentiles {
    pub(crate) p50: f64,
    pub(crate) p99: f64,
    #[serde(rename = "p99.9")]
    pub(crate) p999: f64,
}

impl Role {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Calibration => "calibration",
            Self::HeldOut => "held_out",
        }
    }
}

impl Measurement {
    /// Returns the produce throughput, or the consume throughput if nothing was produced.
    pub(crate) fn records_per_s(&self) -> f64 {
        let traffic = if self.written.records > 0 { self.written } else { self.read };
        traffic.records as f64 / self.seconds
    }
}

impl Tool {
    pub(crate) fn current() -> Self {
        let build = if cfg!(debug_assertions) { "debug" } else { "release" };
        Self {
            name: "loadgen".to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            build: build.to_owned(),
        }
    }
}

impl Profile {
    pub(crate) fn kind() -> String {
        KIND.to_owned()
    }

    /// Reads an existing profile in order to resume it.
    pub(crate) fn read(path: &Path) -> Result<Self, ClientError> {
        let read_error =
            |cause| ClientError::Local { context: format!("cannot read {}", path.display()), cause };
        let text = std::fs::read(path).map_err(read_error)?;
        let invalid =
            |reason: String| ClientError::Usage(format!("cannot resume {}: {reason}", path.display()));
        let value: serde_json::Value =
            serde_json::from_slice(&text).map_err(|error| invalid(format!("invalid JSON ({error})")))?;
        if value["kind"] != KIND {
            return Err(invalid("not a profile".to_owned()));
        }
        if value["format"] != FORMAT {
            return Err(invalid(format!(
                "the file has format {}, but this loadgen writes format {FORMAT}",
                value["format"]
            )));
        }
        serde_json::from_value(value).map_err(|error| invalid(error.to_string()))
    }

    /// Checks that `other` has the same tool, broker, extent and host. The error describes the first
    /// difference.
    pub(crate) fn check_resumable(&self, other: &Self) -> Result<(), String> {
        let differs = |field: &str, stored: &dyn std::fmt::Debug, current: &dyn std::fmt::Debug| {
            Err(format!("its {field} is {stored:?}, but this run has {current:?}"))
        };
        if self.tool != other.tool {
            return differs("tool", &self.tool, &other.tool);
        }
        if self.broker != other.broker {
            return differs("broker", &self.broker, &other.broker);
        }
        if self.extent != other.extent {
            return differs("extent", &self.extent, &other.extent);
        }
        if self.host != other.host {
            return differs("host", &self.host, &other.host);
        }
        Ok(())
    }

    /// Replaces the file atomically by writing a temporary file and renaming it.
    pub(crate) fn write(&self, path: &Path) -> Result<(), ClientError> {
        let write_error =
            |cause| ClientError::Local { context: format!("cannot write {}", path.display()), cause };
        let mut json =
            serde_json::to_vec_pretty(self).map_err(|error| write_error(io::Error::from(error)))?;
        json.push(b'\n');
        let mut temp_path = path.as_os_str().to_owned();
        temp_path.push(".part");
        std::fs::write(&temp_path, json).map_err(write_error)?;
        std::fs::rename(&temp_path, path).map_err(write_error)
    }

    pub(crate) fn series(&self, workload: &Workload) -> Option<&Series> {
        let name = workload.name();
        self.series.iter().find(|series| series.name == name)
    }

    pub(crate) fn point_count(&self) -> usize {
        self.points.len() + self.features.len()
    }

    pub(crate) fn has_point(&self, point: &str) -> bool {
        self.points.iter().any(|existing| existing.name == point)
    }
}
