//! Synthetic profiles for tests.
//!
//! A [`GroundTruth`] describes an imaginary broker that follows the CPU model of [`super::model`] exactly,
//! with known costs. It generates the profile that `loadgen profile` would measure for that broker,
//! optionally with noise. Tests fit a model to the profile and compare the result with the ground truth.

use serde_json::{Value, json};

use super::model::{COMMIT_S_MIN, COMMIT_S_STEP, TERMS, Traffic, term};
use super::profile::{BrokerUsage, Percentiles, Point, Profile, Role};
use super::requirements::Requirements;

/// The ground truth from which a synthetic profile is generated.
#[derive(Clone, Debug)]
pub(crate) struct GroundTruth {
    /// CPU seconds per unit of each term, indexed by [`term`].
    pub(crate) costs: [f64; TERMS],
    /// The duration of a group commit in seconds.
    pub(crate) commit_s: f64,
    /// The fraction of each core that the broker gets at saturation.
    pub(crate) usable: f64,
    /// The maximum relative error, in either direction, of each measurement.
    pub(crate) noise: f64,
    pub(crate) base_memory_bytes: f64,
    pub(crate) memory_bytes_per_partition: f64,
}

/// The parameters that the points of one series share.
#[derive(Clone, Copy, Debug)]
struct Workload {
    record_bytes: f64,
    batch_bytes: f64,
    partitions: f64,
    /// Bytes read per byte written.
    fan_out: f64,
}

impl Workload {
    fn series_name(self) -> String {
        format!("{}-{}-{}-{}", self.record_bytes, self.batch_bytes, self.partitions, self.fan_out)
    }
}

/// The number of cores of the host. The broker uses all of them.
const CORES: f64 = 2.0;
/// The duration of each point.
const SECONDS: f64 = 10.0;
/// The fraction of the host's CPU that the broker and its clients use together at saturation.
const HOST_BUSY_AT_SATURATION: f64 = 0.95;
/// Bytes written to disk per byte of ingress.
const WRITE_AMPLIFICATION: f64 = 2.0;

/// The workload of each calibration series. They vary enough to determine every cost.
const SERIES: [Workload; 9] = [
    Workload { record_bytes: 1024.0, batch_bytes: 131_072.0, partitions: 6.0, fan_out: 0.0 },
    Workload { record_bytes: 1024.0, batch_bytes: 131_072.0, partitions: 100.0, fan_out: 1.0 },
    Workload { record_bytes: 1024.0, batch_bytes: 131_072.0, partitions: 1000.0, fan_out: 0.0 },
    Workload { record_bytes: 1024.0, batch_bytes: 16_384.0, partitions: 100.0, fan_out: 0.0 },
    Workload { record_bytes: 1024.0, batch_bytes: 1024.0, partitions: 6.0, fan_out: 0.0 },
    Workload { record_bytes: 100.0, batch_bytes: 16_384.0, partitions: 6.0, fan_out: 0.0 },
    Workload { record_bytes: 100.0, batch_bytes: 100.0, partitions: 6.0, fan_out: 0.0 },
    Workload { record_bytes: 10_240.0, batch_bytes: 131_072.0, partitions: 6.0, fan_out: 2.0 },
    Workload { record_bytes: 10_240.0, batch_bytes: 10_240.0, partitions: 1000.0, fan_out: 1.0 },
];

/// The fractions of saturation at which each series has an open-loop calibration point.
const LOADS: [f64; 7] = [0.05, 0.1, 0.3, 0.5, 0.6, 0.7, 0.8];

/// Returns a ground truth with realistic costs and no noise.
pub(crate) fn truth() -> GroundTruth {
    let mut costs = [0.0; TERMS];
    costs[term::GB_WRITTEN] = 0.4;
    costs[term::MILLION_RECORDS_WRITTEN] = 0.15;
    costs[term::MILLION_BATCHES_WRITTEN] = 2.0;
    costs[term::MILLION_PRODUCE_REQUESTS] = 8.0;
    costs[term::GB_READ] = 0.2;
    costs[term::MILLION_FETCH_REQUESTS] = 5.0;
    costs[term::ELAPSED_SECONDS] = 0.01;
    costs[term::THOUSAND_PARTITION_SECONDS] = 0.02;
    costs[term::MILLION_GROUP_COMMITS] = 40.0;
    GroundTruth {
        costs,
        // About 0.25 ms. `Model::fit` tries only the durations `COMMIT_S_MIN * COMMIT_S_STEP^n`, so choosing
        // one of them lets it recover the costs exactly.
        commit_s: COMMIT_S_MIN * COMMIT_S_STEP.powi(23),
        usable: 0.5,
        noise: 0.0,
        base_memory_bytes: 50e6,
        memory_bytes_per_partition: 20e3,
    }
}

