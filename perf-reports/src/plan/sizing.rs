//! Finds the minimum number of nodes on which no resource exceeds its limit while the spare nodes are down.

use std::ops::RangeInclusive;

use super::curve::Shape;
use super::model::{Model, Traffic, Work};
use super::overheads::Overheads;
use super::profile::{Limits, Percentiles};
use super::range::{Range, Scenario};
use super::tiering::Tiering;

/// The maximum number of nodes in a Corelane cluster.
pub(crate) const NODES_MAX: u32 = 64;

/// The usable fraction of a disk. The margin is needed because retention deletes whole segments, and with a
/// delay.
pub(crate) const DISK_FILL_MAX: f64 = 0.85;

/// The load on the whole cluster. Rates are per second.
#[derive(Clone, Debug)]
pub(crate) struct Demand {
    /// Bytes of batches received from producers.
    pub(crate) ingress: f64,
    /// The number of consumer groups that read each byte.
    pub(crate) fan_out: f64,
    /// The number of share groups that consume each byte.
    pub(crate) queue_groups: f64,
    /// The fraction of reads that are served from disk rather than memory.
    pub(crate) cold_share: f64,
    pub(crate) record_bytes: f64,
    pub(crate) batch_bytes: f64,
    pub(crate) batches_per_request: f64,
    /// The average size of a fetch response.
    pub(crate) fetch_bytes: f64,
    pub(crate) partitions: f64,
    /// The replication factor.
    pub(crate) replication: f64,
    pub(crate) retention_s: f64,
    pub(crate) tiering: Option<Tiering>,
    /// The target for the p99 produce latency.
    pub(crate) p99_ms: f64,
    /// The round-trip time between nodes.
    pub(crate) round_trip_ms: f64,
    /// Set if the profile's p99 is too noisy to rule out a target. A p99 then also passes if it is within this
    /// fraction of the p99 at the lowest load.
    pub(crate) p99_noise: Option<f64>,
    pub(crate) overheads: Overheads,
    pub(crate) scenario: Scenario,
}

impl Demand {
    pub(crate) fn in_scenario(&self, scenario: Scenario) -> Self {
        Self { scenario, ..self.clone() }
    }

    /// Returns how often each byte is sent to a consumer or a follower.
    fn sends(&self) -> f64 {
        self.fan_out + self.queue_groups + self.replication - 1.0
    }

    /// Returns how often each byte is sent to the bucket. Only leaders upload.
    fn uploads(&self) -> f64 {
        self.tiering.map_or(0.0, |_| 1.0)
    }

    /// Returns how often each byte is read from the bucket, if the cache never has it.
    fn downloads(&self) -> f64 {
        self.tiering.map_or(0.0, |tiering| (self.fan_out + self.queue_groups) * tiering.read_share)
    }

    /// Returns the total number of partition replicas.
    fn replicas(&self) -> f64 {
        self.partitions * self.replication
    }

    /// Returns the demand with its replication factor capped at `nodes`, because a node holds at most one
    /// replica of a partition.
    fn capped_to(&self, nodes: f64) -> Self {
        Self { replication: self.replication.min(nodes), ..self.clone() }
    }

    /// Returns the fraction of all replicas that the busiest of `nodes` holds. A replica cannot be split
    /// between nodes.
    fn busiest_share(&self, nodes: f64) -> f64 {
        (self.replicas() / nodes).ceil() / self.replicas()
    }

    /// Returns one second of work for the busiest of `nodes`.
    fn work(&self, nodes: f64, cores: f64) -> Work {
        let followers = self.replication - 1.0;
        let share = self.busiest_share(nodes);
        // Without a measured cost, each follower counts as one more consumer and one more producer.
        let modeled_followers = if self.overheads.follower_s_per_gb.is_some() { 0.0 } else { followers };
        // A transfer to or from the bucket counts as one more consumer.
        let transfers = self.uploads() + self.downloads();
        let cost = |range: Option<Range>| range.map_or(0.0, |range| range.at(self.scenario));
        let extra_s_per_gb = cost(self.overheads.follower_s_per_gb) * followers
            + cost(self.overheads.queue_s_per_gb) * self.queue_groups
            + cost(self.overheads.tls_s_per_gb) * (self.replication + self.sends() + transfers);
        let written = self.ingress * (1.0 + modeled_followers) * share;
        let batches = written / self.batch_bytes;
        let read = self.ingress * (self.fan_out + modeled_followers + transfers) * share;
        Work {
            written: Traffic {
                bytes: written,
                records: written / self.record_bytes,
                batches,
                requests: batches / self.batches_per_request,
            },
            read: Traffic {
                bytes: read,
                records: read / self.record_bytes,
                batches: read / self.batch_bytes,
                requests: read / self.fetch_bytes,
            },
            seconds: 1.0,
            partitions: self.replicas() * share,
            cores,
            extra_cpu_s: self.ingress * share / 1e9 * extra_s_per_gb,
        }
    }

