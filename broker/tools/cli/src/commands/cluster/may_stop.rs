//! `corelane cluster may-stop`.

use std::fmt::Write as _;
use std::panic::resume_unwind;
use std::thread;

use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_operations::disk_probe::{PROBE_TIMEOUT, ProbeDisks};

use super::state::ClusterState;
use crate::operation;

/// Returns the message for a node that may stop, and otherwise fails with the reason.
pub(super) fn run(server: &str, id: i32, ignores_permanent: bool) -> Result<String, CliError> {
    let mut state = ClusterState::fetch(server)?;
    state.check_node(id)?;
    let remarks = probe_others(&mut state, id);
    if let Some(reason) = state.stop_blocker(id, ignores_permanent) {
        return Err(CliError::Failed(format!("node {id} cannot be stopped safely: {reason}{remarks}")));
    }
    Ok(match state.stop_blocker(id, false) {
        Some(reason) => {
            format!("node {id} can be stopped, since waiting would not change this: {reason}{remarks}")
        }
        None => format!("node {id} can be stopped safely{remarks}"),
    })
}

/// Makes the nodes that would remain write to their disks, and marks those that cannot. Returns a clause for each of
/// them, and for each node that is too old to tell.
fn probe_others(state: &mut ClusterState, id: i32) -> String {
    let mut remarks = String::new();
    thread::scope(|scope| {
        let others = state.nodes.iter_mut().filter(|(other, node)| **other != id && node.is_up);
        let probes = others.map(|(other, node)| {
            let address = node.address.clone();
            (other, node, scope.spawn(move || probe(&address?)))
        });
        for (other, node, probe) in probes.collect::<Vec<_>>() {
            let result = probe.join().unwrap_or_else(|panic| resume_unwind(panic));
            node.is_hung = result == Some(false);
            let _ = match result {
                Some(true) => continue,
                Some(false) => write!(remarks, "; a disk of node {other} is hung or has failed"),
                None => write!(remarks, "; it is unknown whether the disks of node {other} work"),
            };
        }
    });
    remarks
}

/// Returns whether the disks of a node work, or `None` if it has no such operation.
fn probe(address: &str) -> Option<bool> {
    let result = Connection::open_with_timeout(address, 2 * PROBE_TIMEOUT).and_then(|mut connection| {
        operation::call_on_if_supported(&mut connection, &ProbeDisks {}, "probe the disks")
    });
    match result {
        Ok(is_working) => is_working,
        Err(CliError::Rejected { .. }) => None,
        Err(_) => Some(false),
    }
}
