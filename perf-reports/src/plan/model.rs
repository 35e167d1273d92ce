//! Predicts CPU time, disk writes and the saturation rate of a workload from its [`Traffic`].
//!
//! Each resource costs a non-negative weighted sum of the traffic. The weights are fitted for each protocol, and
//! replication, TLS and share groups add their own. `perf-reports/PROFILE_FORMAT.md` explains the model.

use super::fit::Weights;
use super::profile::{Case, Disk, Profile, Run};
use super::traffic::{Cluster, Pace, Traffic};
use super::workload::{Client, Protocol, Workload};

/// The use of a shard at which the broker spreads its topic.
const SPREAD_SHARD_CORES: f64 = 0.8;

/// The durations of a round that the fit tries: from 20 µs to about 20 ms, in steps of 15%.
const ROUND_S_MIN: f64 = 20e-6;
const ROUND_S_FACTOR: f64 = 1.15;
const ROUND_S_STEPS: i32 = 50;

/// A request and its response keep at most a sending and a receiving thread busy.
const CORES_PER_REQUEST: f64 = 2.0;

/// The pessimistic gain in throughput for each doubling of the cores beyond the profiled count. It is an
/// assumption, because a profile cannot measure it.
pub(super) const GAIN_PER_DOUBLING: f64 = 1.6;

const CPU_TERMS: [&str; 9] = [
    "cores per node",
    "s per GB stored",
    "µs per record stored",
    "µs per batch",
    "µs per receive",
    "µs per commit",
    "s per GB sent",
    "µs per send",
    "µs per delivery",
];
const DISK_TERMS: [&str; 5] = [
    "MB/s per node",
    "per byte stored",
    "bytes per record stored",
    "bytes per delivery",
    "per byte of padding",
];
const FEATURE_TERMS: [&str; 3] = ["s per GB", "µs per batch", "µs per commit"];
const LIMIT_TERMS: [&str; 4] =
    ["ms per round trip", "weight of a shard", "weight of the disk", "weight of the cores"];

/// The resource that takes the largest part of a record's time at saturation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Limit {
    /// The requests in flight wait for their round trips.
    InFlight,
    Shard,
    Disk,
    /// All cores of the broker.
    Cores,
    /// The cores of the clients.
    Clients,
}

impl Limit {
    const ALL: [Self; 5] = [Self::InFlight, Self::Shard, Self::Disk, Self::Cores, Self::Clients];

    /// Returns whether more producers are the remedy for this limit.
    pub(super) fn is_of_producers(self) -> bool {
        matches!(self, Self::InFlight | Self::Clients)
    }

    pub(super) fn label(self) -> &'static str {
        match self {
            Self::InFlight => "requests in flight",
            Self::Shard => "shard CPU",
            Self::Disk => "disk",
            Self::Cores => "broker CPU",
            Self::Clients => "client CPU",
        }
    }
}

/// The hardware behind a [`Cluster`], and where its clients run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Hardware {
    /// The cores of all nodes.
    pub(super) broker_cores: f64,
    /// The cores of all clients. They are the broker's cores on the profiled host, and unlimited in a plan.
    pub(super) client_cores: f64,
    /// The write throughput of all disks.
    pub(super) disk_bytes_per_s: f64,
    pub(super) round_trip_s: f64,
    /// The cores of a node up to which its throughput grows linearly.
    pub(super) linear_cores: f64,
}

impl Hardware {
    /// Returns the factor by which CPU time grows when this many cores of one node work in parallel.
    pub(super) fn scaling_loss(&self, cores: f64) -> f64 {
        (2.0 / GAIN_PER_DOUBLING).powf((cores / self.linear_cores).log2().max(0.0))
    }
}

/// The resources that all nodes use at a steady rate.
#[derive(Clone, Copy, Debug)]
pub(super) struct Usage {
    pub(super) cpu_cores: f64,
    pub(super) disk_bytes_per_s: f64,
    /// The rate at which the logs of the leaders grow.
    pub(super) stored_bytes_per_s: f64,
    /// The shards that commit.
    pub(super) shards: f64,
    /// Whether the load makes the broker spread a packed topic.
    pub(super) is_spread: bool,
}