    fn shape(&self, work: &Work) -> Shape {
        Shape {
            record_bytes: self.record_bytes,
            batch_bytes: self.batch_bytes,
            partitions: work.partitions,
            fan_out: self.sends() / self.replication,
        }
    }
}

/// The resources of one node and their allowed utilization.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) cores: f64,
    /// The fraction of each core that the broker can use at saturation.
    pub(crate) usable: f64,
    /// The factor by which the real utilization may differ from the model's.
    pub(crate) cpu_error: Range,
    pub(crate) network_bytes_per_s: f64,
    pub(crate) disk_bytes: f64,
    /// The throughput of one disk. If `None`, the profiled disk's throughput is used.
    pub(crate) disk_bytes_per_s: Option<f64>,
    pub(crate) disks_max: f64,
    /// The maximum planned utilization, as a fraction of saturation.
    pub(crate) load_max: f64,
}

/// A resource that can limit a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Resource {
    Cpu,
    /// There are too few partitions to use all the cores that the load needs.
    Partitions,
    Latency,
    Network,
    DiskBandwidth,
    DiskSpace,
}

impl Resource {
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Cpu => "CPU",
            Self::Partitions => "the number of partitions",
            Self::Latency => "latency",
            Self::Network => "the network",
            Self::DiskBandwidth => "disk bandwidth",
            Self::DiskSpace => "disk space",
        }
    }
}

/// The load on one node from its share of the demand. Network and disk traffic is in bytes per second.
#[derive(Clone, Debug)]
pub(crate) struct NodeLoad {
    /// CPU seconds used per second.
    pub(crate) cpu_cores: f64,
    /// The load as a fraction of saturation.
    pub(crate) utilization: f64,
    /// The number of partition replicas on the node.
    pub(crate) partitions: f64,
    /// The rate at which the replicas on the node grow.
    pub(crate) appended: f64,
    pub(crate) network_in: f64,
    pub(crate) network_out: f64,
    pub(crate) disk_written: f64,
    pub(crate) disk_read: f64,
    /// Bytes retained on the node.
    pub(crate) disk_space: f64,
    /// The number of disks needed. `disk_bottleneck` says which resource determines it.
    pub(crate) disks: f64,
    disk_bottleneck: Resource,
    /// The predicted produce latency, or `None` if the utilization is above the measured range.
    pub(crate) p99_ms: Option<f64>,
    /// The highest p99 that the plan accepts.
    p99_limit_ms: f64,
}

/// The inputs for sizing with one machine type.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sizing<'a> {
    pub(crate) model: &'a Model,
    pub(crate) limits: &'a Limits,
    pub(crate) node: &'a Node,
}

