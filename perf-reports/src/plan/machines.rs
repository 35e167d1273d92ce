//! Chooses among realistic hardware: common machine sizes, and a node count that Corelane supports.

use std::ops::RangeInclusive;

use super::demand::{Demand, Topic};
use super::limits;
use super::range::Range;
use super::requirements::Requirements;
use super::sizing::{NODES_MAX, Node, NodeLoad};
use super::validate::{Calibration, Metric, UNKNOWN_ERROR_FACTOR};
use crate::number::{compact, significant};
use crate::units::{GBIT, format_size};

/// The core counts and network speeds to choose from, unless the user specifies them.
const CORE_COUNTS: [f64; 5] = [2.0, 4.0, 8.0, 16.0, 32.0];
const NETWORK_BYTES_PER_S: [f64; 4] = [GBIT, 10.0 * GBIT, 25.0 * GBIT, 100.0 * GBIT];
const SECONDS_PER_DAY: f64 = 86_400.0;
const NUMBER_WORDS: [&str; 10] =
    ["no", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine"];

/// Returns the machine types that the requirements allow, smallest first. Never empty.
///
/// # Errors
/// Fails if the size or the speed of a disk is unknown.
pub(super) fn candidates(
    calibration: &Calibration,
    requirements: &Requirements,
    demand: &Demand,
) -> Result<Vec<Node>, String> {
    let Calibration { profile, model, validation } = calibration;
    let stored = |topic: &Topic| {
        let retention_s = topic.retention_s.min(requirements.local_retention.unwrap_or(f64::INFINITY));
        topic.ingress * retention_s * topic.workload.replicas
    };
    // The size of the measured disks says nothing about the planned machines.
    let disk_bytes = requirements.disk.ok_or(format!(
        "the workload stores {} in total; specify the disk size per machine, for example --disk 8TB",
        format_size(demand.total(stored))
    ))?;
    let write_bytes_per_s = (requirements.disk_speed.or(model.disk.write_bytes_per_s))
        .ok_or("the run never saturated the cluster; specify the throughput of a disk, for example --disk-speed 1GB/s")?;
    let error =
        |metrics| Range::around(1.0, validation.error_factor(metrics).unwrap_or(UNKNOWN_ERROR_FACTOR));
    let node = |cores: f64, network_bytes_per_s| Node {
        cores,
        cpu_error: error(&[Metric::Cpu, Metric::Saturation]),
        measured_shards: profile.cases.iter().map(|case| case.cluster.shards).fold(1.0, f64::max),
        disk_error: error(&[Metric::Disk]),
        network_bytes_per_s,
        disk_bytes,
        write_bytes_per_s,
        read_bytes_per_s: requirements
            .disk_speed
            .or(model.disk.read_bytes_per_s)
            .unwrap_or(write_bytes_per_s),
        has_given_disk_speed: requirements.disk_speed.is_some(),
        // Each disk needs a shard of its own.
        disks_max: f64::from(requirements.disks_max).min(cores),
        load_max: requirements.load_max / 100.0,
    };
    let mut candidates = Vec::new();
    for cores in requirements.node_cores.map_or(CORE_COUNTS.to_vec(), |given| vec![given]) {
        let networks = requirements.nic.map_or(NETWORK_BYTES_PER_S.to_vec(), |given| vec![given]);
        candidates.extend(networks.into_iter().map(|network| node(cores, network)));
    }
    Ok(candidates)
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

/// Describes a number of machines of one type, such as "Five to seven (expected: five) machines with 4 cores, …".
pub(super) fn describe(nodes: Range, node: &Node, disks: f64) -> String {
    let mut number = describe_count(nodes);
    number[..1].make_ascii_uppercase();
    let (machines, each) = if nodes.high > 1.0 { ("machines", " each") } else { ("machine", "") };
    let cores = if node.cores > 1.0 { format!("{} cores", node.cores) } else { "1 core".to_owned() };
    let times = if disks > 1.0 { format!("{disks} × ") } else { String::new() };
    let (disk, gbit) = (format_size(node.disk_bytes), compact(node.network_bytes_per_s / GBIT));
    format!("{number} {machines} with {cores}, {times}{disk} and {gbit} Gbit/s{each}")
}

pub(super) fn describe_count(nodes: Range) -> String {
    let word = |count: f64| match NUMBER_WORDS.get(count as usize) {
        Some(word) if nodes.high < NUMBER_WORDS.len() as f64 => (*word).to_owned(),
        _ if count.is_finite() => count.to_string(),
        _ => format!("more than {NODES_MAX}"),
    };
    if nodes.high > nodes.low {
        format!("{} (expected: {})", nodes.format(word), word(nodes.expected))
    } else {
        word(nodes.expected)
    }
}

/// Returns the conditions that the user must verify for the plan to hold.
pub(super) fn conditions(
    calibration: &Calibration,
    requirements: &Requirements,
    demand: &Demand,
    node: &Node,
    node_load: &NodeLoad,
) -> Vec<String> {
    let mut conditions: Vec<String> = node_load.workloads.iter().flat_map(limits::settings).collect();
    conditions.dedup();
    let (disk, speed) = (calibration.profile.disk, format_size(node.write_bytes_per_s));
    if !node.has_given_disk_speed {
        let source = if disk.write_bytes_per_s.is_some() {
            format!(
                "and reads {}/s. The profiled disk did so in a short test",
                format_size(node.read_bytes_per_s)
            )
        } else {
            "and reads as much. That is the most that the run wrote, which other limits can lower".to_owned()
        };
        conditions.push(format!(
            "The plan assumes that each disk writes {speed}/s {source}, and a write cache or burst credits can \
             inflate it. Pass your disk's sustained throughput with --disk-speed."
        ));
    }
    let drive_writes = node_load.disk_written * SECONDS_PER_DAY / (node_load.disks * node.disk_bytes);
    conditions.push(format!(
        "Each disk must be rated for at least {} drive writes per day (DWPD).",
        compact(drive_writes)
    ));
    let sync = disk.sync_p50_ms.map_or(String::new(), |ms| format!(", in {} ms", significant(ms)));
    conditions.push(format!(
        "Each disk must sync as fast as the measured one{sync}. On a slower disk, latency is higher and each \
         producer sends less."
    ));
    if node_load.disks > 1.0 {
        conditions.push(format!(
            "List one directory on each of the {} disks in log.dirs; see docs/operate/disks.md.",
            node_load.disks
        ));
    }
    if node_load.shards < node.cores {
        conditions.push(format!(
            "Every disk gets the same number of shards, so the broker and this plan use {} of the {} cores.",
            node_load.shards, node.cores
        ));
    }
    if let Some(tiering) = demand.tiering {
        let free_bytes = node.disk_bytes * node_load.disks - node_load.disk_space;
        let bytes = demand.total(|topic| topic.ingress * topic.retention_s);
        conditions.push(tiering.describe_bucket(bytes, demand.ingress(), demand.total(Topic::egress)));
        conditions.push(tiering.describe_outage(free_bytes, node_load.appended));
    }
    if requirements.replication == 1 {
        conditions
            .push("With one replica, losing a disk loses its records; consider --replicas 3.".to_owned());
    }
    if requirements.spare_nodes() > 1 {
        conditions.push(
            "Set cluster.voters=5, so that leaders can be elected with up to two voters down.".to_owned(),
        );
    }
    if node_load.usage.traffic.nodes > 1.0 {
        conditions.push(
            "Multiple machines form a cluster; see docs/operate/cluster.md for setup and limitations."
                .to_owned(),
        );
    }
    conditions
}
