//! Finds the minimum number of nodes on which no resource exceeds its limit while the spare nodes are down.

use std::ops::RangeInclusive;

use super::model::{Hardware, Limit, Model, Saturation, Usage};
use super::range::{Range, Scenario};
use super::tiering::Tiering;
use super::traffic::Cluster;
use super::workload::{Protocol, Workload};

/// The maximum number of nodes in a Corelane cluster.
pub(crate) const NODES_MAX: u32 = 64;

/// The usable fraction of a disk. The margin is needed because retention deletes whole segments, and with a
/// delay.
pub(crate) const DISK_FILL_MAX: f64 = 0.85;

/// The most producers that a plan suggests.
const PRODUCERS_MAX: f64 = 100_000.0;

/// The share of a record's time that the producers may account for, if the planner chooses their number.
const PRODUCER_SHARE_MAX: f64 = 0.1;

/// The load on the whole cluster. Rates are per second.
#[derive(Clone, Debug)]
pub(crate) struct Demand {
    pub(super) workload: Workload,
    /// Whether the number of producers is given. Otherwise, there are as few as can send the ingress.
    pub(crate) has_fixed_producers: bool,
    /// Payload bytes received from producers.
    pub(crate) ingress: f64,
    /// The fraction of reads that are served from disk rather than memory.
    pub(crate) cold_share: f64,
    pub(crate) retention_s: f64,
    pub(crate) tiering: Option<Tiering>,
    /// The round-trip time of the network.
    pub(crate) round_trip_s: f64,
    pub(crate) scenario: Scenario,
}

impl Demand {
    pub(crate) fn in_scenario(&self, scenario: Scenario) -> Self {
        Self { scenario, ..self.clone() }
    }

    /// Returns how often each byte is consumed.
    fn reads(&self) -> f64 {
        self.workload.fan_out + self.workload.queue_groups
    }

    /// Returns how often each byte is sent to the bucket. Only leaders upload.
    fn uploads(&self) -> f64 {
        self.tiering.map_or(0.0, |_| 1.0)
    }

    /// Returns how often each byte is read from the bucket, if the cache never has it.
    fn downloads(&self) -> f64 {
        self.tiering.map_or(0.0, |tiering| self.reads() * tiering.read_share)
    }

    /// Returns the total number of partition replicas.
    fn replicas(&self) -> f64 {
        self.workload.partitions * self.workload.replicas
    }

    /// Returns the demand with its replication factor capped at `nodes`, because a node holds at most one
    /// replica of a partition.
    fn capped_to(&self, nodes: f64) -> Self {
        Self {
            workload: Workload { replicas: self.workload.replicas.min(nodes), ..self.workload },
            ..self.clone()
        }
    }

    /// Returns the fraction of all replicas that the busiest of `nodes` holds. A replica cannot be split
    /// between nodes.
    fn busiest_share(&self, nodes: f64) -> f64 {
        (self.replicas() / nodes).ceil() / self.replicas()
    }
}

/// The resources of one node and their allowed utilization.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) cores: f64,
    /// The factor by which the real CPU use may differ from the model's.
    pub(crate) cpu_error: Range,
    /// The shards of the profiled broker. The pessimistic scenario scales less than linearly beyond them.
    pub(crate) profiled_cores: f64,
    /// The factor by which the real disk writes may differ from the model's.
    pub(crate) disk_error: Range,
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
    /// There are too few partitions or queues to use all the cores that the load needs.
    Partitions,
    /// The producers cannot send more.
    Producers,
    Network,
    DiskBandwidth,
    DiskSpace,
}

impl Resource {
    pub(crate) fn label(self, protocol: Protocol) -> &'static str {
        match self {
            Self::Cpu => "CPU",
            Self::Partitions if protocol == Protocol::Amqp => "the number of queues",
            Self::Partitions => "the number of partitions",
            Self::Producers => "the number of producers",
            Self::Network => "the network",
            Self::DiskBandwidth => "disk bandwidth",
            Self::DiskSpace => "disk space",
        }
    }
}

