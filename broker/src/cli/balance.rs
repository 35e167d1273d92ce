//! `corelane cluster balance`: a plan of few moves after which all nodes have as many replicas, and lead as many, of each topic and in all. It is made here and carried out
//! by Kafka's requests, so the cluster moves no data that nobody has asked for.

use std::collections::BTreeMap;

use wire::kafka::ErrorCode;
use wire::kafka::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
};
use wire::kafka::elect_leaders::ElectLeadersRequest;

use super::connection::Connection;
use super::error::CliError;
use super::output;
use super::seen::Seen;
use super::topic::counted;

const PARTITIONS_A_REQUEST: usize = 1_000;

/// The rack of each node.
type Racks = BTreeMap<i32, Option<String>>;

/// Shows the moves, and asks for them unless it is a dry run; says how many they are.
pub(super) fn begin(server: &str, (least, is_dry): (usize, bool)) -> Result<String, CliError> {
    let seen = Seen::at(server)?;
    if let Some(why) = seen.under_way().or_else(|| seen.lacks()) {
        return Err(CliError::Unwell(format!("not now: {why}; see `corelane cluster wait`")));
    }
    let racks: Racks = seen
        .nodes
        .iter()
        .filter(|(_, node)| !node.only_votes)
        .map(|(id, node)| (*id, node.rack.clone()))
        .collect();
    if let Some(kept) =
        seen.partitions.iter().find(|each| each.replicas.iter().any(|node| !racks.contains_key(node)))
    {
        return Err(CliError::Unwell(format!(
            "{}-{} has a replica on a node that only votes: add a node, or reassign it to fewer",
            kept.topic, kept.index
        )));
    }
    if least > racks.len() {
        return Err(CliError::Usage(format!(
            "--replicas {least}, but there are {} for them",
            counted(racks.len(), "node")
        )));
    }
    let topics = seen.partitions.chunk_by(|one, next| one.topic == next.topic);
    let mut topics: Vec<Rows> =
        topics.map(|all| all.iter().map(|each| each.replicas.clone()).collect()).collect();
    plan(&racks, &mut topics, least);
    let moves: Vec<_> = seen
        .partitions
        .iter()
        .zip(topics.into_iter().flatten())
        .filter(|(was, row)| was.replicas != *row)
        .collect();
    for (was, row) in &moves {
        let told = serde_json::json!({ "topic": was.topic, "partition": was.index, "replicas": was.replicas, "new_replicas": row });
        output::print(&told, |_| format!("{}-{}  {:?} -> {row:?}\n", was.topic, was.index, was.replicas))?;
    }
    for some in moves.chunks(PARTITIONS_A_REQUEST).filter(|_| !is_dry) {
        let topics = some.chunk_by(|one, next| one.0.topic == next.0.topic).map(|all| ReassignableTopic {
            name: all[0].0.topic.as_str().into(),
            partitions: all
                .iter()
                .map(|(was, row)| ReassignablePartition {
                    partition_index: was.index,
                    replicas: Some(row.iter().map(|node| seen.broker(*node)).collect()),
                })
                .collect(),
        });
        let answer = Connection::open(server)?
            .call(&AlterPartitionReassignmentsRequest { topics: topics.collect(), ..Default::default() })?;
        CliError::check(
            || "nothing more is moved".to_owned(),
            answer.error_code,
            answer.error_message.as_deref(),
        )?;
        for (name, each) in answer
            .responses
            .iter()
            .flat_map(|topic| topic.partitions.iter().map(move |each| (&topic.name, each)))
        {
            CliError::check(
                || format!("{name}-{} is not moved", each.partition_index),
                each.error_code,
                each.error_message.as_deref(),
            )?;
        }
    }
    Ok(counted(moves.len(), "partition"))
}

/// Lets all preferred replicas lead.
pub(super) fn elect(server: &str) -> Result<(), CliError> {
    let answer = Connection::open(server)?
        .call(&ElectLeadersRequest { topic_partitions: None, ..Default::default() })?;
    CliError::check(|| "electing leaders".to_owned(), answer.error_code, None)?;
    for topic in &answer.replica_election_results {
        for each in topic
            .partition_result
            .iter()
            .filter(|each| each.error_code != ErrorCode::ElectionNotNeeded.code())
        {
            let what = || {
                format!(
                    "the replicas are moved, but {}-{} is not led by its first",
                    topic.topic, each.partition_id
                )
            };
            CliError::check(what, each.error_code, each.error_message.as_deref())?;
        }
    }
    Ok(())
}

/// The nodes of each partition of a topic, the preferred leader first.
type Rows = Vec<Vec<i32>>;
type Loads = BTreeMap<i32, usize>;
/// How much it helps to take something from one node to another; none if it does not.
type Gain<'a> = &'a dyn Fn(i32, i32) -> Option<(usize, isize)>;

