//! Computes a capacity plan. Each value records whether it was measured, extrapolated, given or calculated.

use super::demand::Demand;
use super::extrapolation::extrapolation_reasons;
use super::range::{Range, Scenario};
use super::requirements::Requirements;
use super::sensitivity::{self, Alternative};
use super::sizing::{NODES_MAX, Node, NodeLoad, Resource, Sizing};
use super::validate::Calibration;
use super::workload::{Client, Protocol};
use super::{limits, machines};
use crate::number::compact;
use crate::units::{GBIT, format_duration, format_size};

/// The MQTT sessions with five subscriptions that the default budgets admit per GiB (`docs/operate/sizing.md`).
const SESSIONS_PER_GIB: f64 = 85_000.0;

/// The default size of a shard's tail cache.
const TAIL_CACHE_BYTES: f64 = 60.0 * limits::MIB;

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
    /// Returns what precedes a value from this source.
    pub(super) fn mark(self) -> &'static str {
        if self == Self::Extrapolated { "≈ " } else { "" }
    }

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
pub(crate) struct Plan<'a> {
    pub(super) calibration: &'a Calibration,
    pub(super) summary: String,
    /// Whether the machines are expected to suffice. Only a given number can fail to.
    pub(crate) suffices: bool,
    /// How the producers, the shards and the latency behave under this load.
    pub(super) behavior: Vec<String>,
    /// The defaults that were used for omitted requirements.
    pub(super) assumptions: Vec<String>,
    /// The conditions that the user must verify for the plan to hold.
    pub(super) conditions: Vec<String>,
    /// The utilization of each resource on the busiest machine, in percent.
    pub(super) resource_usage: Vec<(String, f64)>,
    pub(super) requirements: String,
    pub(super) estimates: Vec<Estimate>,
    pub(super) alternatives: Vec<Alternative>,
    /// The reasons why values are extrapolated.
    pub(super) reasons: Vec<String>,
    /// The resource that runs out first, and the multiple of the ingress at which it does.
    pub(super) bottleneck: &'static str,
    pub(super) headroom: f64,
    /// The maximum planned utilization, as a fraction.
    pub(super) load_max: f64,
}

/// The reason why no plan could be made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PlanError {
    /// An option is missing or contradicts another.
    Input(String),
    /// The necessary measurements are missing.
    Profile(String),
    /// No cluster of the allowed machines meets the requirements.
    Infeasible(String),
}

/// The machines of a plan, and their load while the spare nodes are down.
struct Design<'a> {
    calibration: &'a Calibration,
    requirements: &'a Requirements,
    demand: &'a Demand,
    sizing: Sizing<'a>,
    survivors: f64,
    nodes: f64,
    node_load: NodeLoad,
}