/// Returns requirements of 100 MB/s, which one node of the synthetic profile can handle.
pub(crate) fn sample_requirements() -> Requirements {
    Requirements {
        ingress_bytes_per_s: 100e6,
        fan_out: 1.0,
        queue_groups: 0.0,
        tls: false,
        cold_share: 0.0,
        record_bytes: Some(1024.0),
        batch_bytes: Some(131_072.0),
        partitions: Some(100.0),
        retention_s: 86_400.0,
        tiering: None,
        replication: 1,
        p99_ms: 50.0,
        growth: 0.0,
        years: 1.0,
        node_cores: None,
        disk_bytes: Some(20e12),
        disk_bytes_per_s: None,
        disks_max: 8,
        nic_bytes_per_s: None,
        round_trip_ms: 0.5,
        load_max: 0.7,
        spare_nodes: None,
    }
}

/// Returns a profile in which every feature was measured three times. With 128 KiB batches, they take 3, 5 and 7
/// CPU seconds per GB against a baseline of 1, and with 16 KiB batches eight times as much.
pub(crate) fn profile_with_features() -> Profile {
    let run = |cpu_s: f64| {
        let traffic = json!({"bytes": 5e8, "records": 1, "batches": 1, "requests": 1});
        json!({"written": traffic, "read": traffic, "broker": {"cpu_s": cpu_s}})
    };
    let mut points = Vec::new();
    for (feature, replicas) in [("replication", 3), ("tls", 1), ("queue", 1)] {
        for factor in [1.0, 8.0] {
            points.extend([3.0, 5.0, 7.0].map(|cpu_s| {
                json!({"feature": feature, "record_bytes": 1024, "batch_bytes": 131_072.0 / factor,
                    "replicas": replicas, "measured": run(cpu_s * factor),
                    "baseline": (feature != "queue").then(|| run(factor))})
            }));
        }
    }
    let mut light = points[0].clone();
    light["measured"] = run(1000.0);
    light["measured"]["latency_ms"] = json!({"p99": 5, "p99.9": 9});
    light["baseline"]["latency_ms"] = json!({"p99": 1, "p99.9": 9});
    points.push(light);
    Profile { features: serde_json::from_value(points.into()).unwrap(), ..truth().profile() }
}

impl GroundTruth {
    /// Generates an unthrottled point in the series `name`.
    pub(crate) fn saturated(
        &self,
        name: &str,
        record_bytes: f64,
        batch_bytes: f64,
        partitions: f64,
        fan_out: f64,
    ) -> Point {
        self.point(name, Workload { record_bytes, batch_bytes, partitions, fan_out }, 1.0)
    }

    /// Returns the CPU seconds per second that a broker with `partitions` uses without any traffic.
    pub(crate) fn idle_cores(&self, partitions: f64) -> f64 {
        self.costs[term::ELAPSED_SECONDS] + self.costs[term::THOUSAND_PARTITION_SECONDS] * partitions / 1e3
    }

    /// Returns the group commits per second on `cores` cores that each receive `requests_per_core` produce
    /// requests per second.
    ///
    /// A core alternates between committing and waiting. It waits only if no request arrived during the
    /// commit, which for Poisson arrivals has probability `exp(-requests_per_core * commit_s)`. The wait then
    /// lasts `1 / requests_per_core` on average.
    pub(crate) fn commits_per_s(&self, cores: f64, requests_per_core: f64) -> f64 {
        let mean_wait_s = (-requests_per_core * self.commit_s).exp() / requests_per_core;
        cores / (self.commit_s + mean_wait_s)
    }

