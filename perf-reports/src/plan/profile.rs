//! The measurements to which the model is fitted, and the reader of profiles (`perf-reports/PROFILE_FORMAT.md`).

use std::path::Path;

use serde_derive::Deserialize;

use super::traffic::Cluster;
use super::trial;
use super::workload::{Load, Protocol, Workload};
use crate::error::ReportError;
use crate::file::FileKind;
use crate::limits::FILE_BYTES_MAX;
use crate::number::median;

const PROFILE: FileKind = FileKind { name: "profile", kind: Some("profile"), format: 2 };

/// The measurements of a run file or a profile.
#[derive(Clone, Debug, Default)]
pub(crate) struct Profile {
    /// Names the broker, the machines and the time.
    pub(super) description: String,
    pub(super) disk: Disk,
    /// The resident memory of a connected MQTT client with a persistent session.
    pub(super) mqtt_session_bytes: f64,
    /// The highest resident memory of a node, divided by its shards.
    pub(super) shard_resident_bytes: f64,
    pub(super) cases: Vec<Case>,
    /// The reasons to trust the measurements less.
    pub(super) warnings: Vec<String>,
}

/// The limits of one disk, as far as they were measured without the broker.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
pub(super) struct Disk {
    pub(super) sync_p50_ms: Option<f64>,
    pub(super) write_bytes_per_s: Option<f64>,
    pub(super) read_bytes_per_s: Option<f64>,
}

/// Loads that ran together, and their measurements. There is at least one of each.
#[derive(Clone, Debug)]
pub(super) struct Case {
    pub(super) name: String,
    /// The loads, whose rates are their fractions of the total.
    pub(super) mix: Vec<Load>,
    /// Whether the producers sent as fast as they could. The case then has one load.
    pub(super) is_saturated: bool,
    pub(super) is_held_out: bool,
    pub(super) cluster: Cluster,
    pub(super) samples: Vec<Sample>,
}

/// One measurement of a case. The figures are the totals of all nodes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) records_per_s: f64,
    pub(super) cpu_cores: f64,
    pub(super) client_cores: f64,
    /// The disk writes, as if no batch had bypassed the commit log.
    pub(super) disk_bytes_per_s: Option<f64>,
}

impl Case {
    /// Returns the first workload, which has the protocol and the client of all.
    pub(super) fn workload(&self) -> &Workload {
        &self.mix[0].workload
    }

    pub(super) fn records_per_s(&self) -> f64 {
        median(&self.samples.iter().map(|sample| sample.records_per_s).collect::<Vec<_>>()).unwrap_or(0.0)
    }

    /// Returns the loads at their median rate.
    pub(super) fn loads(&self) -> Vec<Load> {
        let total = self.records_per_s();
        self.mix.iter().map(|load| Load { records_per_s: load.records_per_s * total, ..*load }).collect()
    }

    /// Returns a figure of each sample that has it, scaled to the median rate.
    pub(super) fn values(&self, figure: impl Fn(&Sample) -> Option<f64>) -> Vec<f64> {
        let rate = self.records_per_s();
        self.samples.iter().filter_map(|sample| Some(figure(sample)? * rate / sample.records_per_s)).collect()
    }

    /// Returns the median of [`Case::values`], or 0 if there are none.
    pub(super) fn measured(&self, figure: impl Fn(&Sample) -> Option<f64>) -> f64 {
        median(&self.values(figure)).unwrap_or(0.0)
    }
}

impl Profile {
    /// Reads a run file of loadgen or a profile.
    pub(crate) fn read(path: &Path) -> Result<Self, ReportError> {
        let text = wire_text::read_to_string(path, FILE_BYTES_MAX)
            .map_err(|cause| ReportError::reading(path, cause))?;
        Self::parse(path, &text)
    }

    pub(super) fn parse(path: &Path, text: &str) -> Result<Self, ReportError> {
        let profile = match PROFILE.parse::<ProfileFile>(path, text) {
            Err(ReportError::Kind { .. }) => trial::RUN_FILE.parse::<trial::RunFile>(path, text)?.profile(),
            file => file?.profile(),
        };
        profile.and_then(Self::checked).map_err(|reason| {
            ReportError::invalid_input(format!("{} cannot be used: {reason}", path.display()))
        })
    }

    /// Returns the cases of a protocol to which the model is fitted.
    pub(super) fn fitted(&self, protocol: Protocol) -> Vec<&Case> {
        self.cases.iter().filter(|case| !case.is_held_out && case.workload().protocol == protocol).collect()
    }

    /// Adds a case, or else its samples to the case that it repeats.
    pub(super) fn add(&mut self, case: Case) {
        let is_same = |other: &&mut Case| {
            let (first, second) = (other.records_per_s(), case.records_per_s());
            (&other.name, other.is_saturated, other.mix.len())
                == (&case.name, case.is_saturated, case.mix.len())
                && other.mix.iter().zip(&case.mix).all(|(a, b)| {
                    let record_bytes = b.workload.record_bytes;
                    trial::is_similar(a.workload.record_bytes, record_bytes)
                        && Workload { record_bytes, ..a.workload } == b.workload
                })
                && (case.is_saturated || trial::is_similar(first, second))
        };
        match self.cases.iter_mut().find(is_same) {
            Some(other) => other.samples.extend(case.samples),
            None => self.cases.push(case),
        }
    }