/// The load on one node from its share of the demand. Network and disk traffic is in bytes per second.
#[derive(Clone, Debug)]
pub(crate) struct NodeLoad {
    /// The workload, with the number of producers that the load was computed for.
    pub(super) workload: Workload,
    pub(super) usage: Usage,
    /// The highest throughput of these producers.
    pub(super) saturation: Saturation,
    /// The fewest producers that can send the ingress within `load_max`.
    pub(crate) producers_needed: f64,
    /// The resource that limits `utilization`.
    limit: Resource,
    /// CPU seconds used per second.
    pub(crate) cpu_cores: f64,
    /// The load as a fraction of the saturation with enough producers, or of the cores if that is more.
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
}

/// The inputs for sizing with one machine type.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sizing<'a> {
    pub(crate) model: &'a Model,
    pub(crate) node: &'a Node,
}

impl Sizing<'_> {
    /// Computes the load on the busiest of `nodes`, with as few disks as suffice.
    pub(crate) fn load(&self, demand: &Demand, nodes: f64) -> NodeLoad {
        let mut disks = 1.0;
        loop {
            let node_load = self.load_with(demand, nodes, disks);
            let lacks_disks = node_load.disks > disks
                || self.bottleneck(&node_load, disks) == Some(Resource::DiskBandwidth);
            disks = node_load.disks.max(disks + 1.0);
            if !lacks_disks || disks > self.node.disks_max {
                return node_load;
            }
        }
    }

    /// Computes the load on the busiest of `nodes`, each of which has `disks`.
    pub(crate) fn load_with(&self, requested: &Demand, nodes: f64, disks: f64) -> NodeLoad {
        let (model, node, demand) = (self.model, self.node, &requested.capped_to(nodes));
        // Every disk has the same number of shards.
        let cluster = Cluster { nodes, shards: node.cores - node.cores % disks, disks };
        let hardware = self.hardware(demand, cluster);
        let ingress = demand.ingress * demand.busiest_share(nodes);
        // The model spreads a load evenly, so it gets the rate at which its nodes are as busy as the busiest.
        let used_nodes = nodes.min(demand.replicas());
        let rate = ingress * used_nodes / demand.workload.record_bytes;
        let cpu_error = node.cpu_error.at(demand.scenario);
        // A transfer to or from the bucket counts as one more consumer.
        let fan_out = demand.workload.fan_out + demand.uploads() + demand.downloads();
        let mut workload = Workload { fan_out, ..demand.workload };
        let saturation_with =
            |producers| model.saturation(&Workload { producers, ..workload }, cluster, &hardware);
        let (producers_needed, best) = search_producers(demand, rate / node.load_max, saturation_with);
        let producers = if demand.has_fixed_producers { workload.producers } else { producers_needed };
        let saturation = saturation_with(producers);
        workload.producers = producers;
        let usage = model.usage(&workload, cluster, rate);
        let cpu_cores = usage.cpu_cores / used_nodes * cpu_error * hardware.scaling_loss(node.cores);
        let (cpu_share, saturation_share) = (cpu_cores / node.cores, rate / best.records_per_s * cpu_error);

        let disk_written = usage.disk_bytes_per_s / used_nodes * node.disk_error.at(demand.scenario);
        let disk_read = ingress * (demand.reads() * demand.cold_share + demand.uploads());
        let replicas = (demand.replicas() / nodes).ceil();
        let appended = usage.stored_bytes_per_s / used_nodes * workload.replicas;
        let disk_space = demand.tiering.map_or(appended * demand.retention_s, |tiering| {
            tiering.local_bytes(appended, replicas, demand.retention_s)
        });
        let disks_for_bandwidth = (disk_written / self.write_bytes_per_s()
            + disk_read / node.disk_bytes_per_s.unwrap_or(model.disk.read_bytes_per_s))
            / node.load_max;
        let disks_for_space = disk_space / (node.disk_bytes * DISK_FILL_MAX);
        // A replica is on one disk, so the result is infinite if a single replica needs more than that.
        let replicas_per_disk = (replicas / disks_for_bandwidth.max(disks_for_space)).floor();
        NodeLoad {
            workload,
            usage,
            saturation,
            producers_needed,
            limit: match best.limit {
                _ if cpu_share > saturation_share => Resource::Cpu,
                Limit::Disk => Resource::DiskBandwidth,
                Limit::InFlight | Limit::Clients => Resource::Producers,
                Limit::Shard if replicas < cluster.shards => Resource::Partitions,
                Limit::Shard | Limit::Cores => Resource::Cpu,
            },
            cpu_cores,
            utilization: saturation_share.max(cpu_share),
            partitions: replicas,
            appended,
            network_in: ingress * (workload.replicas + demand.downloads()),
            network_out: ingress * (demand.reads() + workload.replicas - 1.0 + demand.uploads()),
            disk_written,
            disk_read,
            disk_space,
            disks: (replicas / replicas_per_disk).ceil().max(disks),
            disk_bottleneck: if disks_for_space > disks_for_bandwidth {
                Resource::DiskSpace
            } else {
                Resource::DiskBandwidth
            },
        }
    }

    fn write_bytes_per_s(&self) -> f64 {
        self.node.disk_bytes_per_s.unwrap_or(self.model.disk.write_bytes_per_s)
    }

    fn hardware(&self, demand: &Demand, cluster: Cluster) -> Hardware {
        let is_pessimistic = demand.scenario == Scenario::Pessimistic;
        Hardware {
            broker_cores: cluster.nodes * self.node.cores,
            client_cores: f64::INFINITY,
            disk_bytes_per_s: (cluster.nodes * cluster.disks).min(demand.replicas())
                * self.write_bytes_per_s(),
            round_trip_s: demand.round_trip_s,
            linear_cores: if is_pessimistic { self.node.profiled_cores } else { f64::INFINITY },
        }
    }

    /// Returns the first resource of a node that exceeds its limit, or `None` if all suffice. The node may have up
    /// to `disks` disks.
    pub(crate) fn bottleneck(&self, node_load: &NodeLoad, disks: f64) -> Option<Resource> {
        let network = node_load.network_in.max(node_load.network_out);
        if node_load.utilization > self.node.load_max {
            Some(node_load.limit)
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
        Err(if max_useful < *allowed.end() { Resource::Partitions } else { bottleneck })
    }

    /// Returns the factor by which the ingress can grow on the given nodes and disks, in steps of 1%, and the
    /// resource that limits it.
    pub(crate) fn headroom(&self, demand: &Demand, nodes: f64, disks: f64) -> (f64, Resource) {
        let mut factor = 1.0;
        loop {
            let next = factor * 1.01;
            let grown = Demand { ingress: demand.ingress * next, ..demand.clone() };
            let node_load = self.load_with(&grown, nodes, disks);
            match self.bottleneck(&node_load, disks) {
                Some(resource) => return (factor, resource),
                None if node_load.producers_needed > node_load.workload.producers => {
                    return (factor, Resource::Producers);
                }
                // Bound the search.
                None if next > 1e6 => return (factor, Resource::Cpu),
                None => factor = next,
            }
        }
    }
}

/// Returns the fewest producers that reach `records_per_s`, and the best saturation that adding producers gives.
/// If none reaches it, the first result is the number with that saturation.
///
/// A given number is raised only while the producers are the limit. Otherwise the broker needs more resources.
fn search_producers(
    demand: &Demand,
    records_per_s: f64,
    saturation: impl Fn(f64) -> Saturation,
) -> (f64, Saturation) {
    let wants_more = |last: Saturation| {
        if demand.has_fixed_producers {
            last.limit.is_of_producers()
        } else {
            last.producer_share > PRODUCER_SHARE_MAX
        }
    };
    let mut producers = demand.workload.producers;
    let mut next = saturation(producers);
    let (mut needed, mut best) = (producers, next);
    while producers < PRODUCERS_MAX && wants_more(next) {
        producers = (producers * 1.25).ceil();
        next = saturation(producers);
        if next.records_per_s > best.records_per_s {
            if best.records_per_s < records_per_s {
                needed = producers;
            }
            best = next;
        }
    }
    (needed, best)
}
