//! `corelane cluster balance`: plans a small set of reassignments that evens out stored bytes, traffic,
//! replicas and leaders across nodes.
//!
//! The plan is computed on the client and executed with Kafka's reassignment API, so the cluster never moves
//! data without being asked.

mod figures;
mod planner;

use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::output::{self, format_size, note, pluralize};
use broker_client::{interrupt, progress};
use serde_json::{Value, json};
use wire::kafka::ErrorCode;
use wire::kafka::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
};
use wire::kafka::elect_leaders::ElectLeadersRequest;

use self::figures::Reading;
use self::planner::{NoRoom, Node, Partition, Plan};
use super::state::{ClusterState, PartitionState};
use super::survey::Survey;

const PARTITIONS_PER_REQUEST: usize = 1_000;
/// The number of readings that must all call for a plan in a cluster with traffic. The last one covers an interval
/// that began after the command did, so a reassignment that has just ended does not distort it.
const READINGS: usize = 3;
/// A cluster whose clients produce and fetch fewer bytes per second is read only once.
const IDLE_BYTE_RATE: u64 = 16 << 10;
const NODE_COLUMNS: [&str; 10] = [
    "node",
    "replicas",
    "new_replicas",
    "leaders",
    "new_leaders",
    "stored_bytes",
    "new_stored_bytes",
    "traffic_byte_rate",
    "new_traffic_byte_rate",
    "copy_bytes",
];

/// The cluster in the planner's terms.
struct Model {
    /// The ID of each of `nodes`, in ascending order.
    node_ids: Vec<i32>,
    nodes: Vec<Node>,
    /// The position of each of `partitions` in [`ClusterState::partitions`].
    positions: Vec<usize>,
    partitions: Vec<Partition>,
    has_sizes: bool,
    has_rates: bool,
    /// Explanations of the figures that the plan lacks.
    notes: Vec<String>,
}

/// A partition and the IDs of its new nodes, preferred leader first.
struct Reassignment<'a> {
    current: &'a PartitionState,
    replicas: Vec<i32>,
}

/// Prints a plan and, unless this is a dry run, executes it. Returns the closing message.
pub(crate) fn run(
    server: &str,
    min_replicas: usize,
    memory_topics: bool,
    is_dry_run: bool,
) -> Result<String, CliError> {
    let state = ClusterState::fetch_every_partition(server)?;
    if let Some(reason) = state.operation_in_progress().or_else(|| state.worst_problem()) {
        return Err(CliError::Failed(format!(
            "cannot balance now: {reason}; run `corelane cluster wait` first"
        )));
    }
    let mut model = Model::new(&state, memory_topics)?;
    if min_replicas > model.nodes.len() {
        return Err(CliError::Usage(format!(
            "--replicas {min_replicas} exceeds the {} that can host replicas",
            pluralize(model.nodes.len(), "node")
        )));
    }
    let mut survey = Survey::of(state);
    if memory_topics {
        model.notes.push(
            "memory topics are balanced by counts only, because a moved partition loses its records"
                .to_owned(),
        );
    } else {
        model.measure(&mut survey)?;
    }
    let state = &survey.state;
    let plan = planner::plan(&model.nodes, &model.partitions, min_replicas).map_err(|NoRoom(index)| {
        let PartitionState { topic, index, .. } = &state.partitions[model.positions[index]];
        CliError::Failed(format!(
            "no node has enough free disk space for another replica of {topic}-{index}; delete records, or \
             add disk space or a node"
        ))
    })?;
    let (reassignments, elections) = model.print_reassignments(state, &plan)?;
    model.print_loads(state, &plan)?;
    let count = pluralize(reassignments.len(), "partition");
    let size = format_size(plan.copy_bytes.iter().sum::<u64>() as i64);
    if is_dry_run {
        let elections = match elections {
            0 => String::new(),
            _ => format!("; {} would return to the preferred replica", pluralize(elections, "leader")),
        };
        return Ok(format!("{count} would be reassigned, with {size} to copy{elections}"));
    }
    submit(server, state, &reassignments)?;
    super::wait(server, u64::MAX, ClusterState::operation_in_progress)?;
    elect_preferred_leaders(server)?;
    let extent = if plan.short_of_room.is_empty() { "" } else { " as far as disk space allows," };
    Ok(format!(
        "{count} reassigned and {size} copied; the cluster is balanced{extent} and the preferred leaders are \
         elected"
    ))
}