/// Computes the plan that meets `requirements`, or checks the number of nodes that they give.
pub(crate) fn compute_plan<'a>(
    calibration: &'a Calibration,
    requirements: &Requirements,
) -> Result<Plan<'a>, PlanError> {
    let protocol = requirements.protocol;
    let demand = &requirements.demand(measured_client(calibration, protocol)?).map_err(PlanError::Input)?;
    for topic in &demand.topics {
        limits::check_record(&topic.workload).map_err(PlanError::Infeasible)?;
    }
    let machine_types = machines::candidates(calibration, requirements, demand).map_err(PlanError::Input)?;
    let (node, survivors) = choose(calibration, requirements, demand, &machine_types)?;
    let (allowed, spare) = (machines::survivor_range(requirements), requirements.spare_nodes());
    limits::check_partitions(demand, survivors + spare).map_err(PlanError::Infeasible)?;
    let (survivors, nodes) = (f64::from(survivors), f64::from(survivors + spare));
    let node_load = Sizing { model: &calibration.model, node }.load(demand, survivors);
    let node = machines::with_network_headroom(&machine_types, node, &node_load);
    // The ranges and the alternatives count machines of this type, with these disks.
    let node = &Node { disks_max: node_load.disks, ..node.clone() };
    let sizing = Sizing { model: &calibration.model, node };
    let node_load = sizing.load_with(demand, survivors, node_load.disks);
    let design = Design { calibration, requirements, demand, sizing, survivors, nodes, node_load };
    let node_load = &design.node_load;
    if let Some((index, needed)) = node_load.lacking_producers {
        let owner =
            if demand.topics.len() > 1 { format!("Topic {}", index + 1) } else { "This load".to_owned() };
        let remedy = if protocol == Protocol::Kafka {
            "a larger --batch or more --partitions"
        } else {
            "a higher --in-flight"
        };
        return Err(PlanError::Infeasible(format!(
            "the producers would exceed {} % of their capacity. {} {owner} needs about {} producers, or fewer with {remedy}.",
            compact(requirements.load_max),
            design.describe_saturation(""),
            compact(needed)
        )));
    }
    let (headroom, bottleneck) = sizing.headroom(demand, survivors, node_load.disks);
    let bottleneck = bottleneck.label(protocol);
    let reasons = extrapolation_reasons(calibration, demand, nodes, node_load);
    let source = if reasons.is_empty() { Source::Measured } else { Source::Extrapolated };
    let needed = design.needed_nodes();
    let mut behavior = vec![design.describe_saturation(source.mark()), design.describe_shards()];
    behavior.extend(design.describe_memory());
    behavior.extend(design.explain_upper_end(needed));
    behavior.push("Latency is not predicted. Measure it with your load.".to_owned());
    let assumed = requirements.client_settings(&node_load.workloads, false).into_iter().enumerate();
    let assumptions = assumed.filter(|(_, settings)| !settings.is_empty()).flat_map(|(index, settings)| {
        if demand.topics.len() > 1 {
            vec![format!("topic {} ({})", index + 1, settings.join(", "))]
        } else {
            settings
        }
    });
    let chosen = requirements.nodes.filter(|_| requirements.node_cores.is_none()).map(|nodes| {
        format!("--cores {} (chosen for --nodes {nodes}; all counts are of this machine type)", node.cores)
    });
    let shares = node_load.shares[..4].iter().map(|(resource, share)| (resource.label(protocol), *share));
    let shares = shares.chain([("saturation", node_load.saturation.0)]);
    Ok(Plan {
        calibration,
        summary: format!("{}; {bottleneck} runs out first.", design.summary(needed)),
        suffices: sizing.bottleneck(node_load).is_none(),
        behavior,
        assumptions: assumptions.chain(chosen).collect(),
        conditions: machines::conditions(calibration, requirements, demand, node, node_load),
        resource_usage: shares.map(|(name, share)| (name.to_owned(), share * 100.0)).collect(),
        requirements: requirements.describe(demand),
        estimates: design.estimates(needed, source),
        alternatives: sensitivity::alternatives(&sizing, demand, &allowed, survivors, spare),
        reasons,
        bottleneck,
        headroom,
        load_max: node.load_max,
    })
}

/// Returns the client whose costs a plan uses: the Java client if it was measured.
fn measured_client(calibration: &Calibration, protocol: Protocol) -> Result<Client, PlanError> {
    let cases = calibration.profile.fitted(protocol);
    let client =
        Client::ALL.into_iter().find(|client| cases.iter().any(|case| case.workload().client == *client));
    let source = match protocol {
        Protocol::Kafka => "a run of loadgen/scenarios/calibration.toml",
        Protocol::Amqp | Protocol::Mqtt => "a complete profile of perf-reports/compare/profile",
    };
    client.ok_or(PlanError::Profile(format!("it has no runs of {}; use {source}", protocol.name())))
}

