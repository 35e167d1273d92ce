//! Finds the minimum number of nodes on which no resource exceeds its limit while the spare nodes are down.

use std::ops::RangeInclusive;

use super::demand::{Demand, Topic};
use super::model::{Limit, Model, Saturation, Usage};
use super::range::{Range, Scenario};
use super::traffic::Cluster;
use super::workload::{Load, Protocol, Workload};

/// The maximum number of nodes in a Corelane cluster.
pub(super) const NODES_MAX: u32 = 64;

/// The usable fraction of a disk. The margin is needed because retention deletes whole segments, and with a
/// delay.
pub(super) const DISK_FILL_MAX: f64 = 0.85;

/// The most producers that a plan suggests.
const PRODUCERS_MAX: f64 = 100_000.0;

/// The share of a record's time that the producers may account for, if the planner chooses their number.
const PRODUCER_SHARE_MAX: f64 = 0.1;

/// The search for the headroom covers the factors from its inverse to this one, and ends within 0.5%.
const HEADROOM_MAX: f64 = 1e6;
const HEADROOM_STEPS: [f64; 2] = [1.1, 1.005];

/// The resources of one node and their allowed utilization.
#[derive(Clone, Debug)]
pub(super) struct Node {
    pub(super) cores: f64,
    /// The factor by which the real CPU use may differ from the model's.
    pub(super) cpu_error: Range,
    /// The shards of a measured node. The pessimistic scenario scales less than linearly beyond them.
    pub(super) measured_shards: f64,
    /// The factor by which the real disk writes may differ from the model's.
    pub(super) disk_error: Range,
    pub(super) network_bytes_per_s: f64,
    pub(super) disk_bytes: f64,
    /// The throughput of one disk.
    pub(super) write_bytes_per_s: f64,
    pub(super) read_bytes_per_s: f64,
    /// Whether the user gave that throughput. Otherwise, it was measured.
    pub(super) has_given_disk_speed: bool,
    pub(super) disks_max: f64,
    /// The maximum planned utilization, as a fraction.
    pub(super) load_max: f64,
}

/// A resource that can limit a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Resource {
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
    pub(super) fn label(self, protocol: Protocol) -> &'static str {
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

/// The load on the busiest node. Network and disk traffic is in bytes per second.
#[derive(Clone, Debug)]
pub(super) struct NodeLoad {
    /// The workload of each topic, with the number of producers that the load was computed for.
    pub(super) workloads: Vec<Workload>,
    /// The usage of a cluster in which all nodes are as busy.
    pub(super) usage: Usage,
    /// The shards of the node, and thereby the cores that it uses.
    pub(super) shards: f64,
    /// The ingress as a fraction of the highest that these producers reach, and what limits that.
    pub(super) saturation: (f64, &'static str),
    /// A topic whose producers cannot send its ingress within `load_max`, and how many can.
    pub(super) lacking_producers: Option<(usize, f64)>,
    /// The used fraction of each resource. The last is that of the saturation with enough producers.
    pub(super) shares: [(Resource, f64); 5],
    /// CPU seconds used per second.
    pub(super) cpu_cores: f64,
    /// The number of partition replicas on the node.
    pub(super) partitions: f64,
    /// The rate at which the replicas on the node grow.
    pub(super) appended: f64,
    pub(super) network_in: f64,
    pub(super) network_out: f64,
    pub(super) disk_written: f64,
    pub(super) disk_read: f64,
    /// Bytes retained on the node.
    pub(super) disk_space: f64,
    pub(super) disks: f64,
    /// The disks that the load needs, which may be more than the node has, and the resource that determines them.
    disks_needed: (f64, Resource),
}

/// The inputs for sizing with one machine type.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sizing<'a> {
    pub(super) model: &'a Model,
    pub(super) node: &'a Node,
}

