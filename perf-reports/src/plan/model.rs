//! Predicts CPU time, disk writes and the saturation rate of a load from its [`Traffic`].
//!
//! Each resource costs a non-negative weighted sum of [`terms`], whose weights are fitted for each protocol.
//! `perf-reports/PROFILE_FORMAT.md` explains the model.

use super::fit::{REFERENCE_PENALTY, Weights};
use super::profile::{Case, Disk};
use super::terms::{self, CLIENT_CPU, CPU, DISK, METADATA_TERMS, SHARD_TERMS, Term, amounts};
use super::traffic::{Cluster, Pace, Placed, Traffic};
use super::workload::{Client, Load, Protocol, Workload};

/// The use of a shard at which the broker spreads its topic.
const SPREAD_SHARD_CORES: f64 = 0.8;

/// The fit tries durations of a round around the reference: in steps of 25%, from about 20 µs to 12 ms.
const ROUND_REFERENCE_S: f64 = 200e-6;
const ROUND_FACTOR: f64 = 1.25;
const ROUND_STEPS: std::ops::RangeInclusive<i32> = -10..=18;

/// The use of the cores beyond which rounds get no longer.
const BUSY_MAX: f64 = 0.95;
const BISECTION_STEPS: usize = 12;

/// A request and its response keep at most a sending and a receiving thread busy.
const CORES_PER_REQUEST: f64 = 2.0;

/// The commit log bypass needs batches of this size, and serves this many replicas of a shard.
const BYPASS_BATCH_BYTES_MIN: f64 = 512.0;
const BYPASS_REPLICAS_MAX: f64 = 256.0;
/// The writes that the bypass saves for each stored byte.
const BYPASS_SAVING: f64 = 0.9;

/// The pessimistic gain in throughput for each doubling of the shards beyond the measured count. It is an
/// assumption, because no measurement on fewer shards can show it.
pub(super) const GAIN_PER_DOUBLING: f64 = 1.6;

const LIMIT_TERMS: [&str; 4] =
    ["ms per round trip", "weight of a shard", "weight of the disk", "weight of the cores"];
const LIMITS_REFERENCE: Weights<4> = Weights([0.2, 0.4, 0.5, 0.8]);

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

/// The resources that all nodes use at a steady rate.
#[derive(Clone, Copy, Debug)]
pub(super) struct Usage {
    pub(super) cpu_cores: f64,
    pub(super) disk_bytes_per_s: f64,
    /// The rate at which all replicas grow.
    pub(super) stored_bytes_per_s: f64,
    pub(super) traffic: Traffic,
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
    /// The seconds that a record takes of what all topics share: the disks, and the cores of the brokers.
    pub(super) disk_s: f64,
    pub(super) cores_s: f64,
}

/// The parameters that were fitted to some cases.
#[derive(Debug)]
pub(crate) struct Model {
    /// Indexed by [`Protocol`].
    protocols: [Costs; 3],
    pub(super) disk: Disk,
}

#[derive(Debug)]
struct Costs {
    /// The duration of a round on idle cores.
    round_s: f64,
    cpu: Weights<{ CPU.len() }>,
    disk: Weights<{ DISK.len() }>,
    /// Indexed by [`Client`].
    clients: [Weights<{ CLIENT_CPU.len() }>; 3],
    limits: Weights<4>,
}

/// The cores that some traffic keeps busy.
#[derive(Clone, Copy)]
struct Cores {
    brokers: f64,
    /// The part of `brokers` that runs on one shard that commits.
    shard: f64,
    clients: f64,
}

impl Model {
    /// Predicts the resources that loads use together, below their saturation. They have one protocol and client.
    pub(super) fn usage(&self, loads: &[Load], cluster: &Cluster) -> Usage {
        let Workload { protocol, client, .. } = loads[0].workload;
        let costs = &self.protocols[protocol as usize];
        let cores = |traffic: &Traffic| costs.cores(traffic, cluster, client);
        let placed: Vec<Placed> =
            loads.iter().map(|load| place(*load, cluster, costs.round_s, cores)).collect();
        let traffic = settle(&placed, cluster, costs.round_s, cores);
        let written = amounts(&DISK, &traffic);
        Usage {
            cpu_cores: cores(&traffic).brokers,
            disk_bytes_per_s: costs.disk.apply(written),
            // Metadata is written to the commit log and to a segment.
            stored_bytes_per_s: traffic.stored_bytes
                + terms::leading_part(&costs.disk, written, METADATA_TERMS) / 2.0,
            traffic,
            is_spread: placed.iter().any(|placed| placed.is_spread),
        }
    }

