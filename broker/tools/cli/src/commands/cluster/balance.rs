//! `corelane cluster balance`: plans a small set of reassignments that evens out replicas and leaders across
//! nodes, both per topic and overall.
//!
//! The plan is computed on the client and executed with Kafka's reassignment API, so the cluster never moves
//! data without being asked.

use std::collections::BTreeMap;

use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::output::{self, pluralize};
use wire::kafka::ErrorCode;
use wire::kafka::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
};
use wire::kafka::elect_leaders::ElectLeadersRequest;

use super::state::ClusterState;

const PARTITIONS_PER_REQUEST: usize = 1_000;

/// The rack of each node, by node ID.
type Racks = BTreeMap<i32, Option<String>>;

/// Prints the planned reassignments and, unless this is a dry run, submits them. Returns their count as text,
/// such as "3 partitions".
pub(crate) fn start(
    server: &str,
    min_replicas: usize,
    memory_topics: bool,
    is_dry_run: bool,
) -> Result<String, CliError> {
    let mut state = ClusterState::fetch_every_partition(server)?;
    if let Some(reason) = state.operation_in_progress().or_else(|| state.worst_problem()) {
        return Err(CliError::Failed(format!(
            "cannot balance now: {reason}; run `corelane cluster wait` first"
        )));
    }
    // Moving a memory partition drops its records, so the user must ask for that.
    state.partitions.retain(|partition| partition.is_in_memory == memory_topics);
    let racks: Racks = state
        .nodes
        .iter()
        .filter(|(_, node)| !node.is_voter_only)
        .map(|(id, node)| (*id, node.rack.clone()))
        .collect();
    if let Some(misplaced) = state
        .partitions
        .iter()
        .find(|partition| partition.replicas.iter().any(|node| !racks.contains_key(node)))
    {
        return Err(CliError::Failed(format!(
            "{}-{} has a replica on a voter-only node; add a node, or reassign the partition to fewer \
             replicas",
            misplaced.topic, misplaced.index
        )));
    }
    if min_replicas > racks.len() {
        return Err(CliError::Usage(format!(
            "--replicas {min_replicas} exceeds the {} that can host replicas",
            pluralize(racks.len(), "node")
        )));
    }
    let topics = state.partitions.chunk_by(|one, next| one.topic == next.topic);
    let mut topics: Vec<ReplicaLists> = topics
        .map(|partitions| partitions.iter().map(|partition| partition.replicas.clone()).collect())
        .collect();
    plan(&racks, &mut topics, min_replicas);
    let moves: Vec<_> = state
        .partitions
        .iter()
        .zip(topics.into_iter().flatten())
        .filter(|(current, replicas)| current.replicas != *replicas)
        .collect();
    for (current, replicas) in &moves {
        let reassignment = serde_json::json!({ "topic": current.topic, "partition": current.index, "replicas": current.replicas, "new_replicas": replicas });
        output::print(&reassignment, |_| {
            format!("{}-{}  {:?} -> {replicas:?}\n", current.topic, current.index, current.replicas)
        })?;
    }
    for chunk in moves.chunks(PARTITIONS_PER_REQUEST).filter(|_| !is_dry_run) {
        let topics = chunk.chunk_by(|one, next| one.0.topic == next.0.topic).map(|group| ReassignableTopic {
            name: group[0].0.topic.as_str().into(),
            partitions: group
                .iter()
                .map(|(current, replicas)| ReassignablePartition {
                    partition_index: current.index,
                    replicas: Some(replicas.iter().map(|node| state.broker(*node)).collect()),
                })
                .collect(),
        });
        let response = Connection::open(server)?
            .call(&AlterPartitionReassignmentsRequest { topics: topics.collect(), ..Default::default() })?;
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
    Ok(pluralize(moves.len(), "partition"))
}

/// Runs a preferred leader election for all partitions.
pub(crate) fn elect_preferred_leaders(server: &str) -> Result<(), CliError> {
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

/// The replica list of each partition of a topic, with the preferred leader first.
type ReplicaLists = Vec<Vec<i32>>;
/// Number of replicas or leaders per node.
type Loads = BTreeMap<i32, usize>;
/// Scores moving a replica or leadership from one node to another. Returns `None` if the move does not
/// improve the balance.
type Gain<'a> = &'a dyn Fn(i32, i32) -> Option<(usize, isize)>;

/// Rebalances the replica lists in place, first growing each to `min_replicas`. No partition ends up spanning
/// fewer racks.
fn plan(racks: &Racks, topics: &mut [ReplicaLists], min_replicas: usize) {
    let mut loads = count_per_node(racks, topics.iter().flatten().flatten());
    let count_in_rack = |row: &[i32], node: i32, excluded: i32| {
        row.iter().filter(|other| **other != excluded && racks.get(other) == racks.get(&node)).count()
    };
    for row in topics.iter_mut().flatten() {
        while row.len() < min_replicas {
            let free = racks.keys().copied().filter(|node| !row.contains(node));
            let Some(node) = free.min_by_key(|node| (count_in_rack(row, *node, -1), loads[node])) else {
                break;
            };
            row.push(node);
            *loads.entry(node).or_default() += 1;
        }
    }
    even_out(racks, topics, usize::MAX, |row, gain| {
        let pairs =
            row.iter().enumerate().flat_map(|(index, from)| racks.keys().map(move |to| (index, *from, *to)));
        let candidates = pairs.filter(|(_, from, to)| {
            !row.contains(to) && count_in_rack(row, *to, *from) <= count_in_rack(row, *from, *from)
        });
        let (_, index, to) =
            candidates.filter_map(|(index, from, to)| Some((gain(from, to)?, index, to))).max()?;
        Some((std::mem::replace(&mut row[index], to), to))
    });
    even_out(racks, topics, 1, |row, gain| {
        let (_, index) = (1..row.len()).filter_map(|index| Some((gain(row[0], row[index])?, index))).max()?;
        row.swap(0, index);
        Some((row[index], row[0]))
    });
}

fn count_per_node<'a>(racks: &Racks, nodes: impl Iterator<Item = &'a i32>) -> Loads {
    let mut loads: Loads = racks.keys().map(|node| (*node, 0)).collect();
    nodes.for_each(|node| *loads.entry(*node).or_default() += 1);
    loads
}

/// Applies `shift` to the replica lists for as long as that makes a topic more even, or makes the cluster
/// more even without making the topic less even. Only the first `counted_replicas` nodes of each list count
/// as load.
///
/// Balance within a topic has priority, because topics differ in load while the partitions of one topic
/// usually do not. The first pass moves only from nodes above the mean to nodes below it, which takes the
/// fewest moves.
fn even_out(
    racks: &Racks,
    topics: &mut [ReplicaLists],
    counted_replicas: usize,
    shift: impl Fn(&mut Vec<i32>, Gain<'_>) -> Option<(i32, i32)>,
) {
    let loads_of = |topics: &[ReplicaLists]| {
        count_per_node(racks, topics.iter().flatten().flat_map(|row| row.iter().take(counted_replicas)))
    };
    let mut cluster_loads = loads_of(topics);
    for is_direct in [true, false] {
        let mut has_moved = true;
        while std::mem::take(&mut has_moved) {
            for rows in &mut *topics {
                let mut topic_loads = loads_of(std::slice::from_ref(rows));
                let (sum, nodes) = (topic_loads.values().sum::<usize>(), topic_loads.len().max(1));
                for row in rows {
                    let gain = |from, to| {
                        let (topic_gain, cluster_gain) = (
                            topic_loads[&from].checked_sub(topic_loads[&to])?,
                            cluster_loads[&from] as isize - cluster_loads[&to] as isize,
                        );
                        let crosses_mean =
                            topic_loads[&from] > sum / nodes && topic_loads[&to] < sum.div_ceil(nodes);
                        let helps = if is_direct {
                            topic_gain > 1 && crosses_mean
                        } else {
                            topic_gain > 1 || (topic_gain == 1 && cluster_gain > 1)
                        };
                        helps.then_some((topic_gain, cluster_gain))
                    };
                    let Some((from, to)) = shift(row, &gain) else { continue };
                    for loads in [&mut topic_loads, &mut cluster_loads] {
                        loads.entry(from).and_modify(|load| *load -= 1);
                        loads.entry(to).and_modify(|load| *load += 1);
                    }
                    has_moved = true;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plans a topic with 24 partitions on the first three nodes. Returns the resulting replicas and leaders
    /// per node, and the number of new replicas.
    fn planned(
        racks: &[&str],
        replication_factor: i32,
        min_replicas: usize,
    ) -> (Vec<usize>, Vec<usize>, usize) {
        let racks: Racks = (1..).zip(racks.iter().map(|rack| Some((*rack).to_owned()))).collect();
        let before: Vec<Vec<i32>> = (0..24)
            .map(|partition| (0..replication_factor).map(|step| 1 + (partition + step) % 3).collect())
            .collect();
        // A second topic is planned first and must not absorb all the moves.
        let mut topics = [before.clone(), before.clone()];
        plan(&racks, &mut topics, min_replicas);
        let mut again = topics.clone();
        plan(&racks, &mut again, min_replicas);
        assert_eq!(again, topics, "planning again must change nothing");
        let [_, rows] = topics;
        let new = rows
            .iter()
            .zip(&before)
            .map(|(planned, original)| planned.iter().filter(|node| !original.contains(node)).count())
            .sum();
        let [replicas, leaders] = [
            count_per_node(&racks, rows.iter().flatten()),
            count_per_node(&racks, rows.iter().map(|row| &row[0])),
        ];
        (replicas.into_values().collect(), leaders.into_values().collect(), new)
    }

    #[test]
    fn new_node_is_balanced_with_minimal_rack_aware_moves() {
        assert_eq!(planned(&["a"; 3], 3, 1), (vec![24; 3], vec![8; 3], 0));
        assert_eq!(planned(&["a"; 4], 3, 1), (vec![18; 4], vec![6; 4], 18));
        assert_eq!(planned(&["a", "b", "c", "a"], 3, 1), (vec![12, 24, 24, 12], vec![6; 4], 12));
        assert_eq!(planned(&["a"; 3], 1, 3), (vec![24; 3], vec![8; 3], 48));
    }
}
