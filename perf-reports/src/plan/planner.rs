//! Computes a capacity plan. Each value records whether it was measured, extrapolated, given or calculated.

use super::curve::Shape;
use super::machines;
use super::model::{Model, shape};
use super::profile::{Network, Point, Profile, Role};
use super::requirements::Requirements;
use super::sizing::{Demand, NODES_MAX, NodeLoad, Resource, Sizing};
use super::validate::{self, Validation};
use crate::number::{compact, significant};
use crate::units::GBIT;

/// How a planned value was obtained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    /// Predicted by the model, within the measured range.
    Measured,
    /// Predicted by the model, outside the measured range. The plan lists the reasons.
    Extrapolated,
    /// Specified by the user.
    Given,
    /// Calculated from the user's input alone.
    Calculated,
}

impl Source {
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Measured => "measured",
            Self::Extrapolated => "extrapolated",
            Self::Given => "given",
            Self::Calculated => "reckoned",
        }
    }
}

/// One value of a plan.
#[derive(Clone, Debug)]
pub(crate) struct Estimate {
    pub(crate) name: &'static str,
    pub(crate) value: f64,
    pub(crate) unit: &'static str,
    pub(crate) source: Source,
}

/// A capacity plan.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) summary: String,
    /// The defaults that were used for omitted requirements.
    pub(crate) assumptions: Vec<String>,
    /// What the user must verify for the plan to hold.
    pub(crate) conditions: Vec<String>,
    /// The utilization of each resource on the busiest machine, in percent.
    pub(crate) resource_usage: Vec<(String, f64)>,
    /// A description of the profiled broker and host.
    pub(crate) profile: String,
    pub(crate) requirements: String,
    pub(crate) estimates: Vec<Estimate>,
    /// The reasons why values are extrapolated.
    pub(crate) reasons: Vec<String>,
    pub(crate) bottleneck: Resource,
    /// The factor by which the ingress can grow before the bottleneck is reached.
    pub(crate) headroom: f64,
    /// The maximum planned utilization, as a fraction of saturation.
    pub(crate) load_max: f64,
    pub(crate) validation: Validation,
    /// The latency curve for this workload, as pairs of percent of saturation and p99 in milliseconds.
    pub(crate) curve: Vec<(f64, f64)>,
    /// The planned operating point on the curve.
    pub(crate) planned: Option<(f64, f64)>,
    pub(crate) target_p99_ms: f64,
}

/// The reason why no plan could be made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PlanError {
    /// A required input is missing. The message asks the user for it.
    MissingInput(String),
    /// The profile lacks the necessary measurements.
    Profile(String),
    /// No cluster of the allowed machines meets the requirements.
    Infeasible(String),
}

/// Computes the plan that meets `requirements` according to `profile`.
pub(crate) fn compute_plan(profile: &Profile, requirements: &Requirements) -> Result<Plan, PlanError> {
    let disk_bytes = requirements.disk_bytes().map_err(PlanError::MissingInput)?;
    let (model, validation) = validate::fit_and_validate(profile).map_err(PlanError::Profile)?;
    let demand = demand(profile, requirements).map_err(PlanError::Profile)?;
    if let Some(sync) = profile.limits.sync_p50_ms.filter(|sync| *sync > requirements.p99_ms) {
        return Err(PlanError::Infeasible(format!(
            "a p99 of {} ms cannot be met: the median sync latency of the profiled disk is {} ms",
            significant(requirements.p99_ms),
            significant(sync)
        )));
    }
    let machine_types = machines::candidates(profile, requirements, &model, disk_bytes);
    let sizing_for = |node| Sizing { model: &model, limits: &profile.limits, node };
    let tried = machine_types
        .iter()
        .map(|node| (node, sizing_for(node).min_nodes(&demand, machines::survivor_range(requirements))));
    let feasible = tried.filter_map(|(node, survivors)| Some((node, survivors.ok()?)));
    // Prefer the fewest nodes. On a tie, the first and therefore smallest machine type wins.
    let Some((node, survivors)) = feasible.min_by_key(|(_, survivors)| *survivors) else {
        return Err(explain_infeasible(
            &sizing_for(&machine_types[machine_types.len() - 1]),
            &demand,
            requirements,
        ));
    };
    let nodes = survivors + requirements.spare_nodes();
    let survivors = f64::from(survivors);
    let node_load = sizing_for(node).load(&demand, survivors);
    let node = machines::with_network_headroom(&machine_types, node, &node_load);
    let sizing = sizing_for(node);
    let (headroom, bottleneck) = sizing.headroom(&demand, survivors, node_load.disks);
    let reasons = extrapolation_reasons(profile, requirements, &demand, &sizing, nodes, &node_load);
    let source = if reasons.is_empty() { Source::Measured } else { Source::Extrapolated };
    let estimates = estimates(profile, requirements, &sizing, nodes, &node_load, source);
    Ok(Plan {
        profile: format!(
            "{} on {} ({} cores of {}), profiled {} by loadgen {}",
            profile.broker.name,
            profile.host.name,
            profile.broker.cores,
            profile.host.cpu_model,
            profile.started_at,
            profile.tool.version
        ),
        summary: machines::summary(nodes, node, node_load.disks, bottleneck),
        assumptions: requirements.assumptions(),
        conditions: machines::conditions(profile, requirements, nodes, &node_load),
        resource_usage: machines::resource_usage(node, &node_load),
        planned: node_load.p99_ms.map(|p99| (node_load.utilization * 100.0, p99)),
        target_p99_ms: requirements.p99_ms,
        requirements: requirements.describe(),
        estimates,
        reasons,
        bottleneck,
        headroom,
        load_max: node.load_max,
        validation,
        curve: sizing.curve(&demand, survivors),
    })
}