/// The highest throughput of a workload.
#[derive(Clone, Copy, Debug)]
pub(super) struct Saturation {
    pub(super) records_per_s: f64,
    pub(super) limit: Limit,
    /// The fraction of a record's time that is due to the limits of the producers.
    pub(super) producer_share: f64,
}

/// The fitted parameters of a profile.
#[derive(Debug)]
pub(crate) struct Model {
    /// Indexed by [`Protocol`].
    protocols: Vec<ProtocolCosts>,
    /// Indexed by [`Feature`].
    features: [FeatureCosts; 3],
    pub(super) disk: Disk,
    /// The machine on which the profile was recorded.
    pub(super) host: Hardware,
}

#[derive(Debug, Default)]
struct ProtocolCosts {
    round_s: f64,
    cpu: Weights<9>,
    /// The part of `cpu` that runs on the shards that commit, and not on other shards or in the kernel's workers.
    shard_cpu: Weights<9>,
    disk: Weights<5>,
    clients: Vec<(Client, Weights<9>)>,
    limits: Weights<4>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Feature {
    Replication,
    Tls,
    ShareGroups,
}

/// The costs that a feature adds to those of its protocol.
#[derive(Debug, Default)]
struct FeatureCosts {
    cpu: Weights<3>,
    /// Bytes per commit, beyond the copies that followers write.
    disk: Weights<1>,
}

/// The CPU seconds and the disk bytes of some traffic.
struct Cost {
    cpu_s: f64,
    /// The CPU time of one shard that commits.
    shard_s: f64,
    disk_bytes: f64,
}

impl Model {
    /// Predicts the resources that a workload uses at a rate below its saturation.
    pub(super) fn usage(&self, workload: &Workload, cluster: Cluster, records_per_s: f64) -> Usage {
        let pace = Pace::Steady { records_per_s, round_s: self.costs(workload).round_s };
        let packed = Traffic::new(workload, cluster, pace, false);
        let is_saturated = self.cost(workload, &packed, cluster.nodes).shard_s >= SPREAD_SHARD_CORES;
        let traffic = Traffic::new(workload, cluster, pace, is_saturated);
        let cost = self.cost(workload, &traffic, cluster.nodes);
        // AMQP and MQTT store metadata with each message. It is written to the commit log and to a segment.
        let metadata = Traffic {
            stored_records: traffic.stored_records,
            deliveries: traffic.deliveries,
            ..Traffic::default()
        };
        let metadata_bytes = match workload.protocol {
            Protocol::Kafka => 0.0,
            Protocol::Amqp | Protocol::Mqtt => {
                self.costs(workload).disk.apply(disk_terms(&metadata, 0.0)) / 2.0
            }
        };
        Usage {
            stored_bytes_per_s: traffic.stored_bytes + metadata_bytes,
            cpu_cores: cost.cpu_s,
            disk_bytes_per_s: cost.disk_bytes,
            shards: traffic.shards,
            is_spread: traffic.shards > packed.shards,
        }
    }

    /// Predicts the throughput of producers that send as fast as they can.
    pub(super) fn saturation(
        &self,
        workload: &Workload,
        cluster: Cluster,
        hardware: &Hardware,
    ) -> Saturation {
        let [round_trip_ms, shard_weight, disk_weight, cores_weight] = self.costs(workload).limits.0;
        let network_ms = hardware.round_trip_s * 1e3;
        let predict = |is_spread| {
            let traffic = Traffic::new(workload, cluster, Pace::Saturated, is_spread);
            let demands = self.demands(workload, &traffic, cluster, hardware);
            // The fitted weights allow for overlap, but no resource can work for more than all of the time.
            let weightings = [
                [round_trip_ms + network_ms, shard_weight, disk_weight, cores_weight, cores_weight],
                [self.disk.sync_p50_ms + network_ms, 0.0, 0.0, 0.0, 0.0],
                [0.0, 1.0, 0.0, 0.0, 0.0],
                [0.0, 0.0, 1.0, 0.0, 0.0],
                [0.0, 0.0, 0.0, 1.0, 1.0],
            ];
            let total = |seconds: &[f64; 5]| seconds.iter().sum::<f64>();
            let mut seconds = (weightings.into_iter())
                .map(|weights| std::array::from_fn(|index| weights[index] * demands[index]))
                .max_by(|a, b| total(a).total_cmp(&total(b)))
                .unwrap_or_default();
            // If the requests in flight leave cores idle, more cores are no remedy.
            if CORES_PER_REQUEST * traffic.window < hardware.broker_cores {
                seconds[Limit::InFlight as usize] += std::mem::take(&mut seconds[Limit::Cores as usize]);
            }
            let total_s = total(&seconds);
            let parts = Limit::ALL.into_iter().zip(seconds);
            let producers_s: f64 = parts.filter(|part| part.0.is_of_producers()).map(|part| part.1).sum();
            let (limit, producer_share) = (largest(seconds), producers_s / total_s);
            (Saturation { records_per_s: 1.0 / total_s, limit, producer_share }, demands[1] / total_s)
        };
        match predict(false) {
            (_, shard_cores) if shard_cores >= SPREAD_SHARD_CORES => predict(true).0,
            (packed, _) => packed,
        }
    }

