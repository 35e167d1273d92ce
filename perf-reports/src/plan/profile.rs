//! The measured profile of a host and broker, as specified in `perf-reports/PROFILE_FORMAT.md` (format 1).

use std::path::Path;

use serde_derive::Deserialize;

use super::model::{Traffic, Work};
use crate::error::ReportError;
use crate::file::FileKind;
use crate::run::{Host, Tool};

const PROFILE: FileKind = FileKind { name: "profile", kind: Some("profile"), format: 1 };

#[derive(Debug, Deserialize)]
pub(crate) struct Profile {
    pub(crate) tool: Tool,
    pub(crate) started_at: String,
    pub(crate) host: Host,
    pub(crate) broker: ProfiledBroker,
    /// Whether the clients ran on the broker's host and competed with it for CPU.
    pub(crate) clients_on_host: bool,
    pub(crate) limits: Limits,
    pub(crate) points: Vec<Point>,
    #[serde(default)]
    pub(crate) features: Vec<FeaturePoint>,
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct ProfiledBroker {
    pub(crate) name: String,
    pub(crate) cores: f64,
    /// Kafka's name for the security protocol of the points.
    #[serde(default)]
    pub(crate) protocol: String,
}

/// The host's raw disk and network limits, measured without the broker.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Limits {
    #[serde(default)]
    pub(crate) sync_p50_ms: Option<f64>,
    pub(crate) append_bytes_per_s: f64,
    pub(crate) read_bytes_per_s: f64,
    pub(crate) network_bytes_per_s: f64,
    pub(crate) network: Network,
}

/// The interface over which the network was measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Network {
    Loopback,
    Nic,
}

/// Whether a point is used to fit the model or only to validate it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Role {
    Calibration,
    HeldOut,
}

/// One measurement run.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Point {
    pub(crate) name: String,
    /// The name shared by repetitions of the same measurement.
    #[serde(default)]
    pub(crate) case: Option<String>,
    /// The name shared by points that differ only in load.
    pub(crate) series: String,
    pub(crate) role: Role,
    pub(crate) seconds: f64,
    /// Whether the point was unthrottled. `Model::is_saturated` also checks that the broker was the limit.
    pub(crate) saturated: bool,
    pub(crate) record_bytes: f64,
    pub(crate) partitions: f64,
    pub(crate) written: Traffic,
    pub(crate) read: Traffic,
    pub(crate) broker: BrokerUsage,
    /// The CPU time of all processes on the host.
    #[serde(default)]
    pub(crate) host_cpu_s: Option<f64>,
    /// The produce latency. Only open-loop points have one.
    #[serde(default)]
    pub(crate) latency_ms: Option<Percentiles>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Feature {
    Replication,
    Tls,
    Queue,
    #[serde(other)]
    Unknown,
}

/// A run with a feature and, except for queues, the same run without it.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct FeaturePoint {
    pub(crate) feature: Feature,
    pub(crate) record_bytes: f64,
    pub(crate) batch_bytes: f64,
    pub(crate) replicas: f64,
    pub(crate) baseline: Option<Measurement>,
    pub(crate) measured: Measurement,
}

/// One run of a feature point. On a cluster, the usage is the total of all nodes.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Measurement {
    pub(crate) written: Traffic,
    pub(crate) read: Traffic,
    pub(crate) broker: BrokerUsage,
    pub(crate) latency_ms: Option<Percentiles>,
}

/// The resources that the broker process used.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct BrokerUsage {
    pub(crate) cpu_s: f64,
    #[serde(default)]
    pub(crate) resident_bytes_max: Option<f64>,
    /// Bytes written to disk.
    #[serde(default)]
    pub(crate) written_bytes: Option<f64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
pub(crate) struct Percentiles {
    pub(crate) p99: f64,
    #[serde(rename = "p99.9")]
    pub(crate) p999: f64,
}

impl Profile {
    pub(crate) fn read(path: &Path) -> Result<Self, ReportError> {
        let profile: Self = PROFILE.read(path)?;
        profile.check().map_err(|reason| {
            ReportError::invalid_input(format!("{} cannot be used: {reason}", path.display()))
        })?;
        Ok(profile)
    }