    /// Checks that the values by which the model divides are positive.
    fn checked(self) -> Result<Self, String> {
        let check = |owner: &str, fields: &[(&str, f64)], min: f64| match fields
            .iter()
            .find(|field| !field.1.is_finite() || field.1 < min)
        {
            Some((field, value)) => Err(format!("{field} of {owner} cannot be {value}")),
            None => Ok(()),
        };
        let Disk { sync_p50_ms, write_bytes_per_s, read_bytes_per_s } = self.disk;
        let disk = [
            ("sync_p50_ms", sync_p50_ms),
            ("write_bytes_per_s", write_bytes_per_s),
            ("read_bytes_per_s", read_bytes_per_s),
        ];
        check("the disk", &disk.map(|(name, value)| (name, value.unwrap_or(1.0))), f64::MIN_POSITIVE)?;
        for case in &self.cases {
            let owner = format!("\"{}\"", case.name);
            check(&owner, &[("shards", case.cluster.shards), ("cores", case.cluster.cores())], 1.0)?;
            for Load { workload, .. } in &case.mix {
                let counts = [
                    ("record_bytes", workload.record_bytes),
                    ("topics", workload.topics),
                    ("producers", workload.producers),
                    ("in_flight", workload.in_flight),
                    ("partitions", workload.partitions),
                    ("consumers", workload.consumers),
                    ("replicas", workload.replicas),
                ];
                check(&owner, &counts, 1.0)?;
            }
            for sample in &case.samples {
                let figures = [("the rate", sample.records_per_s), ("the CPU time", sample.cpu_cores)];
                check(&owner, &figures, f64::MIN_POSITIVE)?;
            }
        }
        Ok(self)
    }
}

#[derive(Deserialize)]
struct ProfileFile {
    started_at: String,
    host: Host,
    broker: String,
    shards: f64,
    disk: Disk,
    mqtt_session_bytes: f64,
    workloads: Vec<NamedWorkload>,
    runs: Vec<Run>,
}

#[derive(Deserialize)]
struct Host {
    cpu: String,
    cores: f64,
}

#[derive(Deserialize)]
struct NamedWorkload {
    name: String,
    held_out: bool,
    #[serde(flatten)]
    workload: Workload,
}

#[derive(Deserialize)]
struct Run {
    workload: String,
    /// The nominal records per second, or `None` if the producers sent as fast as they could.
    rate: Option<f64>,
    seconds: f64,
    records: f64,
    cpu_s: f64,
    client_cpu_s: f64,
    disk_bytes: f64,
    bypassed_bytes: f64,
    resident_bytes: f64,
}

impl ProfileFile {
    /// Groups the runs by workload and rate. It leaves out a run that a stall has left without traffic.
    fn profile(self) -> Result<Profile, String> {
        let mut cases = Vec::new();
        for NamedWorkload { name, held_out, workload } in &self.workloads {
            let is_usable = |run: &&Run| run.workload == *name && run.records > 0.0 && run.disk_bytes > 0.0;
            let mut runs: Vec<&Run> = self.runs.iter().filter(is_usable).collect();
            runs.sort_by(|a, b| a.rate.unwrap_or(f64::INFINITY).total_cmp(&b.rate.unwrap_or(f64::INFINITY)));
            let (nodes, cores) = (workload.replicas, self.host.cores);
            let cluster = Cluster::new(nodes, if nodes > 1.0 { 1.0 } else { self.shards });
            let sample = |run: &&Run| Sample {
                records_per_s: run.records / run.seconds,
                cpu_cores: run.cpu_s / run.seconds,
                client_cores: run.client_cpu_s / run.seconds,
                disk_bytes_per_s: Some((run.disk_bytes + run.bypassed_bytes) / run.seconds),
            };
            cases.extend(runs.chunk_by(|a, b| a.rate == b.rate).map(|runs| Case {
                name: name.clone(),
                mix: vec![Load { workload: *workload, records_per_s: 1.0 }],
                is_saturated: runs[0].rate.is_none(),
                is_held_out: *held_out,
                cluster: Cluster { shared_cores: Some(cores), client_cores: cores, ..cluster },
                samples: runs.iter().map(sample).collect(),
            }));
        }
        if cases.is_empty() {
            return Err("it has no runs; resume its recording".to_owned());
        }
        let Self { broker, shards, host: Host { cpu, .. }, started_at, .. } = &self;
        Ok(Profile {
            description: format!("{broker} on {shards} cores of {cpu}, recorded {started_at}"),
            disk: self.disk,
            mqtt_session_bytes: self.mqtt_session_bytes,
            shard_resident_bytes: self.runs.iter().map(|run| run.resident_bytes).fold(0.0, f64::max) / shards,
            cases,
            warnings: Vec::new(),
        })
    }
}