    /// Returns what one record needs of each [`Limit`] at saturation: thousands of round trips, and then seconds.
    fn demands(
        &self,
        workload: &Workload,
        traffic: &Traffic,
        cluster: Cluster,
        hardware: &Hardware,
    ) -> [f64; 5] {
        let cost = self.cost(workload, traffic, 0.0);
        let client = self.costs(workload).clients.iter().find(|(client, _)| *client == workload.client);
        let client_s = client.map_or(0.0, |(_, weights)| weights.apply(cpu_terms(traffic, 0.0)));
        // A replicated write takes a second round trip, to the followers.
        let round_trips = traffic.requests / traffic.window * workload.replicas.min(2.0);
        let parallel_s = |cpu_s: f64, cores: f64| cpu_s * hardware.scaling_loss(cores / cluster.nodes);
        let cores = hardware.broker_cores.min(CORES_PER_REQUEST * traffic.window);
        [
            round_trips / 1e3,
            parallel_s(cost.shard_s, traffic.shards),
            cost.disk_bytes / hardware.disk_bytes_per_s,
            parallel_s(cost.cpu_s / cores, cores),
            client_s / hardware.client_cores.min(CORES_PER_REQUEST * workload.producers),
        ]
    }

    /// Returns the cost of `traffic`, and of running `nodes` for a second.
    fn cost(&self, workload: &Workload, traffic: &Traffic, nodes: f64) -> Cost {
        let costs = self.costs(workload);
        let (mut added_s, mut added_bytes) = (0.0, 0.0);
        for (feature, feature_costs) in Feature::ALL.into_iter().zip(&self.features) {
            added_s += feature_costs.cpu.apply(feature.terms(workload, traffic));
            added_bytes += feature_costs.disk.apply([feature.amount(workload) * traffic.commits]);
        }
        let cpu_s = costs.cpu.apply(cpu_terms(traffic, nodes));
        let shard_share = (costs.shard_cpu.apply(cpu_terms(traffic, nodes)) / cpu_s).min(1.0);
        Cost {
            cpu_s: cpu_s + added_s,
            shard_s: (cpu_s + added_s) * shard_share / traffic.shards,
            disk_bytes: costs.disk.apply(disk_terms(traffic, nodes / workload.replicas)) * workload.replicas
                + added_bytes,
        }
    }

    fn costs(&self, workload: &Workload) -> &ProtocolCosts {
        &self.protocols[workload.protocol as usize]
    }

