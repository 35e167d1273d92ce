//! Finds the ways in which a plan goes beyond what its profile measured.

use super::curve::Shape;
use super::machines::GAIN_PER_DOUBLING;
use super::model::{Model, shape};
use super::profile::{Network, Profile, Role};
use super::requirements::Requirements;
use super::sizing::{Demand, NodeLoad, Sizing};
use crate::number::{compact, significant};
use crate::units::format_size;

/// Lists every way in which the plan extrapolates beyond the measurements.
pub(super) fn extrapolation_reasons(
    profile: &Profile,
    requirements: &Requirements,
    demand: &Demand,
    sizing: &Sizing<'_>,
    nodes: u32,
    node_load: &NodeLoad,
) -> Vec<String> {
    let mut reasons = Vec::new();
    if nodes > 1 {
        reasons.push(format!(
            "{nodes} nodes: only one was measured, and the plan is sized for the busiest node"
        ));
    }
    if demand.overheads.follower_s_per_gb.is_some() {
        reasons
            .push("replication was measured with three replicas that shared one machine and disk".to_owned());
    } else if requirements.replication > 1 {
        reasons.push(
            "replication was not measured: each follower is assumed to cost one read on the leader \
             and one write"
                .to_owned(),
        );
    }
    if demand.tiering.is_some() {
        reasons.push(
            "tiered storage was not measured: each upload and download is assumed to cost the CPU time of one \
             consumer, and the memory excludes its cache and buffers"
                .to_owned(),
        );
    }
    if demand.queue_groups > 0.0 {
        reasons.push(
            "queues were measured on one node, with a backlog of 1 KiB records and no retries".to_owned(),
        );
    }
    let (cores, measured_cores) = (sizing.node.cores, profile.broker.cores);
    if cores > measured_cores {
        reasons.push(format!(
            "{cores} cores per node: {measured_cores} were measured; the expected values assume linear scaling, and \
             the upper ends assume {GAIN_PER_DOUBLING} times the throughput per doubling"
        ));
    } else if cores < measured_cores {
        reasons.push(format!("{cores} cores per node: {measured_cores} were measured"));
    }
    let fastest = profile.points.iter().map(|point| point.written.bytes / point.seconds).fold(0.0, f64::max);
    if node_load.network_in > fastest {
        let (planned, fastest) = (format_size(node_load.network_in), format_size(fastest));
        reasons.push(format!("{planned}/s into one node: at most {fastest}/s were measured"));
    }
    if profile.clients_on_host {
        reasons.push(match sizing.model.busy {
            Some(_) => {
                "clients shared the profiled host; a dedicated node is assumed to be able to use their \
             CPU share"
                    .to_owned()
            }
            None => "clients shared the profiled host and their CPU use is unknown; dedicated nodes may \
             perform better"
                .to_owned(),
        });
    }
    add_out_of_range(profile, demand, sizing.model, node_load, &mut reasons);
    if profile.limits.network == Network::Loopback {
        reasons
            .push("the network was measured on loopback; a real network has a different CPU cost".to_owned());
    }
    if node_load.disks > 1.0 {
        reasons.push("multiple disks per node: only one was measured".to_owned());
    }
    reasons
}

/// Selects one dimension of a [`Shape`].
type Dimension = fn(&Shape) -> f64;

/// Adds a reason for each size or load that lies outside the measured range.
fn add_out_of_range(
    profile: &Profile,
    demand: &Demand,
    model: &Model,
    node_load: &NodeLoad,
    reasons: &mut Vec<String>,
) {
    let shapes: Vec<Shape> = profile
        .points(Role::Calibration)
        .into_iter()
        .filter(|point| point.written.bytes > 0.0)
        .map(shape)
        .collect();
    let dimensions: [(&str, &str, f64, Dimension); 4] = [
        ("records", "bytes", demand.record_bytes, |shape| shape.record_bytes),
        ("batches", "bytes", demand.batch_bytes, |shape| shape.batch_bytes),
        ("partitions", "per node", node_load.partitions, |shape| shape.partitions),
        ("reads", "per write", demand.fan_out, |shape| shape.fan_out),
    ];
    for (name, unit, value, select) in dimensions {
        let min = shapes.iter().map(select).fold(f64::INFINITY, f64::min);
        let max = shapes.iter().map(select).fold(0.0, f64::max);
        // Allow 1% of slack, because the measured sizes are averages.
        if value < min * 0.99 || value > max * 1.01 {
            let (value, min, max) = (compact(value), compact(min), compact(max));
            reasons.push(format!("{name}: {value} {unit}, but only {min} to {max} were measured"));
        }
    }
    let work_shape = Shape {
        record_bytes: demand.record_bytes,
        batch_bytes: demand.batch_bytes,
        partitions: node_load.partitions,
        fan_out: demand.fan_out,
    };
    if let Some((min_load, _)) =
        model.measured_loads(&work_shape).filter(|range| node_load.utilization < range.0)
    {
        let (load, min_load) = (significant(node_load.utilization * 100.0), significant(min_load * 100.0));
        reasons.push(format!(
            "latency at {load} % load: the lowest measured load is {min_load} %, so p99 may be lower"
        ));
    }
}
