//! `corelane cluster`: what is asked of several nodes.

use std::time::{Duration, Instant};

use wire::kafka::add_raft_voter::AddRaftVoterRequest;
use wire::kafka::remove_raft_voter::RemoveRaftVoterRequest;
use wire::kafka::update_features::{FeatureUpdateKey, UpdateFeaturesRequest};
use wire::kafka::{ErrorCode, Str};

use super::connection::Connection;
use super::error::CliError;
use super::seen::Seen;
use super::{access, balance, interrupt, note, output, progress, retire};
use crate::args::ClusterCommand;
use crate::metadata::version;

const LOOK_EVERY: Duration = Duration::from_millis(250);
/// Who waits is told so often for what.
const TOLD_EVERY: Duration = Duration::from_secs(5);
const ALL_IS_WELL: &str = "all nodes are up, and all replicas in sync";

/// Runs the command.
pub(super) fn run(command: &ClusterCommand) -> Result<(), CliError> {
    let server = access::server();
    let said = match command {
        ClusterCommand::Status => {
            let seen = Seen::as_it_is(server)?;
            let (mut text, lacks) = (Vec::new(), seen.lacks());
            seen.print(&mut text)?;
            let verdict = if lacks.is_none() { format!("{ALL_IS_WELL}\n") } else { String::new() };
            output::print(&seen.json(), |_| String::from_utf8_lossy(&text).into_owned() + &verdict)?;
            return lacks.map_or(Ok(()), |lacks| Err(CliError::Unwell(lacks)));
        }
        ClusterCommand::MayStop { node } => {
            let seen = Seen::at(server)?;
            seen.check_node(*node)?;
            if let Some(why) = seen.against_stopping(*node) {
                return Err(CliError::Unwell(format!("node {node} may not stop: {why}")));
            }
            format!("node {node} may stop")
        }
        ClusterCommand::Wait { timeout_seconds } => {
            wait(server, *timeout_seconds, |seen| seen.lacks().or_else(|| seen.under_way()))?;
            ALL_IS_WELL.to_owned()
        }
        ClusterCommand::Balance { dry_run, replicas } => {
            let moves = balance::begin(server, (*replicas, *dry_run))?;
            if *dry_run {
                return output::done(&format!("{moves} would change"));
            }
            wait(server, u64::MAX, Seen::under_way)?;
            balance::elect(server)?;
            format!("{moves} changed; the cluster is balanced, and its preferred replicas lead")
        }
        ClusterCommand::Remove { node, cancel: true } => retire::keep(server, *node)?,
        ClusterCommand::Remove { node, .. } => {
            let other = retire::remove(server, *node)?;
            wait(&other, u64::MAX, |seen| seen.removal(*node))?;
            format!("node {node} is removed: take it off the lists of the others before their next start")
        }
        ClusterCommand::Replace { node, lose_them } => retire::replace(server, *node, *lose_them)?,
        ClusterCommand::Upgrade => upgrade(server)?,
        ClusterCommand::Vote { node, stop } => vote(server, *node, *stop)?,
        ClusterCommand::Recover { data, lost, others, yes } => retire::recover(data, (lost, others, *yes))?,
    };
    output::done(&said)
}

fn upgrade(server: &str) -> Result<String, CliError> {
    let seen = Seen::at(server)?;
    let Some(version) = seen.newer_version() else {
        return Ok(format!("nothing to do: no node that is up knows a version above {}", seen.version));
    };
    let feature = Str::from_static(version::FEATURE);
    let feature_updates =
        vec![FeatureUpdateKey { feature, max_version_level: version, ..Default::default() }];
    let answer =
        Connection::open(server)?.call(&UpdateFeaturesRequest { feature_updates, ..Default::default() })?;
    // Kafka's sentences before it say nothing.
    let why = answer.error_message.as_deref().map(|text| text.split_once(". ").map_or(text, |(_, why)| why));
    CliError::check(|| format!("the cluster stays at version {}", seen.version), answer.error_code, why)?;
    Ok(format!("the cluster has version {version}"))
}

fn vote(server: &str, node: i32, stops: bool) -> Result<String, CliError> {
    let seen = Seen::at(server)?;
    seen.check_node(node)?;
    let (voter_id, voter_directory_id) = (seen.broker(node), seen.nodes[&node].directory);
    let mut connection = Connection::open(server)?;
    let (code, why) = if stops {
        let answer =
            connection.call(&RemoveRaftVoterRequest { cluster_id: None, voter_id, voter_directory_id })?;
        (answer.error_code, answer.error_message)
    } else {
        let answer = connection.call(&AddRaftVoterRequest {
            cluster_id: None,
            voter_id,
            voter_directory_id,
            ..Default::default()
        })?;
        (answer.error_code, answer.error_message)
    };
    let is_so_already = if stops { ErrorCode::VoterNotFound } else { ErrorCode::DuplicateVoter };
    if code != is_so_already.code() || seen.nodes[&node].is_voter == stops {
        let yet = if code == ErrorCode::RequestTimedOut.code() { " yet" } else { "" };
        CliError::check(|| format!("the voters have not changed{yet}"), code, why.as_deref())?;
    }
    Ok(format!("node {node} votes{}", if stops { " no more" } else { "" }))
}

/// Until nothing `lacks`. The node that is asked may be the one that starts.
fn wait(server: &str, seconds: u64, lacks: impl Fn(&Seen) -> Option<String>) -> Result<(), CliError> {
    let (began, mut told) = (Instant::now(), Instant::now());
    loop {
        let is_late = began.elapsed().as_secs() >= seconds;
        let lacks = match Seen::at(server).map(|seen| lacks(&seen)) {
            Ok(None) => return Ok(()),
            Ok(Some(lacks)) if is_late => return Err(CliError::Unwell(format!("after {seconds} s {lacks}"))),
            Ok(Some(lacks)) => lacks,
            Err(error @ CliError::Unreachable { .. }) if !is_late => error.to_string(),
            Err(error) => return Err(error),
        };
        progress::say(lacks.clone());
        if told.elapsed() >= TOLD_EVERY {
            told = Instant::now();
            note(&format!("waiting: {lacks}"));
        }
        interrupt::check()?;
        std::thread::sleep(LOOK_EVERY);
    }
}
