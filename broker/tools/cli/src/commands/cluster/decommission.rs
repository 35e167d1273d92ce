//! `corelane cluster remove`, `replace`, `elect-unclean` and `recover`: decommissioning nodes and recovering
//! from lost ones.

use std::path::Path;

use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::output::{self, pluralize};
use broker_config::ids::NodeId;
use broker_consensus::quorum::LogPosition;
use broker_controller::recovery::{self, RecoveryPlan};
use broker_metadata::topic_name::OFFSETS_TOPIC;
use wire::kafka::ErrorCode;
use wire::kafka::elect_leaders::ElectLeadersRequest;
use wire::kafka::unregister_broker::{KEEP, REMOVE, REPLACE, REPLACE_AND_LOSE, UnregisterBrokerRequest};

use super::state::ClusterState;

/// The `election_type` of an unclean election.
const UNCLEAN: i8 = 1;

/// Starts removing a node. Returns the addresses of the other live nodes, which can be polled until the
/// removal completes.
pub(crate) fn remove(server: &str, node: i32) -> Result<String, CliError> {
    let state = unregister(server, node, REMOVE, "cannot be removed")?;
    let others = state.nodes.into_iter().filter(|(id, other)| *id != node && other.is_up);
    Ok(others.filter_map(|(_, other)| other.address).chain([server.to_owned()]).collect::<Vec<_>>().join(","))
}

pub(crate) fn cancel_removal(server: &str, node: i32) -> Result<String, CliError> {
    unregister(server, node, KEEP, "cannot be restored to the cluster")?;
    Ok(format!(
        "canceled the removal of node {node}; reassignments that have already started will continue. \
         Run `corelane cluster balance` to give it replicas again"
    ))
}

pub(crate) fn replace(server: &str, node: i32, allow_data_loss: bool) -> Result<String, CliError> {
    unregister(server, node, if allow_data_loss { REPLACE_AND_LOSE } else { REPLACE }, "cannot be replaced")?;
    Ok(format!(
        "marked the disk of node {node} as lost; start a node with an empty data directory at the \
         same address or with node.id={node}, then run `corelane cluster wait`"
    ))
}

/// Runs an unclean election for every partition without a leader, or only lists those partitions unless
/// `is_confirmed` is set.
pub(crate) fn elect_unclean(server: &str, is_confirmed: bool) -> Result<String, CliError> {
    let state = ClusterState::fetch_every_partition(server)?;
    let leaderless: Vec<_> = state.partitions.iter().filter(|partition| partition.leader < 0).collect();
    if leaderless.is_empty() {
        return Ok("every partition has a leader".to_owned());
    }
    if !is_confirmed {
        for partition in &leaderless {
            output::print_message(&format!("{}-{} has no leader", partition.topic, partition.index))?;
        }
        return Err(CliError::Failed(format!(
            "no changes were made; with --yes, {} may lose records that only nodes that are down have",
            pluralize(leaderless.len(), "partition")
        )));
    }
    let request =
        ElectLeadersRequest { election_type: UNCLEAN, topic_partitions: None, ..Default::default() };
    let response = Connection::open(server)?.call(&request)?;
    CliError::check(|| "cannot elect leaders".to_owned(), response.error_code, None)?;
    let (mut elected, mut failed) = (0, 0);
    for topic in &response.replica_election_results {
        for result in &topic.partition_result {
            if [ErrorCode::None.code(), ErrorCode::ElectionNotNeeded.code()].contains(&result.error_code) {
                elected += 1;
            } else {
                let reason = result.error_message.as_deref().unwrap_or_default();
                output::print_message(&format!(
                    "{}-{} has no leader: {reason}",
                    topic.topic, result.partition_id
                ))?;
                failed += 1;
            }
        }
    }
    let summary = format!("elected a leader for {}", pluralize(elected, "partition"));
    if failed == 0 {
        Ok(summary)
    } else {
        Err(CliError::Failed(format!("{summary}, but not for {failed} more")))
    }
}

fn unregister(server: &str, node: i32, retirement: i8, failure: &str) -> Result<ClusterState, CliError> {
    let state = ClusterState::fetch(server)?;
    state.check_node(node)?;
    let broker_id = state.broker(node);
    let response = Connection::open(server)?
        .call(&UnregisterBrokerRequest { broker_id, decommission_mode: retirement })?;
    CliError::check(
        || format!("node {node} {failure}"),
        response.error_code,
        response.error_message.as_deref(),
    )?;
    Ok(state)
}

pub(crate) fn recover(
    data: &Path,
    lost: &[i32],
    others: &[String],
    is_confirmed: bool,
) -> Result<String, CliError> {
    if !data.join("metadata").is_dir() {
        return Err(CliError::Usage(format!(
            "{} is not a data directory; pass the surviving node's directory with --data",
            data.display()
        )));
    }
    let (data, lost) = (data.to_path_buf(), lost.iter().copied().map(NodeId).collect::<Vec<_>>());
    let position = |text: &String| {
        let point = text.split_once(':').and_then(|(term, index)| {
            Some(LogPosition { term: term.parse().ok()?, index: index.parse().ok()? })
        });
        point.ok_or_else(|| {
            CliError::Usage(format!(
                "--others {text}: expected a position of the form term:index, such as 3:1207"
            ))
        })
    };
    let other_positions = others.iter().map(position).collect::<Result<Vec<_>, _>>()?;
    let locked = move || async move {
        let dir = storage::DataDir::open(&data).await.map_err(|error| error.to_string())?;
        recovery::recover(&dir.path().join("metadata"), &lost, is_confirmed.then_some(&other_positions))
            .map_err(|error| error.to_string())
    };
    let result = reactor::Builder::new("recover")
        .run(locked)
        .map_err(|error| error.to_string())
        .and_then(|result| result);
    let RecoveryPlan { node, last, others, at_risk: short, empty } = result.map_err(CliError::Failed)?;
    for (partitions, outcome) in [(&short, "may be missing its newest records"), (&empty, "restarts empty")] {
        let is_offsets_partition =
            |name: &&String| name.rsplit_once('-').is_some_and(|(topic, _)| topic == OFFSETS_TOPIC);
        let (offsets_partitions, user_partitions): (Vec<_>, Vec<_>) =
            partitions.iter().partition(is_offsets_partition);
        user_partitions
            .iter()
            .try_for_each(|partition| output::print_message(&format!("{partition} {outcome}")))?;
        if !offsets_partitions.is_empty() {
            output::print_message(&format!(
                "{OFFSETS_TOPIC} (committed offsets) {outcome} in {}",
                pluralize(offsets_partitions.len(), "partition")
            ))?;
        }
    }
    let loss = format!(
        "{} may be missing records and {} will be empty",
        pluralize(short.len(), "partition"),
        empty.len()
    );
    output::print_message(&format!(
        "node {node} has metadata up to position {}:{}; any later changes are missing on this node",
        last.term, last.index
    ))?;
    if !is_confirmed {
        if !others.is_empty() {
            output::print_message(
                "other nodes survive: run this command on each of them, then run it with --yes \
                 --others POSITION,... on the node with the highest position",
            )?;
        }
        return Err(CliError::Failed(format!(
            "no changes were made; with --yes, node {node} becomes the only voter; {loss}"
        )));
    }
    Ok(format!(
        "node {node} is now the only voter; {loss}. Start it and the other surviving nodes, and start \
         empty nodes to replace the lost ones"
    ))
}
