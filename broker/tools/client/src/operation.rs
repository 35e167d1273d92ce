//! Invokes the administrative operations for which Kafka has no API (decision 0070).

use std::collections::BTreeSet;

use serde_json::Value;
use wire::kafka::management::{ManagementRequest, OPERATION_METHOD};

use crate::client_settings;
use crate::connection::Connection;
use crate::error::CliError;
use crate::output::note;

/// Connects to the broker and invokes `operation`, such as `namespace/create`. `purpose` completes the phrase
/// "cannot ..." in an error.
pub fn call(operation: &str, body: &Value, purpose: &str) -> Result<Value, CliError> {
    call_on(&mut Connection::open(client_settings::server())?, operation, body, purpose)
}

/// Like [`call`], on an open connection.
pub fn call_on(
    connection: &mut Connection,
    operation: &str,
    body: &Value,
    purpose: &str,
) -> Result<Value, CliError> {
    call_on_if_supported(connection, operation, body, purpose)?.ok_or_else(|| {
        let address = connection.address();
        CliError::Failed(format!(
            "cannot {purpose}: the broker at {address} is not a current version of Corelane"
        ))
    })
}

/// Invokes an operation that returns pages, and returns the items of all of them. `body` must be an object.
pub fn list(operation: &str, body: &Value, purpose: &str) -> Result<Vec<Value>, CliError> {
    let mut connection = Connection::open(client_settings::server())?;
    collect_pages(body, |body| call_on(&mut connection, operation, body, purpose))
}

/// Calls `fetch` for each page of a list, and returns all items. Nodes that did not respond are reported.
pub fn collect_pages(
    body: &Value,
    mut fetch: impl FnMut(&Value) -> Result<Value, CliError>,
) -> Result<Vec<Value>, CliError> {
    let (mut body, mut items, mut missing) = (body.clone(), Vec::new(), BTreeSet::new());
    loop {
        let mut page = fetch(&body)?;
        items.extend(take_items(&mut page["items"]));
        for node in take_items(&mut page["missing_nodes"]) {
            if missing.insert(node.as_i64()) {
                note(&format!("node {node} did not respond, so the list may be incomplete"));
            }
        }
        if page["next"].is_null() {
            return Ok(items);
        }
        body["after"] = page["next"].take();
    }
}

/// Takes the elements of an array. Any other value has none.
pub fn take_items(array: &mut Value) -> Vec<Value> {
    array.as_array_mut().map(std::mem::take).unwrap_or_default()
}

/// Like [`call`], but returns `None` if the broker lacks the operation, as Kafka and older versions do.
pub fn call_if_supported(operation: &str, body: &Value, purpose: &str) -> Result<Option<Value>, CliError> {
    call_on_if_supported(&mut Connection::open(client_settings::server())?, operation, body, purpose)
}

/// Like [`call_on`], but returns `None` if the broker lacks the operation, as Kafka and older versions do.
pub fn call_on_if_supported(
    connection: &mut Connection,
    operation: &str,
    body: &Value,
    purpose: &str,
) -> Result<Option<Value>, CliError> {
    if !connection.supports_extension::<ManagementRequest>()? {
        return Ok(None);
    }
    let request = ManagementRequest {
        method: OPERATION_METHOD.into(),
        path: operation.into(),
        body: body.to_string().into(),
    };
    let response = connection.call(&request)?;
    // An older broker treats the request as one to RabbitMQ's management API, and returns an HTTP status.
    if response.status != 0 {
        return Ok(None);
    }
    let body: Value =
        serde_json::from_slice(&response.body).map_err(|error| CliError::Protocol(error.to_string()))?;
    // Released brokers have no separate error code for an unknown operation.
    if body["reason"]
        .as_str()
        .is_some_and(|reason| reason.starts_with("This broker does not have the operation"))
    {
        return Ok(None);
    }
    CliError::check(|| format!("cannot {purpose}"), response.error_code, body["reason"].as_str())?;
    Ok(Some(body))
}