/// Converts the requirements into a demand, taking request sizes from the most similar profile points.
fn demand(profile: &Profile, requirements: &Requirements) -> Result<Demand, String> {
    let calibration = profile.points(Role::Calibration);
    let write_point = nearest(calibration.iter().filter(|point| point.written.bytes > 0.0), requirements)
        .ok_or("the profile has no calibration point with writes")?;
    let has_reads = requirements.fan_out > 0.0 || requirements.replication > 1;
    let read_point = nearest(calibration.iter().filter(|point| point.read.bytes > 0.0), requirements);
    if has_reads && read_point.is_none() {
        return Err(
            "the profile has no calibration point with reads, so consumers and replication cannot be planned"
                .to_owned(),
        );
    }
    if !calibration.iter().any(|point| point.latency_ms.is_some()) {
        return Err(
            "the profile has no calibration point with latencies, so p99 cannot be planned".to_owned()
        );
    }
    Ok(Demand {
        ingress: requirements.ingress(),
        fan_out: requirements.fan_out,
        cold_share: requirements.cold_share,
        record_bytes: requirements.record_bytes(),
        batch_bytes: requirements.batch_bytes(),
        batches_per_request: write_point.written.batches / write_point.written.requests,
        fetch_bytes: read_point.map_or(f64::INFINITY, |point| point.read.bytes / point.read.requests),
        partitions: requirements.partitions(),
        replication: f64::from(requirements.replication),
        retention_s: requirements.retention_s,
        p99_ms: requirements.p99_ms,
        round_trip_ms: requirements.round_trip_ms,
    })
}

/// Returns the point whose record and batch sizes are closest to the required ones.
fn nearest<'a>(
    points: impl Iterator<Item = &'a &'a Point>,
    requirements: &Requirements,
) -> Option<&'a Point> {
    let distance = |point: &Point| {
        let record = (point.record_bytes / requirements.record_bytes()).ln().abs();
        let batch = (point.batch_bytes() / requirements.batch_bytes()).ln().abs();
        record + batch
    };
    points.copied().min_by(|one, other| distance(one).total_cmp(&distance(other)))
}

/// Explains why even the largest machine type cannot meet the requirements.
fn explain_infeasible(sizing: &Sizing<'_>, demand: &Demand, requirements: &Requirements) -> PlanError {
    let allowed = machines::survivor_range(requirements);
    // Find the limiting resource on the assumption that there are enough partitions.
    let spread = Demand {
        partitions: demand.partitions.max(f64::from(*allowed.end()) * sizing.node.cores),
        ..demand.clone()
    };
    let limit = sizing.min_nodes(&spread, allowed).err().unwrap_or(Resource::Partitions);
    let message = match (limit, sizing.min_p99(demand)) {
        (Resource::Latency, Some(min_p99)) => format!(
            "a p99 of {} ms cannot be met: the lowest p99 that this profile predicts for such records \
             is {} ms, with any number of nodes",
            significant(demand.p99_ms),
            significant(min_p99)
        ),
        (Resource::Partitions, _) => match partitions_needed(sizing, demand, requirements) {
            Some(needed) => format!(
                "the requirements cannot be met with {} partitions: too few to spread the load over \
                 enough cores and nodes; about {} are needed",
                compact(demand.partitions),
                compact(needed)
            ),
            None => format!(
                "the requirements cannot be met with {} or more partitions",
                compact(demand.partitions)
            ),
        },
        _ => format!(
            "the requirements cannot be met: even with the maximum of {NODES_MAX} machines, {} is the \
             bottleneck",
            limit.label()
        ),
    };
    PlanError::Infeasible(message)
}

