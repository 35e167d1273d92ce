//! Invokes the administrative operations for which Kafka has no API (decision 0070).

use broker_client::client_settings;
use broker_client::connection::Connection;
use broker_client::error::CliError;
use serde_json::Value;
use wire::kafka::management::{ManagementRequest, OPERATION_METHOD};

/// Connects to the broker and invokes `operation`, such as `namespace/create`. `purpose` completes the phrase
/// "cannot ..." in an error.
pub(crate) fn call(operation: &str, body: &Value, purpose: &str) -> Result<Value, CliError> {
    call_on(&mut Connection::open(client_settings::server())?, operation, body, purpose)
}

/// Like [`call`], on an open connection.
pub(crate) fn call_on(
    connection: &mut Connection,
    operation: &str,
    body: &Value,
    purpose: &str,
) -> Result<Value, CliError> {
    let address = connection.address().to_owned();
    let unsupported = || {
        CliError::Failed(format!(
            "cannot {purpose}: the broker at {address} is not a current version of Corelane"
        ))
    };
    if !connection.supports_extension::<ManagementRequest>()? {
        return Err(unsupported());
    }
    let request = ManagementRequest {
        method: OPERATION_METHOD.into(),
        path: operation.into(),
        body: body.to_string().into(),
    };
    let response = connection.call(&request)?;
    // An older broker treats the request as one to RabbitMQ's management API, and returns an HTTP status.
    if response.status != 0 {
        return Err(unsupported());
    }
    let body: Value =
        serde_json::from_slice(&response.body).map_err(|error| CliError::Protocol(error.to_string()))?;
    CliError::check(|| format!("cannot {purpose}"), response.error_code, body["reason"].as_str())?;
    Ok(body)
}
