//! Computes a capacity plan. Each value records whether it was measured, extrapolated, given or calculated.

use super::extrapolation::extrapolation_reasons;
use super::machines;
use super::model::Model;
use super::overheads::Overheads;
use super::profile::{Feature, Point, Profile, Role};
use super::range::{Range, Scenario};
use super::requirements::Requirements;
use super::sizing::{Demand, NODES_MAX, Node, Resource, Sizing};
use super::validate::{self, ValidatedMetric, Validation};
use crate::number::{compact, significant};
use crate::units::GBIT;

/// The variation of p99 between repeated measurements above which a profile cannot rule out a latency target.
const P99_NOISE_MAX: f64 = 0.25;

const CPU_METRICS: [ValidatedMetric; 3] =
    [ValidatedMetric::CpuPerGb, ValidatedMetric::CpuPerRequest, ValidatedMetric::Saturation];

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
    pub(crate) value: Range,
    pub(crate) unit: &'static str,
    pub(crate) source: Source,
}

/// A capacity plan.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) summary: String,
    /// Why the profile cannot confirm the latency target, if it cannot.
    pub(crate) latency_warning: Option<String>,
    /// The measured overheads that the plan includes.
    pub(crate) overheads: Vec<String>,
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
    requirements.check_tiering().map_err(PlanError::MissingInput)?;
    let disk_bytes = requirements.disk_bytes().map_err(PlanError::MissingInput)?;
    let (model, validation) = validate::fit_and_validate(profile).map_err(PlanError::Profile)?;
    let demand = demand(profile, requirements, &model, &validation).map_err(PlanError::Profile)?;
    if let Some(sync) = profile.limits.sync_p50_ms.filter(|sync| *sync > requirements.p99_ms) {
        return Err(PlanError::Infeasible(format!(
            "a p99 of {} ms cannot be met on the profiled machine: the median sync latency of its disk is {} ms",
            significant(requirements.p99_ms),
            significant(sync)
        )));
    }
    let machine_types = machines::candidates(
        profile,
        requirements,
        &model,
        disk_bytes,
        validation.error_factor(&CPU_METRICS),
    );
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
    let node_range = node_range(&sizing, &demand, requirements, node_load.disks);
    let p99 =
        node_load.p99_ms.map(|p99| Range::around(p99, validation.error_factor(&[ValidatedMetric::P99])));
    let mut estimates = estimates(profile, requirements, &sizing, &demand, node_range, source);
    estimates.extend(p99.map(|value| Estimate { name: "p99_ms", value, unit: "ms", source }));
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
        latency_warning: p99.and_then(|p99| latency_warning(profile, &demand, p99)),
        overheads: demand.overheads.describe(),
        summary: machines::summary(node_range, node, node_load.disks, bottleneck),
        assumptions: requirements.assumptions(),
        conditions: machines::conditions(profile, requirements, nodes, node, &node_load),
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

/// Returns how many machines of the chosen type each scenario needs. The count is infinite if none suffices.
fn node_range(sizing: &Sizing<'_>, demand: &Demand, requirements: &Requirements, disks: f64) -> Range {
    let node = Node { disks_max: disks, ..sizing.node.clone() };
    let sizing = Sizing { node: &node, ..*sizing };
    Range::from_fn(|scenario| {
        let survivors =
            sizing.min_nodes(&demand.in_scenario(scenario), machines::survivor_range(requirements));
        survivors.map_or(f64::INFINITY, |survivors| f64::from(survivors + requirements.spare_nodes()))
    })
}

/// Returns a warning if the range of the predicted p99 reaches above the target.
fn latency_warning(profile: &Profile, demand: &Demand, p99: Range) -> Option<String> {
    let mut sentences = vec![format!(
        "The p99 target of {} ms is unconfirmed: this profile predicts {} ms.",
        compact(demand.p99_ms),
        p99.format(significant)
    )];
    sentences.extend(demand.p99_noise.map(|noise| {
        format!(
            "Its p99 varied by {:.0} % between repeats, which is too noisy to show a limit of the broker.",
            noise * 100.0
        )
    }));
    let light_load = profile.features(Feature::Replication).filter_map(|point| {
        let run = if demand.replication > 1.0 { &point.measured } else { point.baseline.as_ref()? };
        Some(run.latency_ms?.p99)
    });
    let light_load = Range::of(&light_load.collect::<Vec<_>>());
    sentences.extend(
        light_load.map(|p99| format!("At a light load, it measured {} ms.", p99.format(significant))),
    );
    sentences.push("Test your workload on your hardware with loadgen produce --rate.".to_owned());
    (p99.high > demand.p99_ms).then(|| sentences.join(" "))
}