/// Returns the approximate minimum number of partitions with which a plan exists, searching in steps of 10%.
fn partitions_needed(sizing: &Sizing<'_>, demand: &Demand, requirements: &Requirements) -> Option<f64> {
    let candidates =
        std::iter::successors(Some(demand.partitions), |partitions| Some((partitions * 1.1).ceil()));
    candidates.take_while(|partitions| *partitions < 1e6).find(|partitions| {
        sizing
            .min_nodes(
                &Demand { partitions: *partitions, ..demand.clone() },
                machines::survivor_range(requirements),
            )
            .is_ok()
    })
}

/// Lists every way in which the plan extrapolates beyond the measurements.
fn extrapolation_reasons(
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
    if requirements.replication > 1 {
        reasons.push(
            "replication was not measured: each follower is assumed to cost one read on the leader \
             and one write"
                .to_owned(),
        );
    }
    if sizing.node.cores.total_cmp(&profile.broker.cores).is_ne() {
        reasons.push(format!("{} cores per node: {} were measured", sizing.node.cores, profile.broker.cores));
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
        reasons.push(format!("latency at {load} % load: the lowest measured load is {min_load} %"));
    }
}

/// Computes the plan's values for the state in which the spare nodes are down.
fn estimates(
    profile: &Profile,
    requirements: &Requirements,
    sizing: &Sizing<'_>,
    nodes: u32,
    node_load: &NodeLoad,
    source: Source,
) -> Vec<Estimate> {
    let node_count = f64::from(nodes);
    let mut estimates = Vec::new();
    let mut put = |name, value, unit, source| estimates.push(Estimate { name, value, unit, source });
    put("nodes", node_count, "", source);
    put("cores", node_count * sizing.node.cores, "", source);
    put(
        "cores_per_node",
        sizing.node.cores,
        "",
        if requirements.node_cores.is_some() { Source::Given } else { source },
    );
    let network_source =
        if requirements.nic_bytes_per_s.is_some() { Source::Given } else { Source::Calculated };
    put("network_gbit_per_s", sizing.node.network_bytes_per_s / GBIT, "Gbit/s", network_source);
    put("disk_gb", sizing.node.disk_bytes / 1e9, "GB", Source::Given);
    put("cpu_cores_busy", node_load.cpu_cores, "", source);
    put("utilisation", node_load.utilization * 100.0, "%", source);
    if let Some(p99) = node_load.p99_ms {
        put("p99_ms", p99, "ms", source);
    }
    put("disks", node_count * node_load.disks, "", source);
    put("disks_per_node", node_load.disks, "", source);
    put("disk_space_gb", node_load.disk_space / 1e9, "GB", Source::Calculated);
    let disk_source = if sizing.model.written_per_byte.is_some() { source } else { Source::Extrapolated };
    put("disk_written_mb_per_s", node_load.disk_written / 1e6, "MB/s", disk_source);
    put("disk_read_mb_per_s", node_load.disk_read / 1e6, "MB/s", Source::Calculated);
    put("network_in_mb_per_s", node_load.network_in / 1e6, "MB/s", Source::Calculated);
    put("network_out_mb_per_s", node_load.network_out / 1e6, "MB/s", Source::Calculated);
    put("partitions_per_node", node_load.partitions, "", Source::Calculated);
    let bytes_per_s = node_load.network_in + node_load.network_out;
    if let Some(memory) = sizing.model.memory_bytes(node_load.partitions, bytes_per_s) {
        // Each core has its own buffers.
        let memory = memory * (sizing.node.cores / profile.broker.cores).max(1.0);
        put("memory_gb_per_node", memory / 1e9, "GB", source);
    }
    estimates
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::samples::{sample_requirements, truth};

    fn value(plan: &Plan, name: &str) -> f64 {
        plan.estimates.iter().find(|estimate| estimate.name == name).unwrap().value
    }

    fn plan(requirements: &Requirements) -> Plan {
        compute_plan(&truth().profile(), requirements).unwrap()
    }

    fn infeasible_reason(requirements: &Requirements) -> String {
        match compute_plan(&truth().profile(), requirements) {
            Err(PlanError::Infeasible(message)) => message,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn load_within_measured_range_needs_one_node_without_extrapolation() {
        let mut profile = truth().profile();
        profile.clients_on_host = false;
        profile.limits.network = Network::Nic;
        let plan = compute_plan(&profile, &sample_requirements()).unwrap();
        assert_eq!(plan.reasons, Vec::<String>::new());
        assert!((value(&plan, "nodes") - 1.0).abs() < 1e-9);
        let estimate = plan.estimates.iter().find(|estimate| estimate.name == "p99_ms").unwrap();
        assert_eq!(estimate.source, Source::Measured);
        // 100 MB/s with a write amplification of 2, retained for 24 hours.
        assert!((value(&plan, "disk_written_mb_per_s") - 200.0).abs() < 1.0);
        assert!((value(&plan, "disk_space_gb") - 8640.0).abs() < 1.0);
    }

    #[test]
    fn replication_growth_and_core_count_are_marked_extrapolated() {
        let input = Requirements {
            replication: 3,
            node_cores: Some(8.0),
            growth: 0.5,
            years: 2.0,
            ..sample_requirements()
        };
        let plan = plan(&input);
        assert!(value(&plan, "nodes") >= 3.0);
        let reasons = plan.reasons.join("; ");
        for part in [
            "nodes: only one was measured",
            "replication was not measured",
            "8 cores per node",
            "loopback",
            "clients",
        ] {
            assert!(reasons.contains(part), "{part} in {reasons}");
        }
        assert!(
            plan.requirements.contains("225 MB/s") && plan.requirements.contains("one machine down"),
            "{}",
            plan.requirements
        );
        assert!(
            plan.estimates.iter().all(|estimate| estimate.source != Source::Measured),
            "{:?}",
            plan.estimates
        );
    }

    #[test]
    fn sizes_outside_measured_range_are_reported() {
        let plan =
            plan(&Requirements { record_bytes: Some(50_000.0), fan_out: 6.0, ..sample_requirements() });
        let reasons = plan.reasons.join("; ");
        assert!(
            reasons.contains("records: 50,000 bytes") && reasons.contains("reads: 6 per write"),
            "{reasons}"
        );
    }

    #[test]
    fn spare_nodes_are_added_to_the_minimum() {
        let large = Requirements { ingress_bytes_per_s: 5e9, ..sample_requirements() };
        let without = value(&plan(&large), "nodes");
        let with = value(&plan(&Requirements { spare_nodes: Some(2), ..large }), "nodes");
        assert!((with - without - 2.0).abs() < 1e-9);
    }

    #[test]
    fn infeasible_plans_report_the_cause_and_a_remedy() {
        let message = infeasible_reason(&Requirements { p99_ms: 0.5, ..sample_requirements() });
        assert!(message.contains("a p99 of 0.500 ms cannot be met: the lowest"), "{message}");
        let message = infeasible_reason(&Requirements { p99_ms: 0.01, ..sample_requirements() });
        assert!(message.contains("median sync latency"), "{message}");
        let message = infeasible_reason(&Requirements {
            ingress_bytes_per_s: 20e9,
            partitions: Some(2.0),
            ..sample_requirements()
        });
        assert!(message.contains("2 partitions: too few to spread the load"), "{message}");
        let enough: f64 = message
            .split("about ")
            .nth(1)
            .unwrap()
            .split(' ')
            .next()
            .unwrap()
            .replace(',', "")
            .parse()
            .unwrap();
        assert!(
            compute_plan(
                &truth().profile(),
                &Requirements {
                    ingress_bytes_per_s: 20e9,
                    partitions: Some(enough),
                    ..sample_requirements()
                }
            )
            .is_ok()
        );
        let message = infeasible_reason(&Requirements {
            ingress_bytes_per_s: 1e14,
            partitions: Some(1e6),
            ..sample_requirements()
        });
        assert!(message.contains("maximum of 64 machines, CPU is"), "{message}");
    }

    #[test]
    fn profile_without_reads_cannot_plan_consumers() {
        let mut profile = truth().profile();
        profile.points.retain(|point| point.read.bytes == 0.0);
        assert!(
            matches!(compute_plan(&profile, &sample_requirements()), Err(PlanError::Profile(message)) if message.contains("reads"))
        );
        let no_readers = Requirements { fan_out: 0.0, ..sample_requirements() };
        assert!(compute_plan(&profile, &no_readers).is_ok());
    }

    #[test]
    fn headroom_is_limited_by_the_bottleneck() {
        let plan = plan(&sample_requirements());
        assert!(plan.headroom > 1.0 && plan.headroom < 20.0, "{}", plan.headroom);
        let slow = Requirements { nic_bytes_per_s: Some(200e6), ..sample_requirements() };
        let plan = compute_plan(&truth().profile(), &slow).unwrap();
        assert_eq!(plan.bottleneck, Resource::Network);
        // The load is 100 MB/s, and the limit is 70% of 200 MB/s.
        assert!((plan.headroom - 1.4).abs() < 0.02, "{}", plan.headroom);
    }
}
