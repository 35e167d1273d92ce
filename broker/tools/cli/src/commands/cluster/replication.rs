//! Replication state that Kafka's APIs omit: what elections wait for, which replicas are catching up, and
//! which records were lost. Also `corelane cluster losses` and `clear-losses`.

use std::collections::BTreeMap;

use broker_client::args::ConfirmArgs;
use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::output::{self, note, pluralize};
use broker_operations::replication::{
    ClearLosses, Elections, ListElections, ListLosses, Losses, NodeStatus, Status,
};
use broker_operations::to_json;

use crate::operation;

const LOSS_COLUMNS: [&str; 9] = [
    "topic",
    "partition",
    "first_offset",
    "last_offset",
    "known_committed",
    "acknowledged_at_most",
    "timestamp",
    "node",
    "saved",
];

/// The nodes' responses to `replication/*`. Kafka gives none.
#[derive(Debug, Default)]
pub(crate) struct ReplicationStatus {
    /// The response of each node that is up to [`fetch_node_status`].
    pub(crate) nodes: BTreeMap<i32, NodeStatus>,
    elections: Vec<Elections>,
}

impl ReplicationStatus {
    /// Asks a node what the pending elections wait for.
    pub(crate) fn fetch_elections(&mut self, connection: &mut Connection) {
        if let Ok(rows) = operation::call_on(connection, &ListElections {}, "list elections") {
            self.elections = rows;
        }
    }

    /// Returns the number of loss reports, or `None` if no node has told it.
    pub(crate) fn loss_reports(&self) -> Option<u64> {
        self.nodes.values().map(|status| status.loss_reports).max()
    }

    /// Returns how many of a node's replicas are catching up, or `None` if that is unknown.
    pub(crate) fn catching_up(&self, node: i32) -> Option<usize> {
        self.nodes.get(&node).map(|status| status.catching_up)
    }

    /// Returns the number of elections that wait for a node.
    pub(crate) fn waiting_elections(&self, node: i32) -> usize {
        self.elections.iter().filter(|row| row.node == Some(node)).map(|row| row.partitions).sum()
    }

    /// Returns the remarks for a node's line in a status, each preceded by a comma.
    pub(crate) fn describe_node(&self, node: i32) -> String {
        let catching_up = self.catching_up(node).filter(|replicas| *replicas > 0);
        let awaited = Some(self.waiting_elections(node)).filter(|elections| *elections > 0);
        let catching_up =
            catching_up.map(|replicas| format!(", {} catching up", pluralize(replicas, "replica")));
        let awaited = awaited.map(|elections| format!(", awaited by {}", pluralize(elections, "election")));
        catching_up.into_iter().chain(awaited).collect()
    }

    /// Describes the first node that has replicas that are catching up.
    pub(crate) fn catch_up_in_progress(&self) -> Option<String> {
        self.nodes.keys().find_map(|node| {
            let replicas = self.catching_up(*node).filter(|replicas| *replicas > 0)?;
            Some(format!("node {node} has {} catching up", pluralize(replicas, "replica")))
        })
    }

    /// Describes what the pending elections wait for, if that is known.
    pub(crate) fn describe_elections(&self) -> Option<String> {
        let describe = |row: &Elections| {
            let subject = match row.partitions {
                1 => "1 election waits".to_owned(),
                elections => format!("{elections} elections wait"),
            };
            match row.node.zip(row.limit.as_ref()) {
                Some((node, limit)) => format!("{subject} for node {node} {limit}"),
                None => format!("{subject} for replicas that are up, but still loading or unable to lead"),
            }
        };
        (!self.elections.is_empty())
            .then(|| self.elections.iter().map(describe).collect::<Vec<_>>().join("; "))
    }
}

/// Asks a node for the state of its replicas. Returns `None` if it does not tell.
pub(crate) fn fetch_node_status(connection: &mut Connection) -> Option<NodeStatus> {
    operation::call_on(connection, &Status {}, "describe replication").ok()
}

/// Runs `corelane cluster losses`.
pub(crate) fn list_losses() -> Result<(), CliError> {
    let losses = fetch_losses()?;
    let (total, listed) = (losses.count as usize, &losses.reports);
    // A table would shorten the paths.
    output::print(&to_json(&losses), |_| match total {
        0 => "no loss reports\n".to_owned(),
        _ => listed
            .iter()
            .map(|report| output::fields(&to_json(report), &LOSS_COLUMNS))
            .collect::<Vec<_>>()
            .join("\n"),
    })?;
    if total > listed.len() {
        note(&format!("{} not listed; see the nodes' logs", pluralize(total - listed.len(), "report")));
    }
    if total > 0 && !output::is_json() {
        if listed.iter().any(|report| report.last_offset.is_none()) {
            note(
                "a report without a last offset is a timed election with durability=async: acknowledged records \
                 from its first offset on may be lost, but no consumer had read them",
            );
        } else if listed.iter().any(|report| report.known_committed == 0) {
            note(
                "a report without known committed records is normal after a power cut: unless a disk lost \
                 data or an election was unclean, it contains no write that was acknowledged with acks=all",
            );
        }
        note(
            "recover the records (docs/operate/disaster-recovery.md), then run `corelane cluster clear-losses`",
        );
    }
    Ok(())
}

/// Runs `corelane cluster clear-losses`, and returns the message to print.
pub(crate) fn clear_losses(consent: ConfirmArgs) -> Result<String, CliError> {
    let count = fetch_losses()?.count;
    let reports = pluralize(count as usize, "loss report");
    if consent.dry_run {
        return Ok(format!("would clear {reports}"));
    }
    if count > 0 {
        output::confirm(consent.yes, &format!("Clear {reports}?"))?;
    }
    operation::call(&ClearLosses { count }, "clear the loss reports")?;
    Ok(format!("cleared {reports}"))
}

fn fetch_losses() -> Result<Losses, CliError> {
    operation::call(&ListLosses {}, "list the loss reports")
}