    /// Predicts the throughput of producers that send as fast as they can.
    pub(super) fn saturation(&self, workload: &Workload, cluster: &Cluster) -> Saturation {
        let costs = &self.protocols[workload.protocol as usize];
        let predict = |is_spread| {
            let load = Load { workload: *workload, records_per_s: 1.0 };
            let traffic = Traffic::new(&[Placed { load, is_spread }], cluster, Pace::Saturated);
            let demands = self.demands(workload, &traffic, cluster);
            let mut best = self.combine(costs, demands, &traffic, cluster);
            // The measured throughput of a disk already includes what the bypass gained there.
            if best.limit == Limit::Disk
                && cluster.disk_bytes_per_s.is_some()
                && can_bypass(workload, &traffic)
            {
                let saved = BYPASS_SAVING * traffic.stored_bytes / costs.disk.apply(amounts(&DISK, &traffic));
                let mut bypassing = demands;
                bypassing[Limit::Disk as usize] *= 1.0 - saved;
                // The segment is synced before the commit.
                bypassing[Limit::InFlight as usize] *= 2.0;
                let trial = self.combine(costs, bypassing, &traffic, cluster);
                best = if trial.records_per_s > best.records_per_s { trial } else { best };
            }
            (best, demands[Limit::Shard as usize] * best.records_per_s)
        };
        match predict(false) {
            (_, shard_cores) if shard_cores >= SPREAD_SHARD_CORES => predict(true).0,
            (packed, _) => packed,
        }
    }

    /// Returns what traffic needs of each [`Limit`] at saturation: thousands of round trips, and then seconds.
    fn demands(&self, workload: &Workload, traffic: &Traffic, cluster: &Cluster) -> [f64; 5] {
        let costs = &self.protocols[workload.protocol as usize];
        let cores = costs.cores(traffic, cluster, workload.client);
        // A replicated write takes a second round trip, to the followers.
        let round_trips = traffic.requests / traffic.window * workload.replicas.min(2.0);
        let disk_bytes_per_s =
            cluster.disk_bytes_per_s.or(self.disk.write_bytes_per_s).unwrap_or(f64::INFINITY);
        let disks = cluster.all_disks().min(workload.all_replicas());
        [
            round_trips / 1e3,
            cores.shard,
            costs.disk.apply(amounts(&DISK, traffic)) / (disks * disk_bytes_per_s),
            cores.brokers / cluster.cores().min(CORES_PER_REQUEST * traffic.window),
            cores.clients
                / cluster.client_cores.min(CORES_PER_REQUEST * workload.topics * workload.producers),
        ]
    }

    /// Combines the demands of one record into its time at saturation.
    fn combine(&self, costs: &Costs, demands: [f64; 5], traffic: &Traffic, cluster: &Cluster) -> Saturation {
        let [round_trip_ms, shard_weight, disk_weight, cores_weight] = costs.limits.0;
        let network_ms = cluster.round_trip_s * 1e3;
        // The fitted weights allow for overlap, but no resource can work for more than all of the time.
        let weightings = [
            [round_trip_ms + network_ms, shard_weight, disk_weight, cores_weight, cores_weight],
            [self.disk.sync_p50_ms.unwrap_or(0.0) + network_ms, 0.0, 0.0, 0.0, 0.0],
            [0.0, 1.0, 0.0, 0.0, 0.0],
            [0.0, 0.0, 1.0, 0.0, 0.0],
            [0.0, 0.0, 0.0, 1.0, if cluster.shared_cores.is_some() { 1.0 } else { 0.0 }],
            [0.0, 0.0, 0.0, 0.0, 1.0],
        ];
        let total = |seconds: &[f64; 5]| seconds.iter().sum::<f64>();
        let mut seconds = (weightings.into_iter())
            .map(|weights| std::array::from_fn(|index| weights[index] * demands[index]))
            .max_by(|a, b| total(a).total_cmp(&total(b)))
            .unwrap_or_default();
        // If the requests in flight leave cores idle, more cores are no remedy.
        if CORES_PER_REQUEST * traffic.window < cluster.cores() {
            seconds[Limit::InFlight as usize] += std::mem::take(&mut seconds[Limit::Cores as usize]);
        }
        let parts = || Limit::ALL.into_iter().zip(seconds);
        let producers_s: f64 = parts().filter(|part| part.0.is_of_producers()).map(|part| part.1).sum();
        Saturation {
            records_per_s: 1.0 / total(&seconds),
            limit: parts().max_by(|a, b| a.1.total_cmp(&b.1)).map_or(Limit::Cores, |part| part.0),
            producer_share: producers_s / total(&seconds),
            disk_s: seconds[Limit::Disk as usize],
            cores_s: seconds[Limit::Cores as usize],
        }
    }

