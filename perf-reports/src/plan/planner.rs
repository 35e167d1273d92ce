//! Computes a capacity plan. Each value records whether it was measured, extrapolated, given or calculated.

use super::extrapolation::extrapolation_reasons;
use super::model::{Limit, Saturation};
use super::profile::Profile;
use super::range::{Range, Scenario};
use super::requirements::Requirements;
use super::sizing::{Demand, NODES_MAX, Node, NodeLoad, Resource, Sizing};
use super::validate::{self, Validation};
use super::workload::{Protocol, Workload};
use super::{limits, machines};
use crate::number::{compact, significant};
use crate::units::{GBIT, format_size};

/// The MQTT sessions with five subscriptions that the default budgets admit per GiB (`docs/operate/sizing.md`).
const SESSIONS_PER_GIB: f64 = 85_000.0;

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
            Self::Calculated => "calculated",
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
    /// How the producers, the shards and the latency behave under this load.
    pub(crate) behavior: Vec<String>,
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
    pub(crate) bottleneck: &'static str,
    /// The factor by which the ingress can grow before the bottleneck is reached.
    pub(crate) headroom: f64,
    /// The maximum planned utilization, as a fraction of saturation.
    pub(crate) load_max: f64,
    pub(crate) validation: Validation,
}

/// The reason why no plan could be made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PlanError {
    /// An option is missing or contradicts another.
    Input(String),
    /// The profile lacks the necessary measurements.
    Profile(String),
    /// No cluster of the allowed machines meets the requirements.
    Infeasible(String),
}

