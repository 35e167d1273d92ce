//! Finds the ways in which a plan goes beyond what was measured.

use super::demand::Demand;
use super::model::GAIN_PER_DOUBLING;
use super::profile::Case;
use super::sizing::NodeLoad;
use super::validate::{CASES_MIN, Calibration, Metric, UNKNOWN_ERROR_FACTOR};
use super::workload::{Load, Protocol, Workload};
use crate::number::compact;
use crate::units::format_size;

/// The fraction by which a value may lie outside the measured ones. Measured sizes include keys and headers.
const TOLERANCE: f64 = 0.1;

/// Selects one field of a workload.
type Dimension = (&'static str, fn(&Workload) -> f64);

const DIMENSIONS: [Dimension; 8] = [
    ("record bytes", |workload| workload.record_bytes),
    ("batch bytes", |workload| workload.batch_bytes),
    ("linger ms", |workload| workload.linger_ms),
    ("producers", |workload| workload.producers),
    ("consumers per group", |workload| workload.consumers),
    ("fan-out", |workload| workload.fan_out),
    ("replicas", |workload| workload.replicas),
    (
        "partitions or queues",
        |workload| if workload.protocol == Protocol::Mqtt { 1.0 } else { workload.partitions },
    ),
];

/// Lists every way in which the plan extrapolates beyond the measurements.
pub(super) fn extrapolation_reasons(
    calibration: &Calibration,
    demand: &Demand,
    nodes: f64,
    node_load: &NodeLoad,
) -> Vec<String> {
    let cases = calibration.profile.fitted(demand.workload().protocol);
    let most = |figure: &dyn Fn(&Case) -> f64| cases.iter().map(|case| figure(case)).fold(0.0, f64::max);
    let mut reasons = Vec::new();
    if calibration.validation.error_factor(&[Metric::Cpu, Metric::Saturation]).is_none() {
        reasons.push(format!(
            "fewer than {CASES_MIN} different loads were measured: the ratios of the costs are those of another \
             machine, and the ranges assume an error of a factor of {UNKNOWN_ERROR_FACTOR}"
        ));
    }
    if !cases.iter().any(|case| case.is_saturated) {
        reasons.push("the saturation was not measured".to_owned());
    }
    let measured_nodes = most(&|case| case.cluster.nodes);
    if nodes > measured_nodes {
        reasons.push(format!("{nodes} nodes: measured with {measured_nodes}"));
    }
    if cases.iter().all(|case| case.cluster.shared_cores.is_some()) && nodes > 1.0 {
        reasons.push(
            "the measured nodes and clients shared one machine, so a real network's CPU time is missing"
                .to_owned(),
        );
    }
    let (shards, measured_shards) = (node_load.shards, most(&|case| case.cluster.shards));
    if shards > measured_shards {
        reasons.push(format!(
            "{shards} shards per node: measured with {measured_shards}; the expected values assume linear scaling, \
             and the upper ends assume {GAIN_PER_DOUBLING} times the throughput per doubling"
        ));
    } else if shards < measured_shards {
        reasons.push(format!("{shards} shards per node: measured with {measured_shards}"));
    }
    let measured_disks = most(&|case| case.cluster.disks);
    if node_load.disks > measured_disks {
        reasons.push(format!("{} disks per node: measured with {measured_disks}", node_load.disks));
    }
    let stored = |case: &Case| {
        case.loads().iter().map(|load| load.bytes_per_s() * load.workload.replicas).sum::<f64>()
    };
    let fastest = most(&|case| stored(case) / case.cluster.nodes);
    if node_load.network_in > fastest {
        let (planned, fastest) = (format_size(node_load.network_in), format_size(fastest));
        reasons.push(format!("{planned}/s into one node: at most {fastest}/s were measured"));
    }
    let topics = demand.total(|topic| topic.workload.topics);
    let measured_topics = most(&|case| case.mix.iter().map(|load| load.workload.topics).sum());
    if topics > measured_topics {
        reasons.push(format!("{} topics: measured with at most {measured_topics}", compact(topics)));
    }
    let measured: Vec<Workload> =
        cases.iter().flat_map(|case| &case.mix).map(|load: &Load| load.workload).collect();
    let planned = demand.topics.iter().zip(&node_load.workloads);
    let planned: Vec<Workload> =
        planned.map(|(topic, used)| Workload { producers: used.producers, ..topic.workload }).collect();
    reasons.extend(unmeasured_features(demand, &planned, &measured));
    for (name, select) in DIMENSIONS {
        let min = measured.iter().map(select).fold(f64::INFINITY, f64::min);
        let max = measured.iter().map(select).fold(0.0, f64::max);
        let covered = min * (1.0 - TOLERANCE)..=max * (1.0 + TOLERANCE);
        if let Some(value) = planned.iter().map(select).find(|value| !covered.contains(value)) {
            let (value, min, max) = (compact(value), compact(min.round()), compact(max.round()));
            let range = if min == max { min } else { format!("{min} to {max}") };
            reasons.push(format!("{name}: {value}, but measured only with {range}"));
        }
    }
    reasons
}

fn unmeasured_features(demand: &Demand, planned: &[Workload], measured: &[Workload]) -> Vec<String> {
    let is_new = |has: fn(&Workload) -> bool| planned.iter().any(has) && !measured.iter().any(has);
    let features = [
        (is_new(|workload| workload.tls), "TLS was not measured: its cost is estimated from the other costs"),
        (is_new(|workload| !workload.tls), "only TLS was measured: its part of the cost is estimated"),
        (
            is_new(|workload| workload.queue_groups > 0.0),
            "share groups were not measured: their cost is estimated from the other costs",
        ),
        (
            is_new(|workload| workload.protocol == Protocol::Kafka && !workload.keyed),
            "records without keys were not measured",
        ),
        (is_new(|workload| workload.keyed), "records with keys were not measured"),
        (demand.cold_share > 0.0, "reads from disk were not measured, and their CPU time is missing"),
        (
            is_new(|workload| workload.protocol != Protocol::Kafka && workload.replicas > 1.0),
            "forwarding messages between nodes was not measured, and its CPU time is missing",
        ),
        (
            demand.tiering.is_some(),
            "tiered storage was not measured: each upload and download is assumed to cost the CPU time of one \
             consumer, and the memory excludes its cache and buffers",
        ),
    ];
    features.into_iter().filter(|feature| feature.0).map(|feature| feature.1.to_owned()).collect()
}