/// No partition is in fewer racks afterwards.
fn plan(racks: &Racks, topics: &mut [Rows], least: usize) {
    let mut loads = count(racks, topics.iter().flatten().flatten());
    let beside = |row: &[i32], node: i32, but: i32| {
        row.iter().filter(|other| **other != but && racks.get(other) == racks.get(&node)).count()
    };
    for row in topics.iter_mut().flatten() {
        while row.len() < least {
            let free = racks.keys().copied().filter(|node| !row.contains(node));
            let Some(node) = free.min_by_key(|node| (beside(row, *node, -1), loads[node])) else { break };
            row.push(node);
            *loads.entry(node).or_default() += 1;
        }
    }
    even_out(racks, topics, usize::MAX, |row, gain| {
        let pairs =
            row.iter().enumerate().flat_map(|(place, from)| racks.keys().map(move |to| (place, *from, *to)));
        let fit = pairs.filter(|(_, from, to)| {
            !row.contains(to) && beside(row, *to, *from) <= beside(row, *from, *from)
        });
        let (_, place, to) = fit.filter_map(|(place, from, to)| Some((gain(from, to)?, place, to))).max()?;
        Some((std::mem::replace(&mut row[place], to), to))
    });
    even_out(racks, topics, 1, |row, gain| {
        let (_, place) = (1..row.len()).filter_map(|place| Some((gain(row[0], row[place])?, place))).max()?;
        row.swap(0, place);
        Some((row[place], row[0]))
    });
}

fn count<'a>(racks: &Racks, nodes: impl Iterator<Item = &'a i32>) -> Loads {
    let mut loads: Loads = racks.keys().map(|node| (*node, 0)).collect();
    nodes.for_each(|node| *loads.entry(*node).or_default() += 1);
    loads
}

/// Lets `shift` change which nodes are the `first` of a row, for as long as that makes its topic more even, or the whole and the topic no less: topics
/// differ in their load, and their partitions do not. At first only from above the mean to below it, which takes the fewest moves.
fn even_out(
    racks: &Racks,
    topics: &mut [Rows],
    first: usize,
    shift: impl Fn(&mut Vec<i32>, Gain<'_>) -> Option<(i32, i32)>,
) {
    let of = |topics: &[Rows]| count(racks, topics.iter().flatten().flat_map(|row| row.iter().take(first)));
    let mut all = of(topics);
    for is_direct in [true, false] {
        let mut has_moved = true;
        while std::mem::take(&mut has_moved) {
            for rows in &mut *topics {
                let mut own = of(std::slice::from_ref(rows));
                let (sum, nodes) = (own.values().sum::<usize>(), own.len().max(1));
                for row in rows {
                    let gain = |from, to| {
                        let (in_topic, in_all) =
                            (own[&from].checked_sub(own[&to])?, all[&from] as isize - all[&to] as isize);
                        let is_across = own[&from] > sum / nodes && own[&to] < sum.div_ceil(nodes);
                        let helps = if is_direct {
                            in_topic > 1 && is_across
                        } else {
                            in_topic > 1 || (in_topic == 1 && in_all > 1)
                        };
                        helps.then_some((in_topic, in_all))
                    };
                    let Some((from, to)) = shift(row, &gain) else { continue };
                    for loads in [&mut own, &mut all] {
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

    /// Of 24 partitions on the first three nodes: replicas and leaders of each node afterwards, and how many replicas are new.
    fn planned(racks: &[&str], (copies, least): (i32, usize)) -> (Vec<usize>, Vec<usize>, usize) {
        let racks: Racks = (1..).zip(racks.iter().map(|rack| Some((*rack).to_owned()))).collect();
        let before: Vec<Vec<i32>> =
            (0..24).map(|at| (0..copies).map(|step| 1 + (at + step) % 3).collect()).collect();
        // Another topic comes first, and must not take all the moves.
        let mut topics = [before.clone(), before.clone()];
        plan(&racks, &mut topics, least);
        let mut again = topics.clone();
        plan(&racks, &mut again, least);
        assert_eq!(again, topics, "it comes to rest");
        let [_, rows] = topics;
        let new = rows
            .iter()
            .zip(&before)
            .map(|(now, was)| now.iter().filter(|node| !was.contains(node)).count())
            .sum();
        let [replicas, leaders] =
            [count(&racks, rows.iter().flatten()), count(&racks, rows.iter().map(|row| &row[0]))];
        (replicas.into_values().collect(), leaders.into_values().collect(), new)
    }

    #[test]
    fn a_new_node_gets_its_part_by_the_fewest_moves_and_racks_come_first() {
        assert_eq!(planned(&["a"; 3], (3, 1)), (vec![24; 3], vec![8; 3], 0));
        assert_eq!(planned(&["a"; 4], (3, 1)), (vec![18; 4], vec![6; 4], 18));
        assert_eq!(planned(&["a", "b", "c", "a"], (3, 1)), (vec![12, 24, 24, 12], vec![6; 4], 12));
        assert_eq!(planned(&["a"; 3], (1, 3)), (vec![24; 3], vec![8; 3], 48));
    }
}
