//! `corelane discards`: shows how many messages were discarded, where and why.

use broker_client::error::CliError;
use broker_client::output::{self, note};
use broker_operations::discards::List;
use broker_operations::to_json;

use crate::operation;

pub(crate) fn run() -> Result<(), CliError> {
    let mut reply = operation::call(&List {}, "list discards")?;
    for node in reply.missing_nodes {
        note(&format!("the counts of node {node} are missing, because it did not respond"));
    }
    reply.discards.sort_by_key(|row| (!row.needs_attention, row.age_ms));
    let rows = reply.discards.iter().map(to_json).collect();
    output::list(rows, &["resource", "reason", "messages", "age_ms", "needs_attention"])
}