    /// Generates a point at the given fraction of saturation. A load of 1 is unthrottled and has no latency.
    fn point(&self, series: &str, workload: Workload, load: f64) -> Point {
        let Workload { record_bytes, batch_bytes, partitions, fan_out } = workload;
        let name = format!("{series} at {load}");
        let costs = &self.costs;
        // Vary the batches per request, so that the fit can tell the costs of batches and requests apart.
        let batches_per_request = if partitions >= 100.0 { 4.0 } else { 1.0 };
        let fetch_bytes = 65_536.0;
        let cpu_s_per_byte_read =
            costs[term::GB_READ] / 1e9 + costs[term::MILLION_FETCH_REQUESTS] / 1e6 / fetch_bytes;
        let cpu_s_per_ingress_byte = costs[term::GB_WRITTEN] / 1e9
            + costs[term::MILLION_RECORDS_WRITTEN] / 1e6 / record_bytes
            + costs[term::MILLION_BATCHES_WRITTEN] / 1e6 / batch_bytes
            + costs[term::MILLION_PRODUCE_REQUESTS] / 1e6 / batch_bytes / batches_per_request
            + fan_out * cpu_s_per_byte_read;
        // Each partition is served by one core.
        let cores = CORES.min(partitions);
        // The CPU seconds per second at an ingress of `rate` bytes per second.
        let cores_used = |rate: f64| {
            let requests_per_core = rate / batch_bytes / batches_per_request / cores;
            rate * cpu_s_per_ingress_byte
                + self.idle_cores(partitions)
                + self.commits_per_s(cores, requests_per_core) * costs[term::MILLION_GROUP_COMMITS] / 1e6
        };
        let saturation_rate = max_rate(|rate| cores_used(rate) > self.usable * cores);
        let noise_factor = |label: &str| 1.0 + self.noise * hash_noise(&format!("{name} {label}"));
        // The rate of an open-loop point is set rather than measured, so it has no noise.
        let rate = saturation_rate * load * if load >= 1.0 { noise_factor("rate") } else { 1.0 };
        let bytes = rate * SECONDS;
        let written = Traffic {
            bytes,
            records: bytes / record_bytes,
            batches: bytes / batch_bytes,
            requests: bytes / batch_bytes / batches_per_request,
        };
        let fetched = bytes * fan_out;
        let read = Traffic {
            bytes: fetched,
            records: fetched / record_bytes,
            batches: fetched / batch_bytes,
            requests: fetched / fetch_bytes,
        };
        // An arbitrary but plausible curve: latency grows with the record size, and steeply near saturation.
        let unloaded_p99_ms = (1.0 + record_bytes / 10_240.0) * noise_factor("latency");
        let p99 = unloaded_p99_ms * (1.0 + 4.0 * load * load / (1.0 - load).max(0.01));
        Point {
            series: series.to_owned(),
            case: None,
            role: Role::Calibration,
            seconds: SECONDS,
            saturated: load >= 1.0,
            record_bytes,
            partitions,
            written,
            read,
            broker: BrokerUsage {
                cpu_s: cores_used(rate) * SECONDS * noise_factor("cpu"),
                resident_bytes_max: Some(
                    self.base_memory_bytes + self.memory_bytes_per_partition * partitions,
                ),
                written_bytes: Some(bytes * WRITE_AMPLIFICATION),
            },
            host_cpu_s: Some(HOST_BUSY_AT_SATURATION * CORES * SECONDS * load.min(1.0)),
            latency_ms: (load < 1.0).then_some(Percentiles { p99, p999: p99 * 3.0 }),
            name,
        }
    }

    /// Generates a point for a consumer that reads existing data, with no producer.
    fn read_only_point(&self, name: &str, bytes: f64, fetch_bytes: f64) -> Point {
        let workload = SERIES[0];
        let mut point = self.point(name, workload, 0.5);
        name.clone_into(&mut point.name);
        point.written = Traffic::default();
        point.read = Traffic {
            bytes,
            records: bytes / workload.record_bytes,
            batches: bytes / workload.batch_bytes,
            requests: bytes / fetch_bytes,
        };
        let cpu_s = self.costs[term::GB_READ] * bytes / 1e9
            + self.costs[term::MILLION_FETCH_REQUESTS] * point.read.requests / 1e6
            + self.idle_cores(point.partitions) * SECONDS;
        let noise_factor = 1.0 + self.noise * hash_noise(name);
        point.broker.cpu_s = cpu_s * noise_factor;
        point.broker.written_bytes = Some(0.0);
        point.latency_ms = None;
        point
    }

