//! The measured profile of a host and broker, as specified in `perf-reports/PROFILE_FORMAT.md`.

use std::path::Path;

use serde_derive::Deserialize;

use super::traffic::Cluster;
use super::workload::Workload;
use crate::error::ReportError;
use crate::file::FileKind;
use crate::number::median;

const PROFILE: FileKind = FileKind { name: "profile", kind: Some("profile"), format: 2 };

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Profile {
    pub(super) started_at: String,
    pub(super) host: Host,
    /// The name and version of the broker.
    pub(super) broker: String,
    /// The shards of the standalone broker.
    pub(super) shards: f64,
    pub(super) disk: Disk,
    /// The resident memory of a connected MQTT client with a persistent session.
    pub(super) mqtt_session_bytes: f64,
    pub(super) workloads: Vec<NamedWorkload>,
    pub(super) runs: Vec<Run>,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct Host {
    pub(super) cpu: String,
    pub(super) cores: f64,
}

/// The limits of the disk, measured without the broker.
#[derive(Clone, Copy, Debug, Deserialize)]
pub(super) struct Disk {
    pub(super) sync_p50_ms: f64,
    pub(super) write_bytes_per_s: f64,
    pub(super) read_bytes_per_s: f64,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct NamedWorkload {
    pub(super) name: String,
    pub(super) held_out: bool,
    #[serde(flatten)]
    pub(super) workload: Workload,
}

/// One measurement of a workload. On a cluster, the figures are the totals of all nodes.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Run {
    pub(super) workload: String,
    /// The nominal records per second, or `None` if the producers sent as fast as they could.
    pub(super) rate: Option<f64>,
    /// Whether the topic was spread over all shards.
    #[serde(default)]
    pub(super) spread: bool,
    pub(super) seconds: f64,
    pub(super) records: f64,
    pub(super) cpu_s: f64,
    pub(super) client_cpu_s: f64,
    pub(super) shard_cpu_s: Vec<f64>,
    pub(super) disk_bytes: f64,
    pub(super) bypassed_bytes: f64,
    pub(super) resident_bytes: f64,
    pub(super) p50_ms: Option<f64>,
    pub(super) p99_ms: Option<f64>,
}

/// The runs of one workload at one rate. There is at least one.
#[derive(Clone, Debug)]
pub(super) struct Case<'a> {
    pub(super) name: &'a str,
    pub(super) workload: Workload,
    pub(super) is_held_out: bool,
    /// The nodes on which the runs took place.
    pub(super) cluster: Cluster,
    pub(super) rate: Option<f64>,
    /// Whether the topic was spread in these runs.
    pub(super) is_spread: bool,
    pub(super) runs: Vec<&'a Run>,
}

impl Case<'_> {
    pub(super) fn median(&self, figure: impl Fn(&Run) -> f64) -> f64 {
        median(&self.runs.iter().map(|run| figure(run)).collect::<Vec<_>>()).unwrap_or(f64::NAN)
    }

    pub(super) fn records_per_s(&self) -> f64 {
        self.median(|run| run.records / run.seconds)
    }

    /// Returns the median and the p99 of the latency, if the client measured it.
    pub(super) fn latency_ms(&self) -> Option<(f64, f64)> {
        let (p50, p99): (Vec<f64>, Vec<f64>) =
            self.runs.iter().filter_map(|run| run.p50_ms.zip(run.p99_ms)).unzip();
        median(&p50).zip(median(&p99))
    }
}

impl Profile {
    pub(crate) fn read(path: &Path) -> Result<Self, ReportError> {
        let profile: Self = PROFILE.read(path)?;
        profile.check().map_err(|reason| {
            ReportError::invalid_input(format!("{} cannot be used: {reason}", path.display()))
        })?;
        Ok(profile)
    }

    /// Groups the runs by workload and rate. It leaves out a run that a stall has left without traffic, and
    /// one whose topic had another layout than in most runs of its case.
    pub(super) fn cases(&self) -> impl Iterator<Item = Case<'_>> {
        self.workloads.iter().flat_map(|named| {
            let is_usable =
                |run: &&Run| run.workload == named.name && run.records > 0.0 && run.disk_bytes > 0.0;
            let mut runs: Vec<&Run> = self.runs.iter().filter(is_usable).collect();
            runs.sort_by(|a, b| a.rate.unwrap_or(f64::INFINITY).total_cmp(&b.rate.unwrap_or(f64::INFINITY)));
            let nodes = named.workload.replicas;
            let cluster = Cluster { nodes, shards: if nodes > 1.0 { 1.0 } else { self.shards }, disks: 1.0 };
            let cases = runs.chunk_by(|a, b| a.rate == b.rate).map(|runs| {
                let is_spread = 2 * runs.iter().filter(|run| run.spread).count() > runs.len();
                Case {
                    name: &named.name,
                    workload: named.workload,
                    is_held_out: named.held_out,
                    cluster,
                    rate: runs[0].rate,
                    is_spread,
                    runs: runs.iter().copied().filter(|run| run.spread == is_spread).collect(),
                }
            });
            cases.collect::<Vec<_>>()
        })
    }

    pub(super) fn resident_bytes_max(&self) -> f64 {
        self.runs.iter().map(|run| run.resident_bytes).fold(0.0, f64::max)
    }

    /// Checks that the values by which the model divides are positive.
    pub(super) fn check(&self) -> Result<(), String> {
        let check = |owner: &str, fields: &[(&str, f64)]| match fields.iter().find(|field| field.1 <= 0.0) {
            Some((field, value)) => Err(format!("{field} of {owner} is {value}, but must be positive")),
            None => Ok(()),
        };
        check("the profile", &[("shards", self.shards), ("host.cores", self.host.cores)])?;
        let Disk { sync_p50_ms, write_bytes_per_s, read_bytes_per_s } = self.disk;
        check(
            "the disk",
            &[
                ("sync_p50_ms", sync_p50_ms),
                ("write_bytes_per_s", write_bytes_per_s),
                ("read_bytes_per_s", read_bytes_per_s),
            ],
        )?;
        for NamedWorkload { name, workload, .. } in &self.workloads {
            let Workload { record_bytes, producers, in_flight, partitions, consumers, replicas, .. } =
                *workload;
            let fields = [
                ("record_bytes", record_bytes),
                ("producers", producers),
                ("in_flight", in_flight),
                ("partitions", partitions),
                ("consumers", consumers),
                ("replicas", replicas),
            ];
            check(&format!("workload \"{name}\""), &fields)?;
        }
        self.runs.iter().try_for_each(|run| {
            check(
                &format!("a run of \"{}\"", run.workload),
                &[("seconds", run.seconds), ("cpu_s", run.cpu_s)],
            )
        })
    }
}
