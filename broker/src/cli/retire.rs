//! `corelane cluster remove`, `replace` and `recover`: nodes and disks that go.

use std::path::Path;

use wire::kafka::unregister_broker::{KEEP, REMOVE, REPLACE, REPLACE_AND_LOSE, UnregisterBrokerRequest};

use super::connection::Connection;
use super::error::CliError;
use super::output;
use super::seen::Seen;
use super::topic::counted;
use crate::control::recovery::{self, Recovery};
use crate::ids::NodeId;
use crate::metadata::topic_name::OFFSETS_TOPIC;
use crate::quorum::Point;

/// Begins it; answers where the other nodes are, of which one can be asked until the end.
pub(super) fn remove(server: &str, node: i32) -> Result<String, CliError> {
    let seen = ask(server, (node, REMOVE), "is not removed")?;
    let others = seen.nodes.into_iter().filter(|(id, other)| *id != node && other.is_up);
    Ok(others.filter_map(|(_, other)| other.address).chain([server.to_owned()]).collect::<Vec<_>>().join(","))
}

pub(super) fn keep(server: &str, node: i32) -> Result<String, CliError> {
    ask(server, (node, KEEP), "is not kept")?;
    Ok(format!(
        "node {node} stays, but moves that have begun go on; `corelane cluster balance` gives it replicas again"
    ))
}

pub(super) fn replace(server: &str, node: i32, loses: bool) -> Result<String, CliError> {
    ask(server, (node, if loses { REPLACE_AND_LOSE } else { REPLACE }), "is not replaced")?;
    Ok(format!(
        "the disk of node {node} is given up: a process with an empty folder takes its place, at its address or with node.id={node}; see `corelane cluster wait`"
    ))
}

fn ask(server: &str, (node, retirement): (i32, i8), refused: &str) -> Result<Seen, CliError> {
    let seen = Seen::at(server)?;
    seen.check_node(node)?;
    let broker_id = seen.broker(node);
    let answer = Connection::open(server)?.call(&UnregisterBrokerRequest { broker_id, retirement })?;
    CliError::check(|| format!("node {node} {refused}"), answer.error_code, answer.error_message.as_deref())?;
    Ok(seen)
}

pub(super) fn recover(
    data: &Path,
    (lost, others, is_meant): (&[i32], &[String], bool),
) -> Result<String, CliError> {
    if !data.join("metadata").is_dir() {
        return Err(CliError::Usage(format!(
            "{} is no data folder: name the survivor's with --data",
            data.display()
        )));
    }
    let (data, lost) = (data.to_path_buf(), lost.iter().copied().map(NodeId).collect::<Vec<_>>());
    let position = |text: &String| {
        let point = text
            .split_once(':')
            .and_then(|(term, index)| Some(Point { term: term.parse().ok()?, index: index.parse().ok()? }));
        point.ok_or_else(|| CliError::Usage(format!("--others {text}: a position is two numbers, as 3:1207")))
    };
    let theirs = others.iter().map(position).collect::<Result<Vec<_>, _>>()?;
    let locked = move || async move {
        let folder = storage::DataDir::open(&data).await.map_err(|error| error.to_string())?;
        recovery::recover(&folder.path().join("metadata"), &lost, is_meant.then_some(&theirs))
            .map_err(|error| error.to_string())
    };
    let done =
        reactor::Builder::new("recover").run(locked).map_err(|error| error.to_string()).and_then(|done| done);
    let Recovery { node, last, others, short, empty } = done.map_err(CliError::Unwell)?;
    for (all, what) in [(&short, "may lack its newest records"), (&empty, "begins anew, empty")] {
        let is_of_groups =
            |name: &&String| name.rsplit_once('-').is_some_and(|(topic, _)| topic == OFFSETS_TOPIC);
        let (of_groups, of_users): (Vec<_>, Vec<_>) = all.iter().partition(is_of_groups);
        of_users.iter().try_for_each(|partition| output::done(&format!("{partition} {what}")))?;
        if !of_groups.is_empty() {
            output::done(&format!(
                "{OFFSETS_TOPIC}, the positions of groups, {what} in {}",
                counted(of_groups.len(), "partition")
            ))?;
        }
    }
    let loss = format!("{} may lack records, {} empty", counted(short.len(), "partition"), empty.len());
    output::done(&format!(
        "node {node} has metadata up to position {}:{}; of what has changed since, it knows nothing",
        last.term, last.index
    ))?;
    if !is_meant {
        if !others.is_empty() {
            output::done(
                "other nodes are left: run this on each, then with --yes --others POSITION,... on the one with the highest",
            )?;
        }
        return Err(CliError::Unwell(format!(
            "nothing is changed: with --yes node {node} becomes the only voter; {loss}"
        )));
    }
    Ok(format!(
        "node {node} is the only voter; {loss}. Start it and all that are left, and empty nodes in place of the lost"
    ))
}
