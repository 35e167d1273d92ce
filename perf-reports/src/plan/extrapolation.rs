//! Finds the ways in which a plan goes beyond what its profile measured.

use super::model::GAIN_PER_DOUBLING;
use super::profile::Profile;
use super::sizing::{Demand, Node, NodeLoad};
use super::workload::{Protocol, Workload};
use crate::number::compact;
use crate::units::format_size;

/// Selects one field of a workload.
type Dimension = fn(&Workload) -> f64;

/// Lists every way in which the plan extrapolates beyond the measurements.
pub(super) fn extrapolation_reasons(
    profile: &Profile,
    demand: &Demand,
    node: &Node,
    nodes: u32,
    node_load: &NodeLoad,
) -> Vec<String> {
    let workload = Workload { producers: node_load.workload.producers, ..demand.workload };
    let mut reasons = Vec::new();
    if nodes > 1 {
        reasons.push(format!(
            "{nodes} nodes: the profile had one machine, on which three nodes measured replication; the plan is \
             sized for the busiest node"
        ));
    }
    if workload.protocol != Protocol::Kafka && (workload.replicas > 1.0 || workload.tls) {
        reasons.push(format!(
            "replication and TLS were measured only with Kafka, and forwarding {} messages between nodes not at all",
            workload.protocol.name()
        ));
    }
    if demand.tiering.is_some() {
        reasons.push(
            "tiered storage was not measured: each upload and download is assumed to cost the CPU time of one \
             consumer, and the memory excludes its cache and buffers"
                .to_owned(),
        );
    }
    let (cores, measured_cores) = (node.cores, profile.shards);
    if cores > measured_cores {
        reasons.push(format!(
            "{cores} cores per node: {measured_cores} were measured; the expected values assume linear scaling, and \
             the upper ends assume {GAIN_PER_DOUBLING} times the throughput per doubling"
        ));
    } else if cores < measured_cores {
        reasons.push(format!("{cores} cores per node: {measured_cores} were measured"));
    }
    if node_load.disks > 1.0 {
        reasons.push("multiple disks per node: only one was measured".to_owned());
    }
    let cases = profile.cases().filter(|case| case.workload.protocol == workload.protocol);
    let (workloads, rates): (Vec<Workload>, Vec<f64>) =
        cases.map(|case| (case.workload, case.records_per_s() * case.workload.record_bytes)).unzip();
    let fastest = rates.into_iter().fold(0.0, f64::max);
    if node_load.network_in > fastest {
        let (planned, fastest) = (format_size(node_load.network_in), format_size(fastest));
        reasons.push(format!("{planned}/s into one node: at most {fastest}/s were measured"));
    }
    let dimensions: [(&str, Dimension); 6] = [
        ("record bytes", |workload| workload.record_bytes),
        ("batch bytes", |workload| workload.batch_bytes),
        ("producers", |workload| workload.producers),
        ("consumers per group", |workload| workload.consumers),
        ("fan-out", |workload| workload.fan_out),
        (
            "partitions or queues",
            |workload| if workload.protocol == Protocol::Mqtt { 1.0 } else { workload.partitions },
        ),
    ];
    for (name, select) in dimensions {
        let min = workloads.iter().map(select).fold(f64::INFINITY, f64::min);
        let max = workloads.iter().map(select).fold(0.0, f64::max);
        if !(min..=max).contains(&select(&workload)) {
            let (value, min, max) = (compact(select(&workload)), compact(min), compact(max));
            reasons.push(format!("{name}: {value}, but only {min} to {max} were measured"));
        }
    }
    reasons
}