    /// Fits the model to `cases`. If the throughput of the `disk` is unknown, it is the most that a saturated case
    /// wrote, including what the bypass saved.
    pub(super) fn fit(cases: &[&Case], disk: Disk) -> Self {
        let of = |protocol| cases.iter().copied().filter(move |case| case.workload().protocol == protocol);
        let protocols = Protocol::ALL.map(|protocol| Costs::fit(&of(protocol).collect::<Vec<_>>()));
        let mut model = Self { protocols, disk };
        let saturated = |protocol| {
            of(protocol).filter(|case| case.is_saturated).map(|case| (case, measured_traffic(case, 0.0)))
        };
        let kafka_disk = model.protocols[Protocol::Kafka as usize].disk;
        let written = saturated(Protocol::Kafka)
            .map(|(case, traffic)| kafka_disk.apply(amounts(&DISK, &traffic)) / case.cluster.all_disks());
        model.disk.write_bytes_per_s = disk.write_bytes_per_s.or(written.reduce(f64::max));
        for protocol in Protocol::ALL {
            let rows = saturated(protocol).map(|(case, traffic)| {
                let [round_trips, shard_s, disk_s, broker_s, client_s] =
                    model.demands(case.workload(), &traffic, &case.cluster);
                ([round_trips, shard_s, disk_s, broker_s + client_s], 1.0)
            });
            model.protocols[protocol as usize].limits = LIMITS_REFERENCE.fit(rows).0;
        }
        model
    }

    /// Lists the fitted parameters of a protocol by name, without those of terms that none of `cases` has.
    pub(super) fn parameters(&self, protocol: Protocol, cases: &[&Case]) -> Vec<(String, f64)> {
        let (costs, name) = (&self.protocols[protocol as usize], protocol.name());
        let traffic: Vec<Traffic> = cases.iter().map(|case| measured_traffic(case, costs.round_s)).collect();
        let mut list = vec![(format!("{name}, ms per round"), costs.round_s * 1e3)];
        let mut add = |cost: &str, terms: &[Term], weights: &[f64]| {
            let used =
                terms.iter().zip(weights).filter(|(term, _)| traffic.iter().any(|each| term.2(each) > 0.0));
            list.extend(used.map(|(term, weight)| (format!("{name} {cost}, {}", term.0), *weight)));
        };
        add("CPU", &CPU, &costs.cpu.0);
        add("disk", &DISK, &costs.disk.0);
        let limits = LIMIT_TERMS.iter().zip(costs.limits.0);
        list.extend(limits.map(|(term, weight)| (format!("{name} saturation, {term}"), weight)));
        list
    }
}

impl Costs {
    /// Fits everything but `limits`, with the duration of a round that explains the brokers' CPU time best.
    fn fit(cases: &[&Case]) -> Self {
        let candidates = ROUND_STEPS.map(|step| {
            let factor = ROUND_FACTOR.powi(step);
            let rows = cases.iter().map(|case| {
                let traffic = measured_traffic(case, ROUND_REFERENCE_S * factor);
                (amounts(&CPU, &traffic), case.measured(|sample| Some(sample.cpu_cores)))
            });
            let (cpu, error) = terms::reference(&CPU).fit(rows);
            (error + REFERENCE_PENALTY * factor.ln().powi(2), ROUND_REFERENCE_S * factor, cpu)
        });
        let best = candidates.min_by(|a, b| a.0.total_cmp(&b.0));
        let (_, round_s, cpu) = best.unwrap_or((0.0, ROUND_REFERENCE_S, terms::reference(&CPU)));
        let traffic = || cases.iter().map(|case| (case, measured_traffic(case, round_s)));
        let written = traffic().map(|(case, traffic)| {
            (amounts(&DISK, &traffic), case.measured(|sample| sample.disk_bytes_per_s))
        });
        let client_weights = |client| {
            let rows =
                traffic().filter(|(case, _)| case.workload().client == client).map(|(case, traffic)| {
                    (amounts(&CLIENT_CPU, &traffic), case.measured(|sample| Some(sample.client_cores)))
                });
            terms::reference(&CLIENT_CPU).fit(rows).0
        };
        Self {
            round_s,
            cpu,
            disk: terms::reference(&DISK).fit(written).0,
            clients: Client::ALL.map(client_weights),
            limits: LIMITS_REFERENCE,
        }
    }