/// Computes the plan that meets `requirements` according to `profile`.
pub(crate) fn compute_plan(profile: &Profile, requirements: &Requirements) -> Result<Plan, PlanError> {
    requirements.check().map_err(PlanError::Input)?;
    limits::check_record(&requirements.workload()).map_err(PlanError::Infeasible)?;
    let disk_bytes = requirements.disk_bytes().map_err(PlanError::Input)?;
    let (model, validation) = validate::fit_and_validate(profile).map_err(PlanError::Profile)?;
    let demand = Demand {
        workload: requirements.workload(),
        has_fixed_producers: requirements.producers.is_some(),
        ingress: requirements.ingress(),
        cold_share: requirements.cold_share,
        retention_s: requirements.retention_s,
        tiering: requirements.tiering,
        round_trip_s: requirements.round_trip_ms / 1e3,
        scenario: Scenario::Expected,
    };
    let machine_types = machines::candidates(profile, requirements, &validation, disk_bytes);
    let sizing_for = |node| Sizing { model: &model, node };
    let tried = machine_types
        .iter()
        .map(|node| (node, sizing_for(node).min_nodes(&demand, machines::survivor_range(requirements))));
    let feasible = tried.filter_map(|(node, survivors)| Some((node, survivors.ok()?)));
    let lacks_producers = |node_load: &NodeLoad| node_load.producers_needed > node_load.workload.producers;
    // Prefer the fewest nodes, and then a type that the producers suffice for. On a tie, the first and therefore
    // smallest type wins.
    let Some((node, survivors)) = feasible.min_by_key(|(node, survivors)| {
        (*survivors, lacks_producers(&sizing_for(node).load(&demand, f64::from(*survivors))))
    }) else {
        return Err(explain_infeasible(
            &sizing_for(&machine_types[machine_types.len() - 1]),
            &demand,
            requirements,
        ));
    };
    let nodes = survivors + requirements.spare_nodes();
    limits::check_partitions(&demand.workload, nodes).map_err(PlanError::Infeasible)?;
    let survivors = f64::from(survivors);
    let node_load = sizing_for(node).load(&demand, survivors);
    if lacks_producers(&node_load) {
        let (load_max, limit) = (compact(node.load_max * 100.0), describe_producers(&node_load));
        return Err(PlanError::Infeasible(format!(
            "the producers would exceed {load_max} % of their capacity. {limit}"
        )));
    }
    let node = machines::with_network_headroom(&machine_types, node, &node_load);
    let sizing = sizing_for(node);
    let (headroom, bottleneck) = sizing.headroom(&demand, survivors, node_load.disks);
    let bottleneck = bottleneck.label(requirements.protocol);
    let reasons = extrapolation_reasons(profile, &demand, node, nodes, &node_load);
    let source = if reasons.is_empty() { Source::Measured } else { Source::Extrapolated };
    let node_range = node_range(&sizing, &demand, requirements, node_load.disks);
    let estimates = estimates(profile, requirements, &sizing, &demand, node_range, source);
    let mut behavior = vec![
        describe_producers(&node_load),
        describe_shards(&node_load),
        describe_latency(profile, &node_load.workload),
    ];
    behavior.extend(describe_memory(profile, requirements, node, nodes, &node_load));
    Ok(Plan {
        profile: format!(
            "{} on {} cores of {}, recorded {}",
            profile.broker, profile.shards, profile.host.cpu, profile.started_at
        ),
        behavior,
        summary: machines::summary(node_range, node, node_load.disks, bottleneck),
        assumptions: requirements.client_settings(&node_load.workload, false),
        conditions: machines::conditions(profile, requirements, nodes, node, &node_load),
        resource_usage: machines::resource_usage(node, &node_load),
        requirements: requirements.describe(),
        estimates,
        reasons,
        bottleneck,
        headroom,
        load_max: node.load_max,
        validation,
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

/// Describes what limits a producer, and how many the load needs.
fn describe_producers(node_load: &NodeLoad) -> String {
    let Saturation { records_per_s, limit, .. } = node_load.saturation;
    let workload = &node_load.workload;
    let remedy = match (limit, workload.protocol) {
        (Limit::InFlight, Protocol::Kafka) => {
            " A larger --batch or more --partitions put more into each request."
        }
        (Limit::InFlight, _) => " A higher --in-flight raises that.",
        _ => "",
    };
    let needed = if node_load.producers_needed > workload.producers {
        format!(" This load needs about {} producers.", compact(node_load.producers_needed))
    } else {
        String::new()
    };
    format!(
        "With {} producer{}, the load saturates at about {}/s, limited mostly by {}.{remedy}{needed}",
        compact(workload.producers),
        if workload.producers > 1.0 { "s" } else { "" },
        format_size(records_per_s * workload.record_bytes),
        limit.label()
    )
}

/// Describes on how many shards of the cluster the load runs.
fn describe_shards(node_load: &NodeLoad) -> String {
    let usage = node_load.usage;
    let shards = format!("{} shard{}", usage.shards, if usage.shards > 1.0 { "s" } else { "" });
    match node_load.workload.protocol {
        Protocol::Kafka if usage.is_spread => format!(
            "The load saturates a packed topic, so the broker spreads it over {shards} after some seconds. \
             `corelane topic spread` does so in advance."
        ),
        Protocol::Kafka => format!(
            "As one topic, the load stays packed, with its leaders on {shards}. Several topics use more shards, which share fewer \
             commits and so take more CPU time."
        ),
        Protocol::Amqp | Protocol::Mqtt => format!("The messages are stored by {shards}."),
    }
}

/// Describes the latency that the profile measured at its lightest load of this kind.
fn describe_latency(profile: &Profile, workload: &Workload) -> String {
    let is_similar = |other: &Workload| {
        other.protocol == workload.protocol
            && (other.replicas > 1.0) == (workload.replicas > 1.0)
            && (other.protocol != Protocol::Kafka || other.linger_ms == 0.0)
    };
    let cases = profile.cases().filter(|case| is_similar(&case.workload));
    let lightest =
        cases.filter_map(|case| Some((case.rate?, case.latency_ms()?))).min_by(|a, b| a.0.total_cmp(&b.0));
    let measured = lightest.map_or(String::new(), |(rate, (p50, p99))| {
        format!(
            " At {} records/s without linger, the profile measured a median of {} ms and a p99 of {} ms.",
            compact(rate),
            significant(p50),
            significant(p99)
        )
    });
    let test = if workload.protocol == Protocol::Kafka { "loadgen produce --rate" } else { "your clients" };
    format!("Latency is not predicted.{measured} Measure your load with {test}.")
}

/// Describes the memory that a node needs to admit its sessions or partitions, unless its buffers take more.
fn describe_memory(
    profile: &Profile,
    requirements: &Requirements,
    node: &Node,
    nodes: u32,
    node_load: &NodeLoad,
) -> Option<String> {
    let survivors = f64::from(nodes - requirements.spare_nodes());
    let (subject, gib) = if let Some(sessions) = sessions_per_node(requirements, node_load, survivors) {
        ("sessions", (sessions / SESSIONS_PER_GIB).max(node.cores * 1.5))
    } else {
        let bytes = limits::admission_bytes(&node_load.workload, f64::from(nodes), node.cores);
        if bytes <= buffer_bytes(profile, node) {
            return None;
        }
        (requirements.protocol.partitions_name(), bytes / limits::MIB / 1024.0)
    };
    let gib = compact(gib.ceil());
    Some(format!("The broker admits {subject} by its memory, so each machine needs at least {gib} GiB."))
}

/// Returns the memory of a node under load. Each shard has its own buffers.
fn buffer_bytes(profile: &Profile, node: &Node) -> f64 {
    profile.resident_bytes_max() / profile.shards * node.cores
}

/// Returns the MQTT sessions on each of the surviving nodes, or `None` for other protocols.
fn sessions_per_node(requirements: &Requirements, node_load: &NodeLoad, survivors: f64) -> Option<f64> {
    let sessions = requirements.sessions.unwrap_or(node_load.workload.producers);
    (requirements.protocol == Protocol::Mqtt).then(|| sessions / survivors)
}

/// Explains why even the largest machine type cannot meet the requirements.
fn explain_infeasible(sizing: &Sizing<'_>, demand: &Demand, requirements: &Requirements) -> PlanError {
    let allowed = machines::survivor_range(requirements);
    // Find the limiting resource on the assumption that there are enough partitions.
    let partitions = demand.workload.partitions;
    let spread = with_partitions(demand, partitions.max(f64::from(*allowed.end()) * sizing.node.cores));
    let limit = sizing.min_nodes(&spread, allowed).err().unwrap_or(Resource::Partitions);
    let unit = requirements.protocol.partitions_name();
    let message = match limit {
        Resource::Partitions => match partitions_needed(sizing, demand, requirements) {
            Some(needed) => format!(
                "the requirements cannot be met with --{unit} {}: too few to spread the load over \
                 enough cores, disks and nodes; about {} are needed",
                compact(partitions),
                compact(needed)
            ),
            None => format!("the requirements cannot be met with {} or more {unit}", compact(partitions)),
        },
        _ => format!(
            "the requirements cannot be met: even with the maximum of {NODES_MAX} machines, {} is the \
             bottleneck",
            limit.label(requirements.protocol)
        ),
    };
    PlanError::Infeasible(message)
}

/// Returns the approximate minimum number of partitions with which a plan exists, searching in steps of 10%.
fn partitions_needed(sizing: &Sizing<'_>, demand: &Demand, requirements: &Requirements) -> Option<f64> {
    let candidates =
        std::iter::successors(Some(demand.workload.partitions), |partitions| Some((partitions * 1.1).ceil()));
    candidates.take_while(|partitions| *partitions < 1e6).find(|partitions| {
        sizing
            .min_nodes(&with_partitions(demand, *partitions), machines::survivor_range(requirements))
            .is_ok()
    })
}

fn with_partitions(demand: &Demand, partitions: f64) -> Demand {
    Demand { workload: Workload { partitions, ..demand.workload }, ..demand.clone() }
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
    let disks = sizing.load(demand, survivors).disks;
    let load = |scenario| sizing.load_with(&demand.in_scenario(scenario), survivors, disks);
    let node_load = load(Scenario::Expected);
    let ranges = [
        ("nodes", nodes, "", source),
        ("cores", nodes.times(sizing.node.cores), "", source),
        ("disks", nodes.times(node_load.disks), "", source),
        ("cpu_cores_busy", Range::from_fn(|scenario| load(scenario).cpu_cores), "", source),
        ("utilization", Range::from_fn(|scenario| load(scenario).utilization * 100.0), "%", source),
        (
            "disk_written_mb_per_s",
            Range::from_fn(|scenario| load(scenario).disk_written / 1e6),
            "MB/s",
            source,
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
    if requirements.protocol != Protocol::Mqtt {
        put("partitions_per_node", node_load.partitions, "", Source::Calculated);
    }
    if demand.tiering.is_some() {
        put("bucket_gb", demand.ingress * demand.retention_s / 1e9, "GB", Source::Calculated);
    }
    put("producers", node_load.workload.producers, "", source);
    let saturation = node_load.saturation.records_per_s * node_load.workload.record_bytes;
    put("saturation_mb_per_s", saturation / 1e6, "MB/s", source);
    put("shards_in_use", node_load.usage.shards, "", source);
    let sessions = sessions_per_node(requirements, &node_load, survivors).unwrap_or(0.0);
    let used = buffer_bytes(profile, sizing.node) + sessions * profile.mqtt_session_bytes;
    put(
        "memory_gb_per_node",
        used.max(limits::admission_bytes(&node_load.workload, nodes.expected, sizing.node.cores)) / 1e9,
        "GB",
        source,
    );
    estimates
}