impl Sizing<'_> {
    /// Computes the load on the busiest of `nodes`, with as few disks as suffice, or else with as many as help.
    pub(super) fn load(&self, demand: &Demand, nodes: f64) -> NodeLoad {
        let mut node_load = self.load_with(demand, nodes, 1.0);
        while node_load.disks < self.node.disks_max
            && (node_load.disks_needed.0 > node_load.disks
                || self.bottleneck(&node_load) == Some(Resource::DiskBandwidth))
        {
            let disks = node_load.disks_needed.0.max(node_load.disks + 1.0).min(self.node.disks_max);
            node_load = self.load_with(demand, nodes, disks);
        }
        // Every disk has the same number of shards, so another disk can put idle cores to use.
        let (disks, cores) = (node_load.disks, self.node.cores);
        if self.bottleneck(&node_load).is_some() && node_load.shards < cores {
            let more = (disks as u32 + 1..=self.node.disks_max as u32).map(f64::from);
            let mut loads = more
                .filter(|more| cores % more < cores % disks)
                .map(|more| self.load_with(demand, nodes, more));
            return loads.find(|other| self.bottleneck(other).is_none()).unwrap_or(node_load);
        }
        node_load
    }

    /// Computes the load on the busiest of `nodes`, each of which has `disks`.
    pub(super) fn load_with(&self, requested: &Demand, nodes: f64, disks: f64) -> NodeLoad {
        // A node holds at most one replica of a partition.
        let demand = &requested.changed(|topic| topic.workload.replicas = topic.workload.replicas.min(nodes));
        let (used_nodes, replicas) = (nodes.min(demand.replicas()), demand.workload().replicas);
        let ingress = demand.busiest(nodes, |topic| topic.ingress);
        let led = demand.busiest_leader(nodes, |topic| topic.ingress);
        let egress = demand.busiest_leader(nodes, Topic::egress);
        let leader_skew = (led / ingress).max(egress / demand.busiest(nodes, Topic::egress)).max(1.0);
        let (node, cluster) = (self.node, Cluster { leader_skew, ..self.cluster(demand, nodes, disks) });
        // Only leaders upload to the bucket, and its cache is assumed never to have what consumers read from it.
        let (uploads, read_share) = demand.tiering.map_or((0.0, 0.0), |tiering| (1.0, tiering.read_share));
        let network_in = ingress * replicas + egress * read_share;
        let network_out = egress + led * (replicas - 1.0 + uploads);
        let network_share = network_in.max(network_out) / node.network_bytes_per_s;

        // The model spreads a load evenly, so it gets the rates at which its nodes are as busy as the busiest.
        let skew = ingress * used_nodes / demand.ingress();
        let streams: Vec<Stream> =
            demand.topics.iter().map(|topic| self.stream(&demand.modeled(topic, skew), &cluster)).collect();
        let usage = self.model.usage(&streams.iter().map(|stream| stream.load).collect::<Vec<_>>(), &cluster);
        let cpu_error = node.cpu_error.at(demand.scenario);
        let cpu_cores = usage.cpu_cores / used_nodes * cpu_error;
        let (own_share, own_limit) = saturation_share(&streams, |stream| stream.saturation);
        let (best_share, best_limit) = saturation_share(&streams, |stream| stream.best);
        let throughput = limiting_resource(best_limit, demand, &cluster);

        let disk_written = usage.disk_bytes_per_s / used_nodes * node.disk_error.at(demand.scenario);
        let disk_read = egress * demand.cold_share + led * uploads;
        let disk_busy = disk_written / node.write_bytes_per_s + disk_read / node.read_bytes_per_s;
        let appended = usage.stored_bytes_per_s / used_nodes;
        let retained = |topic: &Topic| {
            let bytes_per_s = topic.ingress * appended / ingress;
            demand.tiering.map_or(bytes_per_s * topic.retention_s, |tiering| {
                tiering.local_bytes(bytes_per_s, topic.workload.all_replicas(), topic.retention_s)
            })
        };
        let disk_space = demand.busiest(nodes, retained);
        let for_space = demand.disks(nodes, disk_space, node.disk_bytes * DISK_FILL_MAX, retained);
        // All reads of a partition come from the one disk that also writes its leader.
        let leader_busy = |topic: &Topic| {
            let read = topic.egress() * demand.cold_share + topic.ingress * uploads;
            let written = topic.ingress * disk_written / (ingress * replicas);
            (written / node.write_bytes_per_s + read / node.read_bytes_per_s)
                / topic.workload.all_partitions()
        };
        let for_bandwidth = if demand.topics.iter().any(|topic| leader_busy(topic) > node.load_max) {
            f64::INFINITY
        } else {
            demand.disks(nodes, disk_busy, node.load_max, |topic| topic.ingress)
        };
        let lacks_producers = |stream: &Stream| stream.producers_needed > stream.load.workload.producers;
        NodeLoad {
            workloads: streams.iter().map(|stream| stream.load.workload).collect(),
            usage,
            shards: cluster.shards,
            saturation: if network_share > own_share * cpu_error {
                (network_share, "the network")
            } else {
                (own_share * cpu_error, own_limit.label())
            },
            lacking_producers: streams
                .iter()
                .position(lacks_producers)
                .map(|index| (index, streams[index].producers_needed)),
            shares: [
                (Resource::Cpu, cpu_cores / cluster.shards),
                (Resource::Network, network_share),
                (Resource::DiskBandwidth, disk_busy / disks),
                (Resource::DiskSpace, disk_space / (disks * node.disk_bytes)),
                (throughput, best_share * cpu_error),
            ],
            cpu_cores,
            partitions: (demand.replicas() / nodes).ceil(),
            appended,
            network_in,
            network_out,
            disk_written,
            disk_read,
            disk_space,
            disks,
            disks_needed: if for_space > for_bandwidth {
                (for_space, Resource::DiskSpace)
            } else {
                (for_bandwidth, Resource::DiskBandwidth)
            },
        }
    }

    fn cluster(&self, demand: &Demand, nodes: f64, disks: f64) -> Cluster {
        let (node, is_pessimistic) = (self.node, demand.scenario == Scenario::Pessimistic);
        Cluster {
            disks,
            disk_bytes_per_s: node.has_given_disk_speed.then_some(node.write_bytes_per_s),
            round_trip_s: demand.round_trip_s,
            linear_shards: if is_pessimistic { node.measured_shards } else { f64::INFINITY },
            // Every disk has the same number of shards.
            ..Cluster::new(nodes, node.cores - node.cores % disks)
        }
    }

    /// Finds the producers of a topic, and how much they can send if the topic has the cluster to itself.
    fn stream(&self, topic: &Topic, cluster: &Cluster) -> Stream {
        let records_per_s = topic.ingress / topic.workload.record_bytes;
        let saturation =
            |producers| self.model.saturation(&Workload { producers, ..topic.workload }, cluster);
        let (producers_needed, best) =
            search_producers(topic, records_per_s / self.node.load_max, saturation);
        let producers = if topic.has_fixed_producers { topic.workload.producers } else { producers_needed };
        let load = Load { workload: Workload { producers, ..topic.workload }, records_per_s };
        Stream { load, producers_needed, saturation: saturation(producers), best }
    }

    /// Returns the resource of a node that is furthest beyond its limit, or `None` if all suffice.
    pub(super) fn bottleneck(&self, node_load: &NodeLoad) -> Option<Resource> {
        let excess = |(resource, share): (Resource, f64)| {
            (
                resource,
                share / if resource == Resource::DiskSpace { DISK_FILL_MAX } else { self.node.load_max },
            )
        };
        let worst = node_load.shares.map(excess).into_iter().max_by(|a, b| a.1.total_cmp(&b.1));
        let (disks_needed, disk_resource) = node_load.disks_needed;
        let exceeded = worst.filter(|worst| worst.1 > 1.0).map(|worst| worst.0);
        exceeded.or((disks_needed > node_load.disks).then_some(disk_resource))
    }

    /// Returns the smallest sufficient node count within `allowed`, or else the resource that is the
    /// bottleneck.
    pub(super) fn min_nodes(&self, demand: &Demand, allowed: RangeInclusive<u32>) -> Result<u32, Resource> {
        let mut bottleneck = Resource::Cpu;
        // Nodes beyond the number of replicas would be idle.
        let max_useful = (demand.replicas() as u32).max(*allowed.start()).min(*allowed.end());
        for nodes in *allowed.start()..=max_useful {
            match self.bottleneck(&self.load(demand, f64::from(nodes))) {
                None => return Ok(nodes),
                Some(resource) => bottleneck = resource,
            }
        }
        Err(if max_useful < *allowed.end() { Resource::Partitions } else { bottleneck })
    }

    /// Returns the highest multiple of the ingress that the given nodes and disks carry, which is below 1 if they do
    /// not suffice, and the resource that runs out first.
    pub(super) fn headroom(&self, demand: &Demand, nodes: f64, disks: f64) -> (f64, Resource) {
        let exceeded = |factor: f64| {
            let node_load = self.load_with(&demand.changed(|topic| topic.ingress *= factor), nodes, disks);
            self.bottleneck(&node_load).or(node_load.lacking_producers.map(|_| Resource::Producers))
        };
        let mut factor = 1.0;
        while exceeded(factor).is_some() && factor > 1.0 / HEADROOM_MAX {
            factor /= HEADROOM_STEPS[0];
        }
        for step in HEADROOM_STEPS {
            while exceeded(factor * step).is_none() && factor < HEADROOM_MAX {
                factor *= step;
            }
        }
        (factor, exceeded(factor * HEADROOM_STEPS[1]).unwrap_or(Resource::Cpu))
    }
}