/// Returns the machine type, and the number of nodes that survive.
fn choose<'a>(
    calibration: &Calibration,
    requirements: &Requirements,
    demand: &Demand,
    machine_types: &'a [Node],
) -> Result<(&'a Node, u32), PlanError> {
    let given = requirements.nodes.map(|nodes| nodes - requirements.spare_nodes());
    let sizing = |node| Sizing { model: &calibration.model, node };
    let mut best: Option<(&Node, (u32, bool))> = None;
    for node in machine_types {
        let allowed = given.map_or(machines::survivor_range(requirements), |given| given..=given);
        let fewest = best.map_or(*allowed.end(), |(_, (survivors, _))| survivors);
        let Ok(survivors) = sizing(node).min_nodes(demand, *allowed.start()..=fewest) else { continue };
        // Prefer the fewest nodes, and then a type that the producers suffice for. On a tie, the first and therefore
        // smallest type wins.
        let rank = (survivors, sizing(node).load(demand, f64::from(survivors)).lacking_producers.is_some());
        if best.is_none_or(|(_, best)| rank < best) {
            best = Some((node, rank));
        }
    }
    let largest = &machine_types[machine_types.len() - 1];
    let chosen = best.map(|(node, (survivors, _))| (node, survivors)).or(given.map(|given| (largest, given)));
    chosen.ok_or_else(|| explain_infeasible(&sizing(largest), demand, requirements))
}

/// Explains why even the largest machine type cannot meet the requirements.
fn explain_infeasible(sizing: &Sizing<'_>, demand: &Demand, requirements: &Requirements) -> PlanError {
    let allowed = machines::survivor_range(requirements);
    let nodes_with = |partitions: f64| {
        let demand =
            demand.changed(|topic| topic.workload.partitions = topic.workload.partitions.max(partitions));
        sizing.min_nodes(&demand, allowed.clone())
    };
    let fewest = demand.topics.iter().map(|topic| topic.workload.partitions).fold(f64::INFINITY, f64::min);
    let unit = requirements.protocol.partitions_name();
    // Find the limiting resource on the assumption that there are enough partitions.
    PlanError::Infeasible(match nodes_with(f64::from(*allowed.end()) * sizing.node.cores) {
        Ok(_) | Err(Resource::Partitions) => {
            let counts = std::iter::successors(Some(fewest), |partitions| Some((partitions * 1.1).ceil()));
            match counts.take_while(|count| *count < 1e6).find(|count| nodes_with(*count).is_ok()) {
                Some(needed) => format!(
                    "the requirements cannot be met with --{unit} {}: too few to spread the load over \
                     enough cores, disks and nodes; about {} are needed",
                    compact(fewest),
                    compact(needed)
                ),
                None => format!("the requirements cannot be met with {} or more {unit}", compact(fewest)),
            }
        }
        Err(limit) => format!(
            "the requirements cannot be met: even with the maximum of {NODES_MAX} machines, {} is the \
             bottleneck",
            limit.label(requirements.protocol)
        ),
    })
}

