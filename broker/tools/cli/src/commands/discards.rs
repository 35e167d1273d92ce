//! `corelane discards`: shows how many messages were discarded, where and why (decision 0091).

use broker_client::error::CliError;
use broker_client::output::{self, note};
use serde_json::Value;

use crate::operation;

pub(crate) fn run() -> Result<(), CliError> {
    let reply = operation::call("discards/list", &Value::Null, "list discards")?;
    for node in reply["missing_nodes"].as_array().into_iter().flatten() {
        note(&format!("the counts of node {node} are missing, because it did not respond"));
    }
    let mut rows = reply["discards"].as_array().cloned().unwrap_or_default();
    rows.sort_by_key(|row| (row["needs_attention"] != true, row["age_ms"].as_u64()));
    output::list(rows, &["resource", "reason", "messages", "age_ms", "needs_attention"])
}