impl Sizing<'_> {
    /// Computes the load on the busiest of `nodes` that share the `requested` demand.
    pub(crate) fn load(&self, requested: &Demand, nodes: f64) -> NodeLoad {
        let demand = &requested.capped_to(nodes);
        let ingress = demand.ingress * demand.busiest_share(nodes);
        let amplification =
            demand.overheads.write_amplification.map_or(1.0, |range| range.at(demand.scenario));
        let disk_written = ingress * demand.replication * amplification;
        let disk_read =
            ingress * ((demand.fan_out + demand.queue_groups) * demand.cold_share + demand.uploads());
        let replicas = (demand.replicas() / nodes).ceil();
        let appended = ingress * demand.replication;
        let disk_space = demand.tiering.map_or(appended * demand.retention_s, |tiering| {
            tiering.local_bytes(appended, replicas, demand.retention_s)
        });
        let disks_for_bandwidth = (disk_written
            / self.node.disk_bytes_per_s.unwrap_or(self.model.disk_bytes_per_s)
            + disk_read / self.node.disk_bytes_per_s.unwrap_or(self.limits.read_bytes_per_s))
            / self.node.load_max;
        let disks_for_space = disk_space / (self.node.disk_bytes * DISK_FILL_MAX);
        // A replica is on one disk, so the result is infinite if a single replica needs more than that.
        let replicas_per_disk = (replicas / disks_for_bandwidth.max(disks_for_space)).floor();
        let disks = (replicas / replicas_per_disk).ceil().max(1.0);
        // Every disk has the same number of shards.
        let shards = if disks <= self.node.cores {
            self.node.cores - self.node.cores % disks
        } else {
            self.node.cores
        };
        let work = demand.work(nodes, shards);
        let cpu_error = self.node.cpu_error.at(demand.scenario);
        let utilization = cpu_error / self.model.saturation_within(&work, self.node.usable);
        let p99_at = |load| Some(replicated_p99(self.model.latency(&demand.shape(&work), load)?, requested));
        let within_noise = demand.p99_noise.and_then(|noise| Some(p99_at(0.0)? * (1.0 + noise)));
        NodeLoad {
            cpu_cores: self.model.cpu_s(&work) * cpu_error,
            utilization,
            partitions: work.partitions,
            appended,
            network_in: appended + ingress * demand.downloads(),
            network_out: ingress * (demand.sends() + demand.uploads()),
            disk_written,
            disk_read,
            disk_space,
            disks,
            disk_bottleneck: if disks_for_space > disks_for_bandwidth {
                Resource::DiskSpace
            } else {
                Resource::DiskBandwidth
            },
            p99_ms: p99_at(utilization),
            p99_limit_ms: demand.p99_ms.max(within_noise.unwrap_or(0.0)),
        }
    }

    /// Returns the p99 latency in milliseconds for each percent of saturation in the measured range, for a
    /// cluster of `nodes`.
    pub(crate) fn curve(&self, demand: &Demand, nodes: f64) -> Vec<(f64, f64)> {
        let shape = demand.shape(&demand.capped_to(nodes).work(nodes, self.node.cores));
        let Some((min_load, _)) = self.model.measured_loads(&shape) else { return Vec::new() };
        let loads = (1..=100).map(f64::from).filter(|load| *load >= min_load * 100.0);
        loads
            .filter_map(|load| {
                Some((load, replicated_p99(self.model.latency(&shape, load / 100.0)?, demand)))
            })
            .collect()
    }

    /// Returns the first resource that exceeds its limit, or `None` if all suffice. The node may have up
    /// to `disks` disks.
    pub(crate) fn bottleneck(&self, node_load: &NodeLoad, disks: f64) -> Option<Resource> {
        let network = node_load.network_in.max(node_load.network_out);
        if node_load.utilization > self.node.load_max {
            let has_idle_cores = node_load.partitions < self.node.cores;
            Some(if has_idle_cores { Resource::Partitions } else { Resource::Cpu })
        } else if node_load.p99_ms.is_none_or(|p99| p99 > node_load.p99_limit_ms) {
            Some(Resource::Latency)
        } else if network > self.node.network_bytes_per_s * self.node.load_max {
            Some(Resource::Network)
        } else if node_load.disks > disks {
            Some(node_load.disk_bottleneck)
        } else {
            None
        }
    }

    /// Returns the smallest sufficient node count within `allowed`, or else the resource that is the
    /// bottleneck.
    pub(crate) fn min_nodes(&self, demand: &Demand, allowed: RangeInclusive<u32>) -> Result<u32, Resource> {
        let mut bottleneck = Resource::Cpu;
        // Nodes beyond the number of replicas would be idle.
        let max_useful = (demand.replicas() as u32).max(*allowed.start()).min(*allowed.end());
        for nodes in *allowed.start()..=max_useful {
            let node_load = self.load(demand, f64::from(nodes));
            match self.bottleneck(&node_load, self.node.disks_max) {
                None => return Ok(nodes),
                Some(resource) => bottleneck = resource,
            }
        }
        let is_too_slow =
            demand.p99_noise.is_none() && self.min_p99(demand).is_none_or(|min_p99| min_p99 > demand.p99_ms);
        Err(match bottleneck {
            Resource::Latency if is_too_slow => bottleneck,
            _ if max_useful < *allowed.end() => Resource::Partitions,
            _ => bottleneck,
        })
    }

    /// Returns the factor by which the ingress can grow on the given nodes and disks, in steps of 1%, and the
    /// resource that limits it.
    pub(crate) fn headroom(&self, demand: &Demand, nodes: f64, disks: f64) -> (f64, Resource) {
        let mut factor = 1.0;
        loop {
            let next = factor * 1.01;
            let grown = Demand { ingress: demand.ingress * next, ..demand.clone() };
            let node_load = self.load(&grown, nodes);
            match self.bottleneck(&node_load, disks) {
                Some(resource) => return (factor, resource),
                // Bound the search.
                None if next > 1e6 => return (factor, Resource::Cpu),
                None => factor = next,
            }
        }
    }

    /// Returns the lowest p99 achievable with any number of nodes.
    pub(crate) fn min_p99(&self, demand: &Demand) -> Option<f64> {
        (1..=NODES_MAX).filter_map(|nodes| self.load(demand, f64::from(nodes)).p99_ms).min_by(f64::total_cmp)
    }
}