impl Design<'_> {
    /// Returns how many machines of the chosen type each scenario needs. The count is infinite if none suffices.
    fn needed_nodes(&self) -> Range {
        Range::from_fn(|scenario| {
            let allowed = machines::survivor_range(self.requirements);
            let survivors = self.sizing.min_nodes(&self.demand.in_scenario(scenario), allowed);
            survivors
                .map_or(f64::INFINITY, |survivors| f64::from(survivors + self.requirements.spare_nodes()))
        })
    }

    fn load_in(&self, scenario: Scenario) -> NodeLoad {
        self.sizing.load_with(&self.demand.in_scenario(scenario), self.survivors, self.node_load.disks)
    }

    /// Explains an upper end of more than twice the expected machines, if CPU time is its cause.
    fn explain_upper_end(&self, needed: Range) -> Option<String> {
        let (high, node) = (self.load_in(Scenario::Pessimistic), self.sizing.node);
        if needed.high <= 2.0 * needed.expected || self.sizing.bottleneck(&high) != Some(Resource::Cpu) {
            return None;
        }
        let demand = self.demand.in_scenario(Scenario::Pessimistic);
        let doubled = self.sizing.load_with(&demand, 2.0 * self.survivors, high.disks);
        Some(format!(
            "The upper end of the machines is due to CPU time: each then needs {} cores, and twice as many still \
             need {} each, because more leaders get smaller requests. It assumes that all work costs more with each \
             shard in use beyond the measured {} per node. This load uses {}, and even a small topic takes one.",
            compact(high.cpu_cores),
            compact(doubled.cpu_cores),
            node.measured_shards,
            (high.usage.traffic.shards / self.survivors).ceil()
        ))
    }

    /// Says how many machines are needed, or whether the given number suffices.
    fn summary(&self, needed: Range) -> String {
        let describe = |nodes| machines::describe(nodes, self.sizing.node, self.node_load.disks);
        if self.requirements.nodes.is_none() {
            return describe(needed);
        }
        let suffices = |scenario| self.sizing.bottleneck(&self.load_in(scenario)).is_none();
        let verdict = match (suffices(Scenario::Expected), self.nodes > 1.0) {
            (true, true) if suffices(Scenario::Pessimistic) => "suffice",
            (true, false) if suffices(Scenario::Pessimistic) => "suffices",
            (true, true) => "probably suffice",
            (true, false) => "probably suffices",
            (false, _) if suffices(Scenario::Optimistic) => "will probably not suffice",
            (false, _) => "will not suffice",
        };
        let down = match self.requirements.spare_nodes() {
            0 => String::new(),
            spare => format!(" with {} down", machines::describe_count(Range::exact(f64::from(spare)))),
        };
        let needed = machines::describe_count(needed);
        format!("{} {verdict}{down}. The load needs {needed}", describe(Range::exact(self.nodes)))
    }

    /// Describes the highest ingress, which takes full batches and so differs from the limit of the busy cores.
    fn describe_saturation(&self, mark: &str) -> String {
        let (share, limit) = self.node_load.saturation;
        let producers = self.producers();
        format!(
            "With {} producer{}, the load saturates at {}{}/s, limited mostly by {limit}.",
            compact(producers),
            if producers > 1.0 { "s" } else { "" },
            if mark.is_empty() { "about " } else { mark },
            format_size(self.demand.ingress() / share),
        ) + if self.node_load.shares[0].1 > share {
            " That takes a backlog, in which records wait until their batches and commits are full. Without one, each \
             record takes more CPU time, so the cores are busier than this limit suggests."
        } else {
            ""
        }
    }

    fn producers(&self) -> f64 {
        self.node_load.workloads.iter().map(|workload| workload.topics * workload.producers).sum()
    }

    /// Describes on how many shards of the cluster the load runs.
    fn describe_shards(&self) -> String {
        let usage = self.node_load.usage;
        let shards =
            format!("{} shard{}", usage.traffic.shards, if usage.traffic.shards > 1.0 { "s" } else { "" });
        if self.requirements.protocol != Protocol::Kafka {
            return format!("The messages are stored by {shards}.");
        }
        let placement = if usage.is_spread {
            format!(
                "The load saturates a packed topic, so the broker spreads it over {shards} after some seconds. \
                 `corelane topic spread` does so in advance."
            )
        } else {
            format!("The load stays packed on {shards}.")
        };
        let tail = format_duration(TAIL_CACHE_BYTES * usage.traffic.shards / usage.stored_bytes_per_s);
        let source = if usage.traffic.cached_bytes > 0.0 { "the page cache" } else { "the disk at first" };
        format!(
            "{placement} A consumer that lags by more than about {tail} leaves the tail cache, and reads from {source}."
        )
    }

    /// Describes the memory that a node needs to admit its sessions or partitions, unless its buffers take more.
    fn describe_memory(&self) -> Option<String> {
        let shards = self.node_load.shards;
        let (subject, gib) = if let Some(sessions) = self.sessions_per_node() {
            ("sessions", (sessions / SESSIONS_PER_GIB).max(shards * 1.5))
        } else {
            let bytes = limits::admission_bytes(self.demand, self.nodes, shards);
            if bytes <= self.buffer_bytes() {
                return None;
            }
            (self.requirements.protocol.partitions_name(), bytes / limits::MIB / 1024.0)
        };
        let gib = compact(gib.ceil());
        Some(format!("The broker admits {subject} by its memory, so each machine needs at least {gib} GiB."))
    }

    /// Returns the memory of a node under load. Each shard has its own buffers.
    fn buffer_bytes(&self) -> f64 {
        self.calibration.profile.shard_resident_bytes * self.node_load.shards
    }

    /// Returns the MQTT sessions on each of the surviving nodes, or `None` for other protocols.
    fn sessions_per_node(&self) -> Option<f64> {
        let sessions = self.requirements.sessions.unwrap_or(self.producers());
        (self.requirements.protocol == Protocol::Mqtt).then(|| sessions / self.survivors)
    }

    /// Computes the plan's values for the state in which the spare nodes are down.
    fn estimates(&self, needed: Range, source: Source) -> Vec<Estimate> {
        let Self { requirements, demand, node_load, sizing: Sizing { node, .. }, .. } = self;
        let (low, high) = (self.load_in(Scenario::Optimistic), self.load_in(Scenario::Pessimistic));
        let range = |figure: &dyn Fn(&NodeLoad) -> f64| {
            let values = [figure(&low), figure(node_load), figure(&high)];
            let (low, high) =
                (values.into_iter().fold(f64::INFINITY, f64::min), values.into_iter().fold(0.0, f64::max));
            Range { low, expected: values[1], high }
        };
        let (nodes, nodes_source) = match requirements.nodes {
            Some(_) => (Range::exact(self.nodes), Source::Given),
            None => (needed, source),
        };
        let ranges = [
            ("nodes", nodes, "", nodes_source),
            ("nodes_needed", needed, "", source),
            ("cores", nodes.times(node.cores), "", source),
            ("disks", nodes.times(node_load.disks), "", source),
            ("cpu_cores_busy", range(&|load| load.cpu_cores), "", source),
            ("cpu_utilization", range(&|load| load.cpu_cores / load.shards * 100.0), "%", source),
            ("utilization", range(&|load| load.saturation.0 * 100.0), "%", source),
            (
                "saturation_mb_per_s",
                range(&|load| demand.ingress() / load.saturation.0 / 1e6),
                "MB/s",
                source,
            ),
            ("disk_written_mb_per_s", node.disk_error.times(node_load.disk_written / 1e6), "MB/s", source),
        ];
        let mut estimates =
            Vec::from(ranges.map(|(name, value, unit, source)| Estimate { name, value, unit, source }));
        let mut put = |name, value, unit, source| {
            estimates.push(Estimate { name, value: Range::exact(value), unit, source });
        };
        put(
            "cores_per_node",
            node.cores,
            "",
            if requirements.node_cores.is_some() { Source::Given } else { source },
        );
        put("shards_per_node", node_load.shards, "", Source::Calculated);
        let network_source = if requirements.nic.is_some() { Source::Given } else { Source::Calculated };
        put("network_gbit_per_s", node.network_bytes_per_s / GBIT, "Gbit/s", network_source);
        put("disk_gb", node.disk_bytes / 1e9, "GB", Source::Given);
        put("disks_per_node", node_load.disks, "", source);
        put("disk_space_gb", node_load.disk_space / 1e9, "GB", Source::Calculated);
        put("disk_read_mb_per_s", node_load.disk_read / 1e6, "MB/s", Source::Calculated);
        put("network_in_mb_per_s", node_load.network_in / 1e6, "MB/s", Source::Calculated);
        put("network_out_mb_per_s", node_load.network_out / 1e6, "MB/s", Source::Calculated);
        if requirements.protocol != Protocol::Mqtt {
            put("partitions_per_node", node_load.partitions, "", Source::Calculated);
        }
        if demand.tiering.is_some() {
            put(
                "bucket_gb",
                demand.total(|topic| topic.ingress * topic.retention_s) / 1e9,
                "GB",
                Source::Calculated,
            );
        }
        put("producers", self.producers(), "", source);
        put("shards_in_use", node_load.usage.traffic.shards, "", source);
        let session_bytes =
            self.sessions_per_node().unwrap_or(0.0) * self.calibration.profile.mqtt_session_bytes;
        let admitting = limits::admission_bytes(demand, self.nodes, node_load.shards);
        put("memory_gb_per_node", (self.buffer_bytes() + session_bytes).max(admitting) / 1e9, "GB", source);
        estimates
    }
}