    /// Validates the invariants that the model relies on.
    fn check(&self) -> Result<(), String> {
        let limits = &self.limits;
        for (name, value) in [
            ("broker.cores", self.broker.cores),
            ("limits.append_bytes_per_s", limits.append_bytes_per_s),
            ("limits.read_bytes_per_s", limits.read_bytes_per_s),
            ("limits.network_bytes_per_s", limits.network_bytes_per_s),
        ] {
            check_positive(name, value)?;
        }
        for point in &self.features {
            check_positive("record_bytes of a feature point", point.record_bytes)?;
            check_positive("batch_bytes of a feature point", point.batch_bytes)?;
        }
        for point in &self.points {
            let name = |field: &str| format!("{field} of point \"{}\"", point.name);
            check_positive(&name("seconds"), point.seconds)?;
            check_positive(&name("broker.cpu_s"), point.broker.cpu_s)?;
            check_positive(&name("record_bytes"), point.record_bytes)?;
            check_positive(&name("partitions"), point.partitions)?;
            check_positive(
                &name("the sum of bytes written and read"),
                point.written.bytes + point.read.bytes,
            )?;
            for traffic in [&point.written, &point.read] {
                let counts = [traffic.records, traffic.batches, traffic.requests];
                let is_valid = if traffic.bytes > 0.0 {
                    counts.iter().all(|count| *count > 0.0)
                } else {
                    traffic.bytes == 0.0 && counts.iter().all(|count| *count >= 0.0)
                };
                if !is_valid {
                    return Err(format!(
                        "point \"{}\" has bytes without records, or a negative count",
                        point.name
                    ));
                }
            }
            if let Some(latency) = point.latency_ms {
                check_positive(&name("latency_ms.p99"), latency.p99)?;
                if latency.p999 < latency.p99 {
                    return Err(format!("point \"{}\" has p99.9 below p99", point.name));
                }
            }
        }
        Ok(())
    }

    pub(crate) fn features(&self, feature: Feature) -> impl Iterator<Item = &FeaturePoint> {
        self.features.iter().filter(move |point| point.feature == feature)
    }

    /// Returns the points with the given role.
    pub(crate) fn points(&self, role: Role) -> Vec<&Point> {
        self.points.iter().filter(|point| point.role == role).collect()
    }
}

impl Point {
    /// Returns the work done in this run by a broker with `cores` cores.
    pub(crate) fn work(&self, cores: f64) -> Work {
        let Self { written, read, seconds, partitions, .. } = *self;
        Work { written, read, seconds, partitions, cores, extra_cpu_s: 0.0 }
    }

    /// Returns the case name, which repeated measurements of the same workload share.
    pub(crate) fn case(&self) -> &str {
        self.case.as_deref().unwrap_or(&self.name)
    }

    /// Returns the average size of the written batches, or of the read batches if nothing was written.
    pub(crate) fn batch_bytes(&self) -> f64 {
        let traffic = if self.written.bytes > 0.0 { self.written } else { self.read };
        traffic.bytes / traffic.batches
    }

    /// Returns the bytes read per byte written, or `None` if nothing was written.
    pub(crate) fn fan_out(&self) -> Option<f64> {
        (self.written.bytes > 0.0).then(|| self.read.bytes / self.written.bytes)
    }
}

fn check_positive(name: &str, value: f64) -> Result<(), String> {
    if value.is_finite() && value > 0.0 {
        Ok(())
    } else {
        Err(format!("{name} must be positive, but is {value}"))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::plan::samples::truth;

    fn read(value: &Value) -> Result<Profile, String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("profile.json");
        std::fs::write(&path, value.to_string()).unwrap();
        Profile::read(&path).map_err(|error| error.to_string())
    }

    #[test]
    fn reads_a_valid_profile() {
        let profile = read(&truth().json()).unwrap();
        assert!(profile.points.len() > 10);
        assert_eq!(profile.limits.network, Network::Loopback);
    }

    #[test]
    fn invalid_points_are_reported_by_name() {
        for (field, value) in [("seconds", json!(0)), ("record_bytes", json!(-1)), ("partitions", json!(0))] {
            let mut bad = truth().json();
            bad["points"][3][field] = value;
            let name = bad["points"][3]["name"].as_str().unwrap().to_owned();
            let message = read(&bad).unwrap_err();
            assert!(message.contains(field) && message.contains(&name), "{message}");
        }
        let mut bad = truth().json();
        bad["points"][0]["written"]["requests"] = json!(0);
        assert!(read(&bad).unwrap_err().contains("bytes without records"));
    }

    #[test]
    fn run_file_is_rejected_as_profile() {
        let message = read(&json!({"format": 1, "parts": []})).unwrap_err();
        assert!(message.contains("no `kind` of \"profile\""), "{message}");
    }
}