/// Estimates the p99 latency of the slowest replica. With R independent replicas, each must be on time with
/// probability 0.99^(1/R). If replication was measured to add more than that, the measurement counts.
fn replicated_p99(latency: Percentiles, demand: &Demand) -> f64 {
    if demand.replication <= 1.0 {
        return latency.p99;
    }
    let per_replica = 0.99_f64.powf(1.0 / demand.replication);
    // Interpolate the logarithm of the latency between p99 (two nines) and p99.9 (three nines).
    let nines = -(1.0 - per_replica).log10();
    let (ln_p99, ln_p999) = (latency.p99.ln(), latency.p999.ln());
    let measured = latency.p99 + demand.overheads.replication_ms.map_or(0.0, |added| added.expected);
    (ln_p99 + (ln_p999 - ln_p99) * (nines - 2.0)).exp().max(measured) + demand.round_trip_ms
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::model::term;
    use crate::plan::profile::Profile;
    use crate::plan::samples::{GroundTruth, truth};
    use crate::plan::validate;

    fn demand() -> Demand {
        Demand {
            ingress: 100e6,
            fan_out: 1.0,
            cold_share: 0.0,
            record_bytes: 1024.0,
            batch_bytes: 131_072.0,
            batches_per_request: 1.0,
            fetch_bytes: 131_072.0,
            partitions: 600.0,
            replication: 1.0,
            retention_s: 0.0,
            tiering: None,
            p99_ms: 1000.0,
            round_trip_ms: 0.5,
            queue_groups: 0.0,
            p99_noise: None,
            overheads: Overheads { write_amplification: Some(Range::exact(2.0)), ..Overheads::default() },
            scenario: Scenario::Expected,
        }
    }

    fn node() -> Node {
        Node {
            cores: 2.0,
            usable: 0.5,
            cpu_error: Range::exact(1.0),
            network_bytes_per_s: 1e12,
            disk_bytes: 1e12,
            disk_bytes_per_s: None,
            disks_max: 8.0,
            load_max: 0.7,
        }
    }

    fn sizing<T>(node: &Node, test: impl FnOnce(Sizing<'_>, &GroundTruth) -> T) -> T {
        let truth = truth();
        let profile: Profile = truth.profile();
        let (model, _) = validate::fit_and_validate(&profile).unwrap();
        test(Sizing { model: &model, limits: &profile.limits, node }, &truth)
    }

    #[test]
    fn node_count_matches_hand_calculation() {
        sizing(&node(), |sizing, truth| {
            let demand = Demand { ingress: 5e9, ..demand() };
            let nodes = sizing.min_nodes(&demand, 1..=NODES_MAX).unwrap();
            // Calculate the expected count from the true costs: the load divided by 0.7 must fit on a node.
            let costs = &truth.costs;
            // Millions of items of the given size per second, at 5 GB/s.
            let millions = |item_bytes: f64| 5.0 * 1e3 / item_bytes;
            // Each batch has its own produce request and its own fetch request.
            let cost_per_million_batches = costs[term::MILLION_BATCHES_WRITTEN]
                + costs[term::MILLION_PRODUCE_REQUESTS]
                + costs[term::MILLION_FETCH_REQUESTS];
            let total_cpu = 5.0 * (costs[term::GB_WRITTEN] + costs[term::GB_READ])
                + millions(1024.0) * costs[term::MILLION_RECORDS_WRITTEN]
                + millions(131_072.0) * cost_per_million_batches;
            let Node { cores, usable, load_max, .. } = node();
            let is_enough = |nodes: f64| {
                let partitions = (demand.partitions / nodes).ceil();
                let share = partitions / demand.partitions / load_max;
                let requests_per_core = demand.ingress / demand.batch_bytes * share / cores;
                let commits = truth.commits_per_s(cores, requests_per_core);
                let commit_cpu = commits / 1e6 * costs[term::MILLION_GROUP_COMMITS];
                total_cpu * share + commit_cpu + truth.idle_cores(partitions) <= cores * usable
            };
            let expected = (1..1000).find(|nodes| is_enough(f64::from(*nodes))).unwrap();
            assert_eq!(nodes, expected);
            assert!(nodes > 2);
        });
    }

    #[test]
    fn few_partitions_limit_scale_out() {
        let three = Demand { partitions: 3.0, ..demand() };
        assert!(
            (three.busiest_share(2.0) - 2.0 / 3.0).abs() < 1e-12,
            "one of two nodes holds two of three partitions"
        );
        assert!((three.busiest_share(50.0) - 1.0 / 3.0).abs() < 1e-12, "nodes beyond the third are idle");
        // A third of the load for a week is 20 TB on one node, which can have only eight 1 TB disks.
        let retained = Demand { retention_s: 7.0 * 86_400.0, ..three };
        sizing(&node(), |sizing, _| {
            assert_eq!(sizing.min_nodes(&retained, 1..=NODES_MAX), Err(Resource::Partitions));
            assert!(
                sizing.min_nodes(&Demand { partitions: 120.0, ..retained.clone() }, 1..=NODES_MAX).is_ok()
            );
        });
    }

    #[test]
    fn replication_costs_cpu_network_and_disk() {
        sizing(&node(), |sizing, _| {
            let one = sizing.load(&demand(), 3.0);
            let three = sizing.load(&Demand { replication: 3.0, ..demand() }, 3.0);
            assert!(three.cpu_cores > 2.5 * one.cpu_cores);
            assert!((three.network_in / one.network_in - 3.0).abs() < 1e-9);
            assert!((three.network_out / one.network_out - 3.0).abs() < 1e-9, "consumers plus two followers");
            assert!((three.disk_written / one.disk_written - 3.0).abs() < 1e-9);
            assert!(
                (one.disk_written / (100e6 / 3.0) - 2.0).abs() < 1e-9,
                "the profile's write amplification is 2"
            );
        });
    }

    #[test]
    fn a_replica_is_not_split_across_disks() {
        // Each partition retains 500 GB, so only one fits on a disk of which 850 GB are usable.
        let six = Demand { partitions: 6.0, retention_s: 30_000.0, ..demand() };
        sizing(&node(), |sizing, _| {
            let disks = |partitions| sizing.load(&Demand { partitions, ..six.clone() }, 1.0).disks;
            assert_eq!(format!("{} {} {}", disks(600.0), disks(6.0), disks(3.0)), "4 6 inf");
        });
    }

    #[test]
    fn identifies_each_bottleneck() {
        let bottleneck = |node: Node, demand: Demand| {
            sizing(&node, |sizing, _| {
                let node_load = sizing.load(&demand, 1.0);
                sizing.bottleneck(&node_load, 1.0)
            })
        };
        assert_eq!(bottleneck(node(), demand()), None);
        assert_eq!(bottleneck(node(), Demand { ingress: 50e9, ..demand() }), Some(Resource::Cpu));
        let one_partition = Demand { ingress: 50e9, partitions: 1.0, ..demand() };
        assert_eq!(bottleneck(node(), one_partition), Some(Resource::Partitions));
        assert_eq!(bottleneck(node(), Demand { p99_ms: 0.001, ..demand() }), Some(Resource::Latency));
        assert_eq!(
            bottleneck(Node { network_bytes_per_s: 1e8, ..node() }, demand()),
            Some(Resource::Network)
        );
        let retained = Demand { retention_s: 86_400.0 * 7.0, ..demand() };
        assert_eq!(bottleneck(node(), retained), Some(Resource::DiskSpace));
    }

    #[test]
    fn headroom_ends_at_the_bottleneck() {
        sizing(&node(), |sizing, _| {
            let demand = demand();
            let nodes = f64::from(sizing.min_nodes(&demand, 1..=NODES_MAX).unwrap());
            let (factor, resource) = sizing.headroom(&demand, nodes, 8.0);
            assert_eq!(resource, Resource::Cpu);
            let at = |factor: f64| {
                sizing.load(&Demand { ingress: demand.ingress * factor, ..demand.clone() }, nodes)
            };
            assert!(at(factor).utilization <= 0.7 && at(factor * 1.011).utilization > 0.7);
        });
    }

    #[test]
    fn slowest_replica_determines_p99() {
        let latency = Percentiles { p99: 1.0, p999: 10.0 };
        let at = |replication: f64| replicated_p99(latency, &Demand { replication, ..demand() });
        assert!((at(1.0) - 1.0).abs() < 1e-12);
        // 0.99^(1/2) is 2.30 nines, which gives 10^0.30 ms plus the round trip.
        assert!((at(2.0) - 2.498).abs() < 0.01, "{}", at(2.0));
        assert!(at(3.0) > at(2.0));
    }
}