impl Model {
    /// Describes the placement of either the memory topics or all others, without any figures.
    fn new(state: &ClusterState, memory_topics: bool) -> Result<Self, CliError> {
        let hosts = state.nodes.iter().filter(|(_, node)| !node.is_voter_only);
        let (node_ids, racks): (Vec<i32>, Vec<_>) = hosts.map(|(id, node)| (*id, &node.rack)).unzip();
        let nodes = racks.iter().map(|rack| Node {
            rack: racks.iter().take_while(|other| *other != rack).count(),
            ..Node::default()
        });
        let (mut positions, mut partitions, mut topic) = (Vec::new(), Vec::new(), 0);
        for (position, partition) in state.partitions.iter().enumerate() {
            // Moving a memory partition drops its records, so the user must ask for that.
            if partition.is_in_memory != memory_topics {
                continue;
            }
            if state.partitions[topic].topic != partition.topic {
                topic = position;
            }
            let replicas = partition.replicas.iter().map(|id| node_ids.binary_search(id));
            let replicas = replicas.collect::<Result<_, _>>().map_err(|_| {
                CliError::Failed(format!(
                    "{}-{} has a replica on a voter-only node; add a node, or reassign the partition to fewer \
                     replicas",
                    partition.topic, partition.index
                ))
            })?;
            positions.push(position);
            partitions.push(Partition { topic, replicas, ..Partition::default() });
        }
        Ok(Self {
            node_ids,
            nodes: nodes.collect(),
            positions,
            partitions,
            has_sizes: false,
            has_rates: false,
            notes: Vec::new(),
        })
    }

    /// Adds the free space of the nodes and the usage of the partitions.
    ///
    /// Rates cover only a few seconds. If the cluster has traffic and seems unbalanced, they are therefore read
    /// again, until it seems balanced or there are enough [`READINGS`] for a median.
    fn measure(&mut self, survey: &mut Survey) -> Result<(), CliError> {
        (self.has_sizes, self.has_rates) = (true, figures::has_rates(survey));
        if !self.has_rates {
            self.notes.push("the brokers do not report traffic, so the plan ignores it".to_owned());
        }
        for (id, node) in self.node_ids.iter().zip(&mut self.nodes) {
            node.room_bytes = figures::room_bytes(survey, *id).unwrap_or_else(|| {
                self.notes.push(format!("node {id} does not report its free space, so the plan ignores it"));
                u64::MAX
            });
        }
        let mut readings = Vec::new();
        let reading = loop {
            let reading = figures::read(survey)?;
            self.set_usage(&survey.state, &reading);
            let rates = reading.iter().flatten().map(|usage| usage.in_byte_rate + usage.out_byte_rate);
            if rates.sum::<u64>() < IDLE_BYTE_RATE || planner::is_balanced(&self.nodes, &self.partitions) {
                break reading;
            }
            readings.push(reading);
            if readings.len() == READINGS {
                break figures::with_median_rates(&readings);
            }
            progress::set_status("measuring traffic".to_owned());
            std::thread::sleep(figures::RATE_INTERVAL);
            interrupt::check()?;
        };
        self.set_usage(&survey.state, &reading);
        let unknown = self.positions.iter().filter(|position| reading[**position].is_none()).count();
        if unknown > 0 {
            let partitions = pluralize(unknown, "partition");
            self.notes.push(format!("no size was reported for {partitions}, which the plan treats as empty"));
        }
        Ok(())
    }

    fn set_usage(&mut self, state: &ClusterState, reading: &Reading) {
        for (partition, position) in self.partitions.iter_mut().zip(&self.positions) {
            partition.usage = reading[*position].unwrap_or_default();
        }
        // Memory partitions stay where they are and use no disk, but their traffic loads their node.
        for node in &mut self.nodes {
            node.other_byte_rate = 0;
        }
        for (partition, usage) in state.partitions.iter().zip(reading).filter(|(it, _)| it.is_in_memory) {
            if let (Ok(node), Some(usage)) = (self.node_ids.binary_search(&partition.leader), usage) {
                self.nodes[node].other_byte_rate += usage.in_byte_rate + usage.out_byte_rate;
            }
        }
    }

