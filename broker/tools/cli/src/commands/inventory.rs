//! One view of the resources of all protocols.
//!
//! The broker's operations `inventory/*` report what the metadata contains, and [`groups`] adds Kafka's groups.

pub(crate) mod find;
pub(crate) mod flow;
mod group_rates;
mod groups;
pub(crate) mod route;
pub(crate) mod topic_usage;

use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::output::sanitize;
use broker_operations::Reference;
use broker_operations::mqtt::{FindSessions, FoundSessions};

use crate::operation;

/// Searches the MQTT sessions. Callers check `may_list_sessions` first, so that the audit log gets no denial.
fn find_sessions(connection: &mut Connection, request: &FindSessions) -> Result<FoundSessions, CliError> {
    let found = operation::call_on(connection, request, "search the MQTT sessions")?;
    operation::note_missing_nodes(found.missing_nodes.iter().copied(), "its MQTT sessions are missing");
    Ok(found)
}

/// Names a resource in a sentence, as in `queue 'jobs' in vhost 'acme'`.
fn phrase(Reference { kind, vhost, name }: &Reference) -> String {
    let kind = kind.replace('-', " ");
    sanitize(&match vhost.as_deref() {
        _ if kind == "hidden" => name.clone(),
        None | Some("" | "/") => format!("{kind} '{name}'"),
        Some(vhost) => format!("{kind} '{name}' in vhost '{vhost}'"),
    })
}