    /// Fits the model to the calibration workloads of a profile.
    ///
    /// # Errors
    /// Fails if a protocol or a feature has no runs.
    pub(super) fn fit(profile: &Profile) -> Result<Self, String> {
        let incomplete = |part: &str| format!("it lacks runs of {part}; resume its recording");
        let cases: Vec<Case<'_>> = profile.cases().filter(|case| !case.is_held_out).collect();
        let cores = profile.host.cores;
        let disk_bytes_per_s = profile.disk.write_bytes_per_s;
        let host = Hardware {
            broker_cores: cores,
            client_cores: cores,
            disk_bytes_per_s,
            round_trip_s: 0.0,
            linear_cores: f64::INFINITY,
        };
        let mut model =
            Self { protocols: Vec::new(), features: Default::default(), disk: profile.disk, host };
        for protocol in Protocol::ALL {
            let is_plain = |case: &&Case<'_>| {
                case.workload.protocol == protocol && Feature::of(&case.workload).is_none()
            };
            let plain: Vec<&Case<'_>> = cases.iter().filter(is_plain).collect();
            let saturated: Vec<&Case<'_>> =
                plain.iter().copied().filter(|case| case.rate.is_none()).collect();
            if saturated.is_empty() || saturated.len() == plain.len() {
                return Err(incomplete(protocol.name()));
            }
            model.protocols.push(ProtocolCosts::fit(&plain));
            let rows = saturated.iter().map(|case| {
                let traffic = Traffic::new(&case.workload, case.cluster, Pace::Saturated, case.is_spread);
                let [round_trips, shard_s, disk_s, broker_s, client_s] =
                    model.demands(&case.workload, &traffic, case.cluster, &host);
                ([round_trips, shard_s, disk_s, broker_s + client_s], 1.0 / case.records_per_s())
            });
            model.protocols[protocol as usize].limits = Weights::fit(rows);
        }
        for feature in Feature::ALL {
            let chosen = cases.iter().filter(|case| Feature::of(&case.workload) == Some(feature));
            let (mut cpu_rows, mut disk_rows) = (Vec::new(), Vec::new());
            for case in chosen {
                let (workload, sample) =
                    (&case.workload, Sample::new(case, model.costs(&case.workload).round_s));
                let base = model.cost(workload, &sample.traffic, sample.nodes);
                cpu_rows.push((
                    feature.terms(workload, &sample.traffic),
                    base.cpu_s,
                    sample.measured(|run| run.cpu_s),
                ));
                disk_rows.push((
                    [feature.amount(workload) * sample.traffic.commits],
                    base.disk_bytes,
                    sample.disk_bytes(),
                ));
            }
            if cpu_rows.is_empty() {
                return Err(incomplete(feature.name()));
            }
            model.features[feature as usize] =
                FeatureCosts { cpu: Weights::fit_excess(cpu_rows), disk: Weights::fit_excess(disk_rows) };
        }
        Ok(model)
    }

    /// Lists the main fitted parameters by name.
    pub(super) fn parameters(&self) -> Vec<(String, f64)> {
        let mut list = Vec::new();
        let mut add = |prefix: String, names: &[&str], weights: &[f64]| {
            let used = names.iter().zip(weights).filter(|(_, weight)| **weight > 0.0);
            list.extend(used.map(|(name, weight)| (format!("{prefix}, {name}"), *weight)));
        };
        for (protocol, costs) in Protocol::ALL.into_iter().zip(&self.protocols) {
            add(protocol.name().to_owned(), &["ms per round"], &[costs.round_s * 1e3]);
            add(format!("{} CPU", protocol.name()), &CPU_TERMS, &costs.cpu.0);
            add(format!("{} disk", protocol.name()), &DISK_TERMS, &costs.disk.0);
            add(format!("{} saturation", protocol.name()), &LIMIT_TERMS, &costs.limits.0);
        }
        for (feature, costs) in Feature::ALL.into_iter().zip(&self.features) {
            add(format!("{} CPU", feature.name()), &FEATURE_TERMS, &costs.cpu.0);
            add(format!("{} disk", feature.name()), &["bytes per commit"], &costs.disk.0);
        }
        list
    }
}

impl ProtocolCosts {
    /// Fits everything but `limits`, with the duration of a round that explains the broker's CPU time best.
    fn fit(cases: &[&Case<'_>]) -> Self {
        let samples = |round_s| cases.iter().map(|case| Sample::new(case, round_s)).collect::<Vec<_>>();
        let cpu_row = |sample: &Sample<'_>| (sample.cpu_terms(), sample.measured(|run| run.cpu_s));
        let candidates = (0..ROUND_S_STEPS).map(|step| {
            let round_s = ROUND_S_MIN * ROUND_S_FACTOR.powi(step);
            let rows: Vec<_> = samples(round_s).iter().map(cpu_row).collect();
            let cpu = Weights::fit(rows.iter().copied());
            let error: f64 = rows.iter().map(|(terms, cpu_s)| (cpu.apply(*terms) / cpu_s).ln().powi(2)).sum();
            (error, round_s, cpu)
        });
        let (_, round_s, cpu) = candidates.min_by(|a, b| a.0.total_cmp(&b.0)).unwrap_or_default();
        let samples = samples(round_s);
        let shard_row = |sample: &Sample<'_>| {
            let busiest_s = sample.measured(|run| run.shard_cpu_s.iter().copied().fold(0.0, f64::max));
            (sample.cpu_terms(), busiest_s * sample.traffic.shards)
        };
        let client_weights = |client| {
            let own = samples.iter().filter(|sample| sample.case.workload.client == client);
            (
                client,
                Weights::fit(own.map(|sample| (sample.cpu_terms(), sample.measured(|run| run.client_cpu_s)))),
            )
        };
        Self {
            round_s,
            cpu,
            shard_cpu: Weights::fit(samples.iter().map(shard_row)),
            disk: Weights::fit(
                samples.iter().map(|each| (disk_terms(&each.traffic, each.nodes), each.disk_bytes())),
            ),
            clients: Client::ALL.map(client_weights).to_vec(),
            limits: Weights::default(),
        }
    }
}