    /// Prints the partitions whose replicas or leader change. Returns the reassignments, and the number of other
    /// partitions, which need only an election.
    fn print_reassignments<'a>(
        &self,
        state: &'a ClusterState,
        plan: &Plan,
    ) -> Result<(Vec<Reassignment<'a>>, usize), CliError> {
        let (mut reassignments, mut elections) = (Vec::new(), 0);
        for ((partition, position), planned) in
            self.partitions.iter().zip(&self.positions).zip(&plan.replicas)
        {
            let current = &state.partitions[*position];
            let replicas: Vec<i32> = planned.iter().map(|node| self.node_ids[*node]).collect();
            let is_reassigned = partition.replicas != *planned;
            if !is_reassigned && current.leader == replicas[0] {
                continue;
            }
            let copies = planned.iter().filter(|node| !partition.replicas.contains(node)).count();
            let copy_bytes = copies as u64 * partition.usage.size_bytes;
            let cost = match copies {
                0 if is_reassigned => "leader change".to_owned(),
                0 => format!("leader returns from node {}", current.leader),
                _ if current.is_in_memory => "loses its records".to_owned(),
                _ => format!("{} to copy", format_size(copy_bytes as i64)),
            };
            let row = json!({
                "topic": current.topic,
                "partition": current.index,
                "replicas": current.replicas,
                "new_replicas": replicas,
                "leader": current.leader,
                "new_leader": replicas[0],
                "copy_bytes": copy_bytes,
            });
            output::print(&row, |_| {
                format!(
                    "{}-{}  {:?} -> {replicas:?}  {cost}\n",
                    current.topic, current.index, current.replicas
                )
            })?;
            elections += usize::from(!is_reassigned);
            reassignments.extend(is_reassigned.then_some(Reassignment { current, replicas }));
        }
        Ok((reassignments, elections))
    }

    /// Prints the load of each node before and after the plan, and the notes. Unknown figures are null.
    fn print_loads(&self, state: &ClusterState, plan: &Plan) -> Result<(), CliError> {
        // The plan starts from the preferred leaders, but the load is now on the actual ones.
        let actual = self.partitions.iter().zip(&self.positions).map(|(partition, position)| {
            let mut replicas = partition.replicas.clone();
            replicas.sort_by_key(|node| self.node_ids[*node] != state.partitions[*position].leader);
            replicas
        });
        let before = planner::node_loads(&self.nodes, &self.partitions, &actual.collect::<Vec<_>>());
        let after = planner::node_loads(&self.nodes, &self.partitions, &plan.replicas);
        let rows = self.node_ids.iter().enumerate().map(|(node, id)| {
            json!({
                "node": id,
                "replicas": before[node].replicas,
                "new_replicas": after[node].replicas,
                "leaders": before[node].leaders,
                "new_leaders": after[node].leaders,
                "stored_bytes": self.has_sizes.then_some(before[node].stored_bytes),
                "new_stored_bytes": self.has_sizes.then_some(after[node].stored_bytes),
                "traffic_byte_rate": self.has_rates.then_some(before[node].traffic_byte_rate),
                "new_traffic_byte_rate": self.has_rates.then_some(after[node].traffic_byte_rate),
                "copy_bytes": plan.copy_bytes[node],
            })
        });
        let short_of_room = plan.short_of_room.iter().map(|node| {
            let id = self.node_ids[*node];
            format!(
                "node {id} has too little free disk space to take its share; balance again when it has more"
            )
        });
        let notes: Vec<String> = self.notes.iter().cloned().chain(short_of_room).collect();
        let summary = json!({
            "nodes": rows.collect::<Value>(),
            "copy_bytes": plan.copy_bytes.iter().sum::<u64>(),
            "notes": notes,
        });
        output::print(&summary, |summary| output::table(&summary["nodes"], &NODE_COLUMNS))?;
        for text in notes.iter().filter(|_| !output::is_json()) {
            note(text);
        }
        Ok(())
    }
}

fn submit(server: &str, state: &ClusterState, reassignments: &[Reassignment<'_>]) -> Result<(), CliError> {
    for chunk in reassignments.chunks(PARTITIONS_PER_REQUEST) {
        let topics = chunk.chunk_by(|one, next| one.current.topic == next.current.topic).map(|group| {
            ReassignableTopic {
                name: group[0].current.topic.as_str().into(),
                partitions: group
                    .iter()
                    .map(|Reassignment { current, replicas }| ReassignablePartition {
                        partition_index: current.index,
                        replicas: Some(replicas.iter().map(|node| state.broker(*node)).collect()),
                    })
                    .collect(),
            }
        });
        let request = AlterPartitionReassignmentsRequest {
            topics: topics.collect(),
            // The plan must not remove replicas that the controller has added since it was made.
            allow_replication_factor_change: chunk
                .iter()
                .any(|it| it.replicas.len() != it.current.replicas.len()),
            ..Default::default()
        };
        let response = Connection::open(server)?.call(&request)?;
        CliError::check(
            || "cannot start further reassignments".to_owned(),
            response.error_code,
            response.error_message.as_deref(),
        )?;
        for (name, result) in response
            .responses
            .iter()
            .flat_map(|topic| topic.partitions.iter().map(move |result| (&topic.name, result)))
        {
            CliError::check(
                || format!("cannot reassign {name}-{}", result.partition_index),
                result.error_code,
                result.error_message.as_deref(),
            )?;
        }
    }
    Ok(())
}

/// Runs a preferred leader election for all partitions.
fn elect_preferred_leaders(server: &str) -> Result<(), CliError> {
    let response = Connection::open(server)?
        .call(&ElectLeadersRequest { topic_partitions: None, ..Default::default() })?;
    CliError::check(|| "cannot elect preferred leaders".to_owned(), response.error_code, None)?;
    for topic in &response.replica_election_results {
        for result in topic
            .partition_result
            .iter()
            .filter(|result| result.error_code != ErrorCode::ElectionNotNeeded.code())
        {
            let context = || {
                format!(
                    "the replicas were reassigned, but the preferred leader of {}-{} could not be elected",
                    topic.topic, result.partition_id
                )
            };
            CliError::check(context, result.error_code, result.error_message.as_deref())?;
        }
    }
    Ok(())
}
