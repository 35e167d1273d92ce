//! One view of the resources of all protocols (decision 0108).
//!
//! The broker's operations `inventory/*` report what the metadata contains, and [`groups`] adds Kafka's groups. A
//! *reference* to a resource is an object with `kind`, `vhost` (or null) and `name`.

pub(crate) mod find;
pub(crate) mod flow;
mod group_rates;
mod groups;
pub(crate) mod route;
pub(crate) mod topic_usage;

use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::output::sanitize;
use serde_json::Value;

use crate::operation;

/// Returns the AMQP queues that `filter` selects and that the user may see. Kafka and older brokers report none.
/// If `filter` has a `limit`, no further page is requested after that many queues.
pub(crate) fn amqp_queues(connection: &mut Connection, filter: &Value) -> Result<Vec<Value>, CliError> {
    let mut left = filter["limit"].as_u64().map_or(usize::MAX, |limit| limit as usize);
    operation::collect_pages(filter, |body| {
        if left == 0 {
            return Ok(Value::Null);
        }
        let page =
            operation::call_on_if_supported(connection, "inventory/queues", body, "list the AMQP queues")?
                .unwrap_or_default();
        left = left.saturating_sub(page["items"].as_array().map_or(0, Vec::len));
        Ok(page)
    })
}

/// Searches the MQTT sessions. Returns null if an earlier `reply` says that the user may not list them, so that the audit
/// log gets no denial.
fn find_sessions(connection: &mut Connection, reply: &Value, query: &Value) -> Result<Value, CliError> {
    if reply["may_list_sessions"] != true {
        return Ok(Value::Null);
    }
    operation::call_on(connection, "mqtt/find-sessions", query, "search the MQTT sessions")
}

/// Names a resource in a sentence, as in `queue 'jobs' in vhost 'acme'`.
fn phrase(reference: &Value) -> String {
    let (kind, name) = (text(reference, "kind").replace('-', " "), text(reference, "name"));
    sanitize(&match text(reference, "vhost") {
        _ if kind == "hidden" => name.to_owned(),
        "" | "/" => format!("{kind} '{name}'"),
        vhost => format!("{kind} '{name}' in vhost '{vhost}'"),
    })
}

/// Returns a string member, which is empty if it is missing.
fn text<'a>(object: &'a Value, key: &str) -> &'a str {
    object[key].as_str().unwrap_or_default()
}