impl Feature {
    const ALL: [Self; 3] = [Self::Replication, Self::Tls, Self::ShareGroups];

    /// Returns the feature that a calibration workload measures.
    fn of(workload: &Workload) -> Option<Self> {
        Self::ALL.into_iter().find(|feature| feature.amount(workload) > 0.0)
    }

    fn name(self) -> &'static str {
        match self {
            Self::Replication => "replication",
            Self::Tls => "TLS",
            Self::ShareGroups => "share groups",
        }
    }

    /// Returns how often the feature handles each record.
    fn amount(self, workload: &Workload) -> f64 {
        let followers = workload.replicas - 1.0;
        match self {
            Self::Replication => followers,
            // Both the leader and the follower encrypt.
            Self::Tls if workload.tls => 1.0 + workload.fan_out + workload.queue_groups + 2.0 * followers,
            Self::Tls => 0.0,
            Self::ShareGroups => workload.queue_groups,
        }
    }

    fn terms(self, workload: &Workload, traffic: &Traffic) -> [f64; 3] {
        [traffic.stored_bytes / 1e9, traffic.batches / 1e6, traffic.commits / 1e6]
            .map(|term| term * self.amount(workload))
    }
}

/// The modeled traffic of a calibration case, during one second at a steady rate or for one record at saturation.
struct Sample<'a> {
    case: &'a Case<'a>,
    traffic: Traffic,
    records: f64,
    /// The nodes times the seconds.
    nodes: f64,
}

impl<'a> Sample<'a> {
    fn new(case: &'a Case<'a>, round_s: f64) -> Self {
        let records_per_s = case.records_per_s();
        let (pace, records) = match case.rate {
            Some(_) => (Pace::Steady { records_per_s, round_s }, records_per_s),
            None => (Pace::Saturated, 1.0),
        };
        let traffic = Traffic::new(&case.workload, case.cluster, pace, case.is_spread);
        Self { case, traffic, records, nodes: case.cluster.nodes * records / records_per_s }
    }

    fn cpu_terms(&self) -> [f64; 9] {
        cpu_terms(&self.traffic, self.nodes)
    }

    fn measured(&self, counter: impl Fn(&Run) -> f64) -> f64 {
        self.case.median(|run| counter(run) / run.records) * self.records
    }

    /// Returns the disk writes as if no batch had bypassed the commit log, which takes a backlog.
    fn disk_bytes(&self) -> f64 {
        self.measured(|run| run.disk_bytes + run.bypassed_bytes)
    }
}

/// Returns the terms of [`CPU_TERMS`].
fn cpu_terms(traffic: &Traffic, nodes: f64) -> [f64; 9] {
    [
        nodes,
        traffic.stored_bytes / 1e9,
        traffic.stored_records / 1e6,
        traffic.batches / 1e6,
        traffic.receives / 1e6,
        traffic.commits / 1e6,
        traffic.sent_bytes / 1e9,
        traffic.sends / 1e6,
        traffic.deliveries / 1e6,
    ]
}

/// Returns the terms of [`DISK_TERMS`].
fn disk_terms(traffic: &Traffic, nodes: f64) -> [f64; 5] {
    [nodes * 1e6, traffic.stored_bytes, traffic.stored_records, traffic.deliveries, traffic.padding_bytes]
}

fn largest(seconds: [f64; 5]) -> Limit {
    Limit::ALL
        .into_iter()
        .zip(seconds)
        .fold((Limit::InFlight, 0.0), |best, next| if next.1 > best.1 { next } else { best })
        .0
}
