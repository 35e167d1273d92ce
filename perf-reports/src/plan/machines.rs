//! Chooses among realistic hardware: common machine sizes, and a node count that Corelane supports.

use std::ops::RangeInclusive;

use super::limits;
use super::profile::Profile;
use super::range::Range;
use super::requirements::Requirements;
use super::sizing::{NODES_MAX, Node, NodeLoad};
use super::validate::{Metric, Validation};
use crate::number::{compact, significant};
use crate::units::{GBIT, format_size};

/// The core counts and network speeds to choose from, unless the user specifies them.
const CORE_COUNTS: [f64; 5] = [2.0, 4.0, 8.0, 16.0, 32.0];
const NETWORK_BYTES_PER_S: [f64; 4] = [GBIT, 10.0 * GBIT, 25.0 * GBIT, 100.0 * GBIT];
const SECONDS_PER_DAY: f64 = 86_400.0;
const NUMBER_WORDS: [&str; 10] =
    ["No", "One", "Two", "Three", "Four", "Five", "Six", "Seven", "Eight", "Nine"];

/// Returns the machine types that the requirements allow, smallest first. Never empty.
pub(super) fn candidates(
    profile: &Profile,
    requirements: &Requirements,
    validation: &Validation,
    disk_bytes: f64,
) -> Vec<Node> {
    let cpu_error = validation.error_factor(&[Metric::Cpu, Metric::Saturation]);
    let mut candidates = Vec::new();
    for cores in requirements.node_cores.map_or(CORE_COUNTS.to_vec(), |given| vec![given]) {
        for network_bytes_per_s in
            requirements.nic_bytes_per_s.map_or(NETWORK_BYTES_PER_S.to_vec(), |given| vec![given])
        {
            candidates.push(Node {
                cores,
                cpu_error: Range::around(1.0, cpu_error),
                profiled_cores: profile.shards,
                disk_error: Range::around(1.0, validation.error_factor(&[Metric::Disk])),
                network_bytes_per_s,
                disk_bytes,
                disk_bytes_per_s: requirements.disk_bytes_per_s,
                // Each disk needs a shard of its own.
                disks_max: f64::from(requirements.disks_max).min(cores),
                load_max: requirements.load_max,
            });
        }
    }
    candidates
}

/// Returns the allowed number of surviving nodes when the spare nodes are down. The survivors must be a
/// majority, so that leaders can be elected, and the whole cluster must have a node for each replica.
pub(super) fn survivor_range(requirements: &Requirements) -> RangeInclusive<u32> {
    let spare = requirements.spare_nodes();
    requirements.replication.saturating_sub(spare).max(spare + 1)..=NODES_MAX.saturating_sub(spare)
}

/// Picks a machine type whose network can carry twice the load, if there is one, so that replicas and
/// consumers can catch up.
pub(super) fn with_network_headroom<'a>(
    candidates: &'a [Node],
    smallest: &'a Node,
    node_load: &NodeLoad,
) -> &'a Node {
    let wanted = 2.0 * node_load.network_in.max(node_load.network_out) / smallest.load_max;
    candidates
        .iter()
        .find(|node| node.cores >= smallest.cores && node.network_bytes_per_s >= wanted)
        .unwrap_or(smallest)
}

/// Summarizes the plan in one sentence.
pub(super) fn summary(nodes: Range, node: &Node, disks: f64, limit: &str) -> String {
    let word =
        |count: f64| NUMBER_WORDS.get(count as usize).map_or(count.to_string(), |word| (*word).to_owned());
    let expected = word(nodes.expected).to_lowercase();
    let number = if nodes.high.is_infinite() {
        format!("{} or more (expected: {expected})", word(nodes.low))
    } else if nodes.high > nodes.low {
        format!("{} to {} (expected: {expected})", word(nodes.low), word(nodes.high).to_lowercase())
    } else {
        word(nodes.expected)
    };
    let (machines, each) = if nodes.high > 1.0 { ("machines", " each") } else { ("machine", "") };
    let cores = if node.cores > 1.0 { format!("{} cores", node.cores) } else { "1 core".to_owned() };
    let times = if disks > 1.0 { format!("{disks} × ") } else { String::new() };
    let (disk, gbit) = (format_size(node.disk_bytes), compact(node.network_bytes_per_s / GBIT));
    format!(
        "{number} {machines} with {cores}, {times}{disk} and {gbit} Gbit/s{each}; {limit} is the bottleneck."
    )
}