    fn cores(&self, traffic: &Traffic, cluster: &Cluster, client: Client) -> Cores {
        let doublings = (traffic.shards / cluster.nodes / cluster.linear_shards).log2().max(0.0);
        let cpu = |traffic: &Traffic| self.cpu.apply(amounts(&CPU, traffic));
        let leading = (cluster.leader_skew - 1.0) * cpu(&traffic.of_leaders());
        let brokers = (cpu(traffic) + leading) * (2.0 / GAIN_PER_DOUBLING).powf(doublings);
        let clients = self.clients[client as usize].apply(amounts(&CLIENT_CPU, traffic));
        Cores::new(traffic, brokers, clients)
    }
}

impl Cores {
    /// Divides the brokers' cores by the reference weights, because a run does not measure single shards.
    fn new(traffic: &Traffic, brokers: f64, clients: f64) -> Self {
        let (reference, amounts) = (terms::reference(&CPU), amounts(&CPU, traffic));
        let share = terms::leading_part(&reference, amounts, SHARD_TERMS) / reference.apply(amounts);
        Self { brokers, shard: brokers * share / traffic.shards, clients }
    }

    /// Returns the fraction of the time in which the core of a committing shard is busy.
    fn busy(self, cluster: &Cluster) -> f64 {
        let host = cluster.shared_cores.map_or(0.0, |cores| (self.brokers + self.clients) / cores);
        self.shard.max(self.brokers / cluster.cores()).max(host)
    }
}

/// Returns the traffic of a case at its measured rate and CPU time, for rounds of `round_s` on idle cores.
fn measured_traffic(case: &Case, round_s: f64) -> Traffic {
    let (brokers, clients) =
        (case.measured(|sample| Some(sample.cpu_cores)), case.measured(|sample| Some(sample.client_cores)));
    let cores = |traffic: &Traffic| Cores::new(traffic, brokers, clients);
    let traffic = |is_spread| {
        let placed: Vec<Placed> = case.loads().into_iter().map(|load| Placed { load, is_spread }).collect();
        if case.is_saturated {
            Traffic::new(&placed, &case.cluster, Pace::Saturated)
        } else {
            settle(&placed, &case.cluster, round_s, cores)
        }
    };
    let packed = traffic(false);
    if cores(&packed).shard >= SPREAD_SHARD_CORES { traffic(true) } else { packed }
}

/// Spreads a load if it would saturate the shards on which it is packed.
fn place(load: Load, cluster: &Cluster, round_s: f64, cores: impl Fn(&Traffic) -> Cores) -> Placed {
    let packed = Placed { load, is_spread: false };
    let is_spread = load.workload.protocol == Protocol::Kafka
        && cores(&settle(&[packed], cluster, round_s, &cores)).shard >= SPREAD_SHARD_CORES;
    Placed { load, is_spread }
}

/// Returns the steady traffic. A round lasts `round_s` plus the CPU time that is spent meanwhile, so busy cores make
/// rounds longer, and longer rounds save CPU time. The result is the balance of the two.
fn settle(loads: &[Placed], cluster: &Cluster, round_s: f64, cores: impl Fn(&Traffic) -> Cores) -> Traffic {
    let traffic = |busy: f64| Traffic::new(loads, cluster, Pace::Steady { round_s: round_s / (1.0 - busy) });
    let (mut low, mut high) = (0.0, BUSY_MAX);
    for _ in 0..BISECTION_STEPS {
        let busy = f64::midpoint(low, high);
        if cores(&traffic(busy)).busy(cluster) > busy { low = busy } else { high = busy }
    }
    traffic(high)
}

/// Returns whether saturated traffic can bypass the commit log of a disk that lacks bandwidth.
fn can_bypass(workload: &Workload, traffic: &Traffic) -> bool {
    traffic.stored_bytes / (traffic.batches + traffic.stored_messages) >= BYPASS_BATCH_BYTES_MIN
        && workload.all_replicas() / traffic.shards <= BYPASS_REPLICAS_MAX
}