/// The load of one topic, and the limits of its throughput.
struct Stream {
    load: Load,
    /// The fewest producers that can send the load within `load_max`.
    producers_needed: f64,
    saturation: Saturation,
    /// The saturation with enough producers.
    best: Saturation,
}

/// Returns the resource of which more would lift the `limit` of the throughput.
fn limiting_resource(limit: Limit, demand: &Demand, cluster: &Cluster) -> Resource {
    let leaves_shards_idle = |topic: &Topic| topic.workload.all_replicas() < cluster.nodes * cluster.shards;
    match limit {
        Limit::Disk => Resource::DiskBandwidth,
        Limit::InFlight | Limit::Clients => Resource::Producers,
        Limit::Shard if demand.topics.iter().any(leaves_shards_idle) => Resource::Partitions,
        Limit::Shard | Limit::Cores => Resource::Cpu,
    }
}

/// Returns the load as a fraction of its saturation, and the limit: that of one topic, or of what all share.
fn saturation_share(streams: &[Stream], saturation: impl Fn(&Stream) -> Saturation) -> (f64, Limit) {
    let sum = |seconds: fn(Saturation) -> f64| -> f64 {
        streams.iter().map(|stream| stream.load.records_per_s * seconds(saturation(stream))).sum()
    };
    let (disk, cores) = (sum(|each| each.disk_s), sum(|each| each.cores_s));
    let shared = (disk + cores, if disk > cores { Limit::Disk } else { Limit::Cores });
    let own = streams.iter().map(|stream| {
        let Saturation { records_per_s, limit, .. } = saturation(stream);
        (stream.load.records_per_s / records_per_s, limit)
    });
    own.fold(shared, |worst, next| if next.0 >= worst.0 { next } else { worst })
}

/// Returns the fewest producers that reach `records_per_s`, and the best saturation that adding producers gives.
/// If none reaches it, the first result is the number with that saturation.
///
/// A given number is raised only while the producers are the limit. Otherwise the broker needs more resources.
fn search_producers(
    topic: &Topic,
    records_per_s: f64,
    saturation: impl Fn(f64) -> Saturation,
) -> (f64, Saturation) {
    let wants_more = |last: Saturation| {
        if topic.has_fixed_producers {
            last.limit.is_of_producers()
        } else {
            last.producer_share > PRODUCER_SHARE_MAX
        }
    };
    let mut producers = topic.workload.producers;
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
