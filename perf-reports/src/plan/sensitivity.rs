//! Shows which input costs the machines, by sizing the cluster again with one input changed at a time.

use std::ops::RangeInclusive;

use super::demand::{Demand, Topic};
use super::sizing::Sizing;
use super::workload::Protocol;

/// The most changes that a plan lists.
const CHANGES_MAX: usize = 6;

/// A change that saves no machine is listed only if it saves this fraction of the CPU time.
const CPU_SAVING_MIN: f64 = 0.05;

/// A change to every topic: its description, whether it applies only to Kafka, and its effect.
type Change = (&'static str, bool, fn(&mut Topic));

const CHANGES: [Change; 10] = [
    ("half the ingress", false, |topic| topic.ingress /= 2.0),
    ("half the retention", false, |topic| topic.retention_s /= 2.0),
    ("a quarter of the producers", false, |topic| {
        topic.workload.producers = quarter(topic.workload.producers);
    }),
    ("a fan-out of 1", false, |topic| topic.workload.fan_out = topic.workload.fan_out.min(1.0)),
    ("no TLS", false, |topic| topic.workload.tls = false),
    ("records of twice the size", false, |topic| topic.workload.record_bytes *= 2.0),
    ("no keys", true, |topic| topic.workload.keyed = false),
    ("a quarter of the partitions", true, |topic| {
        topic.workload.partitions = quarter(topic.workload.partitions);
    }),
    ("a quarter of the consumers", true, |topic| {
        topic.workload.consumers = quarter(topic.workload.consumers);
    }),
    ("--linger 50 --batch 256KiB", true, |topic| {
        topic.workload.linger_ms = topic.workload.linger_ms.max(50.0);
        topic.workload.batch_bytes = topic.workload.batch_bytes.max(262_144.0);
    }),
];

/// The expected result of a plan with one input changed.
#[derive(Clone, Debug)]
pub(super) struct Alternative {
    pub(super) change: String,
    /// The machines of the plan's type that are needed, or infinity.
    pub(super) nodes: f64,
    /// The busy cores of the busiest machine, if their number stays as planned.
    pub(super) cpu_cores: f64,
}

/// Returns the unchanged plan, and then the changes that save the most. The plan has `survivors` and `spare` nodes.
pub(super) fn alternatives(
    sizing: &Sizing<'_>,
    demand: &Demand,
    allowed: &RangeInclusive<u32>,
    survivors: f64,
    spare: u32,
) -> Vec<Alternative> {
    let disks = sizing.load(demand, survivors).disks;
    let evaluate = |change: String, demand: &Demand| {
        let node_load = sizing.load_with(demand, survivors, disks);
        let nodes = sizing.min_nodes(demand, allowed.clone()).ok();
        let nodes = nodes.filter(|nodes| sizing.load(demand, f64::from(*nodes)).lacking_producers.is_none());
        let nodes = nodes.map_or(f64::INFINITY, |nodes| f64::from(nodes + spare));
        Alternative { change, nodes, cpu_cores: node_load.cpu_cores }
    };
    let planned = evaluate("as planned".to_owned(), demand);
    let is_kafka = demand.workload().protocol == Protocol::Kafka;
    let changes = CHANGES.iter().filter(|(_, is_for_kafka, _)| is_kafka || !is_for_kafka);
    let changed = changes.map(|(name, _, change)| ((*name).to_owned(), demand.changed(change)));
    let without = (0..demand.topics.len()).filter(|_| demand.topics.len() > 1).map(|index| {
        let mut others = demand.clone();
        others.topics.remove(index);
        (format!("without topic {}", index + 1), others)
    });
    let mut found: Vec<Alternative> = (changed.chain(without))
        .filter(|(_, other)| other.topics != demand.topics)
        .map(|(change, other)| evaluate(change, &other))
        .filter(|other| {
            other.nodes < planned.nodes
                || other.nodes <= planned.nodes
                    && other.cpu_cores < planned.cpu_cores * (1.0 - CPU_SAVING_MIN)
        })
        .collect();
    found.sort_by(|a, b| a.nodes.total_cmp(&b.nodes).then(a.cpu_cores.total_cmp(&b.cpu_cores)));
    [planned].into_iter().chain(found.into_iter().take(CHANGES_MAX)).collect()
}

fn quarter(count: f64) -> f64 {
    (count / 4.0).ceil()
}
