//! `corelane cluster`: status checks and administration of a multi-node cluster.

mod balance;
mod decommission;
mod may_stop;
mod nodes;
mod permissions;
mod replication;
pub(crate) mod state;
pub(crate) mod survey;

use std::time::{Duration, Instant};

use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::output::{self, note};
use broker_client::{client_settings, interrupt, progress};
use broker_metadata::version;
use wire::kafka::add_raft_voter::AddRaftVoterRequest;
use wire::kafka::remove_raft_voter::RemoveRaftVoterRequest;
use wire::kafka::update_features::{FeatureUpdateKey, UpdateFeaturesRequest};
use wire::kafka::{ErrorCode, Str};

use self::state::ClusterState;
use crate::args::ClusterCommand;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long `cluster wait` lets a healthy cluster settle. A node that restarted quickly never left the ISRs,
/// but its replicas count in elections only once their leaders have reconnected.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// How often a waiting command prints what it is waiting for.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
const HEALTHY_MESSAGE: &str = "all nodes are up and all replicas are in sync";

/// Runs a `corelane cluster` subcommand.
pub(crate) fn run(command: &ClusterCommand) -> Result<(), CliError> {
    let server = client_settings::server();
    let message = match command {
        ClusterCommand::Status { nodes, node } => return nodes::cluster_status(*nodes, *node),
        ClusterCommand::MayStop { node, ignore_permanent } => {
            may_stop::run(server, *node, *ignore_permanent)?
        }
        ClusterCommand::Wait { timeout_seconds, nodes } => {
            let problem = |state: &ClusterState| {
                let joined = state.nodes.len();
                let missing = nodes.filter(|expected| joined < *expected);
                let missing = missing.map(|expected| format!("{joined} of {expected} nodes have joined"));
                missing
                    .or_else(|| state.worst_problem())
                    .or_else(|| state.operation_in_progress())
                    .or_else(|| state.replication.catch_up_in_progress())
            };
            let started = Instant::now();
            wait(server, *timeout_seconds, problem)?;
            std::thread::sleep(SETTLE_TIME);
            wait(server, timeout_seconds.saturating_sub(started.elapsed().as_secs()), problem)?;
            HEALTHY_MESSAGE.to_owned()
        }
        ClusterCommand::Balance { memory_topics, dry_run, replicas } => {
            balance::run(server, *replicas, *memory_topics, *dry_run)?
        }
        ClusterCommand::Remove { node, cancel: true } => decommission::cancel_removal(server, *node)?,
        ClusterCommand::Remove { node, .. } => {
            let remaining_servers = decommission::remove(server, *node)?;
            wait(&remaining_servers, u64::MAX, |state| state.removal_progress(*node))?;
            format!(
                "removed node {node}; remove it from the cluster setting of the other nodes before they \
             restart"
            )
        }
        ClusterCommand::Replace { node, allow_data_loss } => {
            decommission::replace(server, *node, *allow_data_loss)?
        }
        ClusterCommand::ElectUnclean { yes } => decommission::elect_unclean(server, *yes)?,
        ClusterCommand::Losses => return replication::list_losses(),
        ClusterCommand::ClearLosses { consent } => replication::clear_losses(*consent)?,
        ClusterCommand::Upgrade => upgrade(server)?,
        ClusterCommand::Vote { node, stop } => change_voter(server, *node, *stop)?,
        ClusterCommand::Recover { data, lost, others, yes } => {
            decommission::recover(data, lost, others, *yes)?
        }
    };
    output::print_message(&message)
}

fn upgrade(server: &str) -> Result<String, CliError> {
    let state = ClusterState::fetch(server)?;
    let Some(version) = state.newer_version() else {
        return Ok(format!(
            "nothing to upgrade: no live node supports a cluster version above {}",
            state.version
        ));
    };
    let feature = Str::from_static(version::FEATURE);
    let feature_updates =
        vec![FeatureUpdateKey { feature, max_version_level: version, ..Default::default() }];
    let response =
        Connection::open(server)?.call(&UpdateFeaturesRequest { feature_updates, ..Default::default() })?;
    // Drop the first sentence of the message, which is Kafka's generic prefix.
    let reason = response
        .error_message
        .as_deref()
        .map(|text| text.split_once(". ").map_or(text, |(_, reason)| reason));
    CliError::check(
        || format!("cannot upgrade from cluster version {}", state.version),
        response.error_code,
        reason,
    )?;
    Ok(format!("upgraded the cluster to cluster version {version}"))
}

fn change_voter(server: &str, node: i32, remove: bool) -> Result<String, CliError> {
    let state = ClusterState::fetch(server)?;
    state.check_node(node)?;
    let (voter_id, voter_directory_id) = (state.broker(node), state.nodes[&node].directory);
    let mut connection = Connection::open(server)?;
    let (code, message) = if remove {
        let response =
            connection.call(&RemoveRaftVoterRequest { cluster_id: None, voter_id, voter_directory_id })?;
        (response.error_code, response.error_message)
    } else {
        let response = connection.call(&AddRaftVoterRequest {
            cluster_id: None,
            voter_id,
            voter_directory_id,
            ..Default::default()
        })?;
        (response.error_code, response.error_message)
    };
    let no_change_code = if remove { ErrorCode::VoterNotFound } else { ErrorCode::DuplicateVoter };
    if code != no_change_code.code() || state.nodes[&node].is_voter == remove {
        let yet = if code == ErrorCode::RequestTimedOut.code() { " yet" } else { "" };
        CliError::check(|| format!("the voters have not changed{yet}"), code, message.as_deref())?;
    }
    Ok(format!("node {node} is {} a voter", if remove { "no longer" } else { "now" }))
}

/// Polls until `problem` returns `None`, for at most `seconds`. An unreachable server is retried, because it
/// may be the node that is starting.
fn wait(
    server: &str,
    seconds: u64,
    problem: impl Fn(&ClusterState) -> Option<String>,
) -> Result<(), CliError> {
    let (start, mut last_report) = (Instant::now(), Instant::now());
    loop {
        let is_timed_out = start.elapsed().as_secs() >= seconds;
        let problem = match ClusterState::fetch(server).map(|state| problem(&state)) {
            Ok(None) => return Ok(()),
            Ok(Some(problem)) if is_timed_out => {
                return Err(CliError::Failed(format!("timed out after {seconds} s: {problem}")));
            }
            Ok(Some(problem)) => problem,
            Err(error @ CliError::Unreachable { .. }) if !is_timed_out => error.to_string(),
            Err(error) => return Err(error),
        };
        progress::set_status(problem.clone());
        if last_report.elapsed() >= REPORT_INTERVAL {
            last_report = Instant::now();
            note(&format!("waiting: {problem}"));
        }
        interrupt::check()?;
        std::thread::sleep(POLL_INTERVAL);
    }
}