/// Returns the utilization, in percent, of each resource whose capacity is known.
pub(super) fn resource_usage(node: &Node, node_load: &NodeLoad) -> Vec<(String, f64)> {
    let disk_throughput = (node_load.disk_written + node_load.disk_read) / node_load.disks;
    let shares = [
        ("saturation", Some(node_load.utilization)),
        ("disk space", Some(node_load.disk_space / (node_load.disks * node.disk_bytes))),
        ("disk bandwidth", node.disk_bytes_per_s.map(|speed| disk_throughput / speed)),
        ("network", Some(node_load.network_in.max(node_load.network_out) / node.network_bytes_per_s)),
    ];
    shares.into_iter().filter_map(|(name, share)| Some((name.to_owned(), share? * 100.0))).collect()
}

/// Returns the conditions that the user must verify for the plan to hold.
pub(super) fn conditions(
    profile: &Profile,
    requirements: &Requirements,
    nodes: u32,
    node: &Node,
    node_load: &NodeLoad,
) -> Vec<String> {
    let mut conditions = limits::settings(&node_load.workload);
    if requirements.disk_bytes_per_s.is_none() {
        conditions.push(format!(
            "The plan assumes that each disk writes {}/s and reads {}/s. The profiled disk did so in a short test, \
             which a write cache or burst credits can inflate. Pass your disk's sustained throughput with --disk-speed.",
            format_size(profile.disk.write_bytes_per_s),
            format_size(profile.disk.read_bytes_per_s)
        ));
    }
    let drive_writes = node_load.disk_written * SECONDS_PER_DAY / (node_load.disks * node.disk_bytes);
    conditions.push(format!(
        "Each disk must be rated for at least {} drive writes per day (DWPD).",
        compact(drive_writes)
    ));
    conditions.push(format!(
        "The profiled disk syncs in {} ms. On a slower disk, latency is higher and each producer sends less. The \
         profile's clients used the loopback interface, so the CPU time of a real network is not included.",
        significant(profile.disk.sync_p50_ms)
    ));
    if node_load.disks > 1.0 {
        conditions.push(format!(
            "List one directory on each of the {} disks in log.dirs; see docs/operate/disks.md.",
            node_load.disks
        ));
    }
    let idle_cores = node.cores % node_load.disks;
    if idle_cores > 0.0 {
        conditions.push(format!(
            "Every disk gets the same number of shards, so the broker and this plan use {} of the {} cores.",
            node.cores - idle_cores,
            node.cores
        ));
    }
    if let Some(tiering) = requirements.tiering {
        let egress = requirements.ingress() * (requirements.fan_out + requirements.queue_groups);
        let free_bytes = node.disk_bytes * node_load.disks - node_load.disk_space;
        conditions.push(tiering.describe_bucket(requirements.ingress(), egress, requirements.retention_s));
        conditions.push(tiering.describe_outage(free_bytes, node_load.appended));
    }
    if requirements.replication == 1 {
        conditions
            .push("With one replica, losing a disk loses its records; consider --replicas 3.".to_owned());
    }
    if requirements.spare_nodes() >= requirements.replication {
        conditions.push(
            "The spare machines only cover load: with that many nodes down, some partitions have no \
             replica."
                .to_owned(),
        );
    }
    if requirements.spare_nodes() > 1 {
        conditions.push(
            "Set cluster.voters=5, so that leaders can be elected with up to two voters down.".to_owned(),
        );
    }
    if nodes > 1 {
        conditions.push(
            "Multiple machines form a cluster; see docs/operate/cluster.md for setup and limitations."
                .to_owned(),
        );
    }
    conditions
}
