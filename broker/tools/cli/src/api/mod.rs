//! The admin API under `/v1`. Each endpoint is a CLI command, so both behave alike.
//!
//! `broker/admin/src/api.rs` receives a request and passes it to a child process, where this module
//! translates it into a command line. The command connects with the caller's credentials, so the broker authorizes
//! and audits it like any other client.
//!
//! **To add an endpoint**, add it to the table in `endpoints`, and its response to `schemas`. The table drives
//! routing, validation and `/v1/openapi.json`.

mod endpoints;
mod openapi;
mod parameter;
mod request;
mod response;
mod schemas;

use broker_client::error::CliError;
use broker_client::output;
use serde_json::{Value, json};
use wire_client::sasl::{Credentials, Mechanism};

use self::request::Route;
use self::response::Response;
use crate::args::Command;

/// Stands in the admin port's audit event for the user of a token, whose name only the broker determines.
const TOKEN_USER: &str = "(token)";

/// Serves `{method, path, query, authorization, mechanism, body}`, and prints the response for the admin port.
///
/// `mechanisms` are the SASL mechanisms of the listener to which `execute` connects.
pub(crate) fn serve(
    http: &Value,
    mechanisms: &[Mechanism],
    execute: impl FnOnce(&Command, Option<Credentials>) -> Result<(), CliError>,
) -> Result<(), CliError> {
    let text = |name: &str| http[name].as_str().unwrap_or_default();
    let mut user = None;
    let response = Route::find(text("method"), text("path")).and_then(|route| {
        if route.endpoint.command.is_empty() {
            return Ok(Response::new(200, openapi::document(!mechanisms.is_empty())));
        }
        let login = credentials(http, mechanisms)?;
        let command = route.command(text("query"), text("body"))?;
        user = login.as_ref().map(|login| login.user.clone());
        let (notes, (printed, outcome)) =
            output::capture_notes(|| output::capture(|| execute(&command, login)));
        Ok(Response::of_command(route.endpoint.status(), &printed, notes, outcome))
    });
    let (Ok(response) | Err(response)) = response;
    // The name of a failed login may be a password that was typed into the wrong field.
    let user = user.filter(|_| response.status != 401);
    let head = json!({ "status": response.status, "headers": response.headers, "user": user });
    output::write(format!("{head}\n{}\n", response.text()).as_bytes())
}

/// Converts the `Authorization` header into a SASL login. A password uses the mechanism in the header `Sasl-Mechanism`,
/// or else the first that takes one.
fn credentials(http: &Value, mechanisms: &[Mechanism]) -> Result<Option<Credentials>, Response> {
    let header = http["authorization"].as_str();
    if mechanisms.is_empty() {
        let message = "the broker does not authenticate its clients; omit the Authorization header";
        return header.map_or(Ok(None), |_| Err(Response::failure(400, message)));
    }
    let mut offered = mechanisms.iter().copied().filter(|mechanism| *mechanism != Mechanism::OAuthBearer);
    let for_password = match http["mechanism"].as_str() {
        Some(name) => Some(offered.find(|it| name.parse().ok() == Some(*it)).ok_or_else(|| {
            Response::failure(400, "Sasl-Mechanism must be a password mechanism in sasl.enabled.mechanisms")
        })?),
        None => offered.next(),
    };
    let mut login = header
        .and_then(|header| {
            broker_http::parse_authorization(header, for_password.unwrap_or(Mechanism::DEFAULT))
        })
        .ok_or_else(|| {
            Response::failure(401, "expected an Authorization header with Basic or Bearer credentials")
        })?;
    if !mechanisms.contains(&login.mechanism) {
        let accepted = if for_password.is_some() { "Basic" } else { "Bearer" };
        return Err(Response::failure(401, format!("the broker accepts only {accepted} credentials")));
    }
    if login.mechanism == Mechanism::OAuthBearer {
        TOKEN_USER.clone_into(&mut login.user);
    }
    Ok(Some(login))
}