    /// Generates the calibration points, followed by the held-out points.
    fn points(&self) -> Vec<Point> {
        let mut points = Vec::new();
        for workload in SERIES {
            let series = workload.series_name();
            points.push(self.point(&series, workload, 1.0));
            points.extend(LOADS.iter().map(|load| self.point(&series, workload, *load)));
        }
        points.push(self.read_only_point("reading", 5e9, 1e6));
        points.push(self.read_only_point("reading little", 5e7, 4096.0));
        let mut hold_out = |mut point: Point| {
            point.role = Role::HeldOut;
            points.push(point);
        };
        // Hold out new loads of calibrated workloads, and then new workloads.
        for workload in [SERIES[0], SERIES[3], SERIES[6]] {
            for load in [0.4, 0.65] {
                hold_out(self.point(&workload.series_name(), workload, load));
            }
        }
        hold_out(self.saturated("held 4k", 4096.0, 65_536.0, 6.0, 0.0));
        hold_out(self.saturated("held 2k", 2048.0, 2048.0, 6.0, 1.0));
        hold_out(self.saturated("held 1k", 1024.0, 131_072.0, 50.0, 0.0));
        points
    }

    pub(crate) fn profile(&self) -> Profile {
        serde_json::from_value(self.json()).unwrap()
    }

    /// Returns the profile in the file format that `loadgen profile` writes.
    pub(crate) fn json(&self) -> Value {
        let traffic = |traffic: &Traffic| {
            json!({"bytes": traffic.bytes, "records": traffic.records, "batches": traffic.batches,
                "requests": traffic.requests})
        };
        let points: Vec<Value> = self
            .points()
            .iter()
            .map(|point| {
                json!({"name": point.name, "series": point.series, "start_s": 0.0, "seconds": point.seconds,
                    "role": if point.role == Role::HeldOut { "held_out" } else { "calibration" },
                    "saturated": point.saturated, "record_bytes": point.record_bytes, "partitions": point.partitions,
                    "written": traffic(&point.written), "read": traffic(&point.read),
                    "broker": {"cpu_s": point.broker.cpu_s, "resident_bytes_max": point.broker.resident_bytes_max,
                        "written_bytes": point.broker.written_bytes, "read_bytes": 0},
                    "host_cpu_s": point.host_cpu_s,
                    "latency_ms": point.latency_ms.map(|ms| json!({"p50": ms.p99 / 3.0, "p99": ms.p99, "p99.9": ms.p999}))})
            })
            .collect();
        json!({
            "kind": "profile", "format": 1, "tool": {"name": "loadgen", "version": "0.1.0", "build": "release"},
            "started_at": "2026-11-21T20:00:00.000Z",
            "host": {"name": "synthetic", "kernel": "6.1", "cpu_model": "cpu", "cores": 2, "memory_bytes": 8_000_000_000_u64},
            "broker": {"name": "synthetic 0.1.0", "cores": CORES}, "clients_on_host": true,
            "limits": {"sync_p50_ms": 0.11, "sync_p99_ms": 0.3, "syncs_per_s": 8000.0, "append_bytes_per_s": 1e9,
                "read_bytes_per_s": 2e9, "network_bytes_per_s": 4e9, "network": "loopback", "disk_bytes": 20e12},
            "points": points
        })
    }
}

/// Finds by bisection the highest rate, in bytes per second, for which `is_overloaded` is false.
fn max_rate(is_overloaded: impl Fn(f64) -> bool) -> f64 {
    let (mut low, mut high) = (1.0, 1e12);
    for _ in 0..100 {
        let middle = f64::midpoint(low, high);
        if is_overloaded(middle) { high = middle } else { low = middle }
    }
    low
}

/// Hashes a label to a deterministic value between −1 and 1.
fn hash_noise(label: &str) -> f64 {
    // FNV-1a, followed by a mixing step so that similar labels give unrelated values.
    let mut state = label.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |state, byte| {
        (state ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    state ^= state >> 29;
    state = state.wrapping_mul(0xbf58_476d_1ce4_e5b9);
    state ^= state >> 32;
    // Scale the top 53 bits to the range from 0 to 2, and shift that down by 1.
    (state >> 11) as f64 / (1_u64 << 52) as f64 - 1.0
}
