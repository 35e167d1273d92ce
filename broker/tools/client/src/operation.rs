//! Invokes the administrative operations for which Kafka has no API.

use std::collections::BTreeSet;

use broker_operations::inventory::{ListQueues, Queue};
use broker_operations::{Operation, Page, Paged, from_json, to_json};
use serde_json::Value;
use wire::kafka::management::{ManagementRequest, OPERATION_METHOD};

use crate::client_settings;
use crate::connection::Connection;
use crate::error::CliError;
use crate::output::note;

/// Connects to the broker and invokes an operation. `purpose` completes the phrase "cannot ..." in an error.
pub fn call<O: Operation>(request: &O, purpose: &str) -> Result<O::Response, CliError> {
    call_on(&mut Connection::open(client_settings::server())?, request, purpose)
}

/// Like [`call`], on an open connection.
pub fn call_on<O: Operation>(
    connection: &mut Connection,
    request: &O,
    purpose: &str,
) -> Result<O::Response, CliError> {
    call_on_if_supported(connection, request, purpose)?.ok_or_else(|| unsupported(connection, purpose))
}

/// Like [`call_on`], but returns `None` if the broker has no such operations, like Kafka.
pub fn call_on_if_supported<O: Operation>(
    connection: &mut Connection,
    request: &O,
    purpose: &str,
) -> Result<Option<O::Response>, CliError> {
    let response = call_json(connection, O::NAME, &to_json(request), purpose)?;
    response.map(from_json).transpose().map_err(|error| malformed(O::NAME, &error))
}

/// Returns whether the broker has these operations, which Kafka does not.
pub fn is_supported(connection: &mut Connection) -> Result<bool, CliError> {
    connection.supports_extension::<ManagementRequest>()
}

/// Connects to the broker, and returns the items of all pages of a list.
pub fn list<O: Paged>(request: O, purpose: &str) -> Result<Vec<O::Item>, CliError> {
    let mut connection = Connection::open(client_settings::server())?;
    collect_pages(request, |request| call_on(&mut connection, request, purpose))
}

/// Calls `fetch` for each page of a list, and returns all items. Nodes that did not respond are reported.
pub fn collect_pages<O: Paged, T>(
    mut request: O,
    mut fetch: impl FnMut(&O) -> Result<Page<T>, CliError>,
) -> Result<Vec<T>, CliError> {
    let (mut items, mut missing) = (Vec::new(), BTreeSet::new());
    loop {
        let page = fetch(&request)?;
        items.extend(page.items);
        let new_nodes = page.missing_nodes.into_iter().filter(|node| missing.insert(*node));
        note_missing_nodes(new_nodes, "the list may be incomplete");
        let Some(next) = page.next else { return Ok(items) };
        request.continue_after(next);
    }
}

/// Returns up to `request.limit` AMQP queues, in the JSON form of [`Queue`](broker_operations::inventory::Queue).
/// There are none if the broker is not Corelane.
pub fn amqp_queue_rows(connection: &mut Connection, request: ListQueues) -> Result<Vec<Value>, CliError> {
    let limit = request.limit;
    if !is_supported(connection)? {
        return Ok(Vec::new());
    }
    rows(connection, request, limit, "list the AMQP queues")
}

/// Returns up to `limit` items of a list as JSON, without decoding each of them.
pub fn rows<O: Paged>(
    connection: &mut Connection,
    request: O,
    limit: Option<usize>,
    purpose: &str,
) -> Result<Vec<Value>, CliError> {
    let mut left = limit.unwrap_or(usize::MAX);
    collect_pages(request, |request| {
        let page = call_json(connection, O::NAME, &to_json(request), purpose)?;
        let mut page = page.ok_or_else(|| unsupported(connection, purpose))?;
        let mut items =
            page.get_mut("items").and_then(Value::as_array_mut).map(std::mem::take).unwrap_or_default();
        items.truncate(left);
        left -= items.len();
        let mut page = Page { items, ..from_json(page).map_err(|error| malformed(O::NAME, &error))? };
        page.next.take_if(|_| left == 0);
        Ok(page)
    })
}

/// Like [`amqp_queue_rows`], but decodes them.
pub fn amqp_queues(connection: &mut Connection, request: ListQueues) -> Result<Vec<Queue>, CliError> {
    from_json(amqp_queue_rows(connection, request)?.into())
        .map_err(|error| malformed(ListQueues::NAME, &error))
}

/// Reports each node that did not respond. `consequence` completes the phrase "so ...".
pub fn note_missing_nodes(nodes: impl IntoIterator<Item = i32>, consequence: &str) {
    for node in nodes {
        note(&format!("node {node} did not respond, so {consequence}"));
    }
}

fn call_json(
    connection: &mut Connection,
    operation: &str,
    body: &Value,
    purpose: &str,
) -> Result<Option<Value>, CliError> {
    if !is_supported(connection)? {
        return Ok(None);
    }
    let request = ManagementRequest {
        method: OPERATION_METHOD.into(),
        path: operation.into(),
        body: body.to_string().into(),
    };
    let response = connection.call(&request)?;
    let body: Value = serde_json::from_slice(&response.body).map_err(|error| malformed(operation, &error))?;
    CliError::check(|| format!("cannot {purpose}"), response.error_code, body["reason"].as_str())?;
    Ok(Some(body))
}

fn unsupported(connection: &Connection, purpose: &str) -> CliError {
    CliError::Failed(format!("cannot {purpose}: the broker at {} is not Corelane", connection.address()))
}

fn malformed(operation: &str, error: &serde_json::Error) -> CliError {
    CliError::Protocol(format!("{operation}: {error}"))
}