/// Converts the requirements into a demand, taking request sizes from the most similar profile points.
fn demand(
    profile: &Profile,
    requirements: &Requirements,
    model: &Model,
    validation: &Validation,
) -> Result<Demand, String> {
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
        tiering: requirements.tiering,
        p99_ms: requirements.p99_ms,
        round_trip_ms: requirements.round_trip_ms,
        queue_groups: requirements.queue_groups,
        p99_noise: validation.noise_of(ValidatedMetric::P99).filter(|noise| *noise > P99_NOISE_MAX),
        overheads: Overheads::new(profile, model, requirements)?,
        scenario: Scenario::Expected,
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
        (Resource::Latency, Some(min_p99)) if demand.p99_noise.is_none() => format!(
            "a p99 of {} ms cannot be met on the profiled machine: the lowest p99 at the measured loads is {} ms. \
             This is not a limit of the broker; a lighter load or a faster disk may meet the target",
            significant(demand.p99_ms),
            significant(min_p99)
        ),
        (Resource::Partitions, _) => match partitions_needed(sizing, demand, requirements) {
            Some(needed) => format!(
                "the requirements cannot be met with {} partitions: too few to spread the load over \
                 enough cores, disks and nodes; about {} are needed",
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

/// Computes the plan's values for the state in which the spare nodes are down.
fn estimates(
    profile: &Profile,
    requirements: &Requirements,
    sizing: &Sizing<'_>,
    demand: &Demand,
    nodes: Range,
    source: Source,
) -> Vec<Estimate> {
    let survivors = nodes.expected - f64::from(requirements.spare_nodes());
    let load = |scenario| sizing.load(&demand.in_scenario(scenario), survivors);
    let node_load = load(Scenario::Expected);
    let disk_source =
        if demand.overheads.write_amplification.is_some() { source } else { Source::Extrapolated };
    let ranges = [
        ("nodes", nodes, "", source),
        ("cores", nodes.times(sizing.node.cores), "", source),
        ("disks", nodes.times(node_load.disks), "", source),
        ("cpu_cores_busy", Range::from_fn(|scenario| load(scenario).cpu_cores), "", source),
        ("utilisation", Range::from_fn(|scenario| load(scenario).utilization * 100.0), "%", source),
        (
            "disk_written_mb_per_s",
            Range::from_fn(|scenario| load(scenario).disk_written / 1e6),
            "MB/s",
            disk_source,
        ),
    ];
    let mut estimates =
        Vec::from(ranges.map(|(name, value, unit, source)| Estimate { name, value, unit, source }));
    let mut put = |name, value, unit, source| {
        estimates.push(Estimate { name, value: Range::exact(value), unit, source });
    };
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
    put("disks_per_node", node_load.disks, "", source);
    put("disk_space_gb", node_load.disk_space / 1e9, "GB", Source::Calculated);
    put("disk_read_mb_per_s", node_load.disk_read / 1e6, "MB/s", Source::Calculated);
    put("network_in_mb_per_s", node_load.network_in / 1e6, "MB/s", Source::Calculated);
    put("network_out_mb_per_s", node_load.network_out / 1e6, "MB/s", Source::Calculated);
    put("partitions_per_node", node_load.partitions, "", Source::Calculated);
    if demand.tiering.is_some() {
        put("bucket_gb", demand.ingress * demand.retention_s / 1e9, "GB", Source::Calculated);
    }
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
    use crate::plan::profile::Network;
    use crate::plan::samples::{GroundTruth, profile_with_features, sample_requirements, truth};

    fn range(plan: &Plan, name: &str) -> Range {
        plan.estimates.iter().find(|estimate| estimate.name == name).unwrap().value
    }

    fn value(plan: &Plan, name: &str) -> f64 {
        range(plan, name).expected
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
    fn measured_features_add_their_cpu_time() {
        let profile = profile_with_features();
        let base = Requirements { node_cores: Some(32.0), ..sample_requirements() };
        let busy = |input: &Requirements| value(&compute_plan(&profile, input).unwrap(), "cpu_cores_busy");
        // 0.1 GB/s is received and sent at 4 s/GB, or consumed by two share groups at 5 s/GB.
        assert!((busy(&Requirements { tls: true, ..base.clone() }) - busy(&base) - 0.8).abs() < 1e-6);
        assert!((busy(&Requirements { queue_groups: 2.0, ..base.clone() }) - busy(&base) - 1.0).abs() < 1e-6);
        // Each of three nodes leads 0.1 GB/s, which goes to two followers at 2 s/GB.
        let replicated = Requirements {
            replication: 3,
            spare_nodes: Some(0),
            ingress_bytes_per_s: 300e6,
            retention_s: 60.0,
            disk_bytes_per_s: Some(1e12),
            ..base.clone()
        };
        assert!((busy(&replicated) - busy(&base) - 0.4).abs() < 1e-6);
        let reasons = compute_plan(&profile, &replicated).unwrap().reasons.join("; ");
        assert!(reasons.contains("replication was measured"), "{reasons}");
    }

    #[test]
    fn ranges_widen_with_noise_and_with_unmeasured_cores() {
        let plan = |noise, cores| {
            let input = Requirements {
                ingress_bytes_per_s: 20e9,
                partitions: Some(1000.0),
                retention_s: 60.0,
                disk_bytes_per_s: Some(1e12),
                node_cores: Some(cores),
                ..sample_requirements()
            };
            compute_plan(&GroundTruth { noise, ..truth() }.profile(), &input).unwrap()
        };
        let width = |plan: &Plan| range(plan, "utilisation").high / range(plan, "utilisation").low;
        let (exact, noisy) = (plan(0.0, 2.0), plan(0.2, 2.0));
        assert!(width(&exact) < 1.05 && width(&noisy) > 1.2, "{} {}", width(&exact), width(&noisy));
        assert!((width(&plan(0.0, 8.0)) / width(&exact) - 1.25 * 1.25).abs() < 1e-6);
        let nodes = range(&noisy, "nodes");
        assert!(nodes.low < nodes.expected && nodes.expected < nodes.high, "{nodes:?}");
        assert!(noisy.summary.starts_with(&format!("{} to {} ", nodes.low, nodes.high)), "{}", noisy.summary);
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
        assert!(message.contains("a p99 of 0.500 ms cannot be met on the profiled machine"), "{message}");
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
