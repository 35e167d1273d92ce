//! The transport of the admin API under `/v1`.
//!
//! This module knows no endpoint. It passes each request to a child process, as the console does with its commands,
//! and `broker/tools/cli/src/api/` serves it there with the caller's credentials. The child prints one line
//! `{"status":200,"headers":{…},"user":"alice"}`, followed by the body.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::body::{Bytes, to_bytes};
use axum::extract::{ConnectInfo, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::any;
use broker_config::listener::ListenerId;
use broker_config::operation::ConsoleAccess;
use broker_config::web::WebHeaders;
use broker_metadata::access::audit::{self, Outcome, Subject};
use broker_metadata::session::{Principal, Session};
use broker_metadata::view::Access;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::console::{Console, ResponseBody, SECURITY_HEADERS, is_local_request};
use crate::limits::{CONSOLE_CALL_TIMEOUT, CONSOLE_INPUT_BYTES_MAX, CONSOLE_OUTPUT_BYTES_MAX};
use crate::listener::PeerInfo;

pub(crate) fn routes(console: Arc<Console>) -> Router {
    let paths = ["/v1", "/v1/", "/v1/{*path}"].into_iter();
    paths.fold(Router::new(), |router, path| router.route(path, any(serve))).with_state(console)
}

/// Returns an error response in the format of the API.
pub(crate) fn failure(status: StatusCode, error: &str, message: &str) -> Response {
    respond(status, format!("{}\n", json!({ "error": error, "message": message })).into())
}

fn respond(status: StatusCode, body: Bytes) -> Response {
    // The listener drops a request on a connection that has reached its maximum age. Browsers resend it, but most HTTP
    // libraries fail.
    let headers = [(header::CONTENT_TYPE, "application/json"), (header::CONNECTION, "close")];
    (status, SECURITY_HEADERS, headers, body).into_response()
}

async fn serve(
    State(console): State<Arc<Console>>,
    ConnectInfo(peer): ConnectInfo<PeerInfo>,
    request: Request,
) -> Response {
    let (head, body) = request.into_parts();
    if let Some(reason) = rejection(&console, peer.from, &head) {
        write_audit_event(peer.from, None, &head, StatusCode::FORBIDDEN);
        return failure(StatusCode::FORBIDDEN, "forbidden", reason);
    }
    let Ok(body) = to_bytes(body, CONSOLE_INPUT_BYTES_MAX).await else {
        let message = format!("The body is incomplete or exceeds {CONSOLE_INPUT_BYTES_MAX} bytes.");
        return failure(StatusCode::PAYLOAD_TOO_LARGE, "too_large", &message);
    };
    let Ok(body) = std::str::from_utf8(&body) else {
        return failure(StatusCode::BAD_REQUEST, "bad_request", "The body is not valid UTF-8.");
    };
    let unavailable = |message: &str| failure(StatusCode::SERVICE_UNAVAILABLE, "unavailable", message);
    // The kind of resource is the segment after `/v1`.
    let lane = (head.headers.get(header::AUTHORIZATION), head.uri.path().split('/').nth(2));
    let Some(permit) = console.permits.acquire(peer.from.ip(), lane).await else {
        return unavailable("Too many requests are waiting. This one was not started; try again.");
    };
    let text = |name: &str| head.headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let http = json!({
        "method": head.method.as_str(),
        "path": head.uri.path(),
        "query": head.uri.query(),
        "authorization": text("authorization"),
        "mechanism": text("sasl-mechanism"),
        "body": body,
    });
    let (mut bytes, mut stderr_bytes) = (Vec::new(), Vec::new());
    let running = console.run(peer.from, json!({ "http": http }), &mut bytes, &mut stderr_bytes);
    match timeout(CONSOLE_CALL_TIMEOUT, running).await {
        Ok(Ok(Some(0))) => {}
        Ok(Ok(Some(_))) => return unavailable(String::from_utf8_lossy(&stderr_bytes).trim()),
        Ok(Ok(None)) => {
            return unavailable(&format!(
                "The request ran out of memory, or its response exceeds {CONSOLE_OUTPUT_BYTES_MAX} bytes."
            ));
        }
        Ok(Err(error)) => return unavailable(&format!("Failed to run the request: {error}")),
        Err(_) => return unavailable("The request timed out; check whether it took effect."),
    }
    let body_start = bytes.iter().position(|byte| *byte == b'\n').map_or(0, |end| end + 1);
    let outcome: Value = serde_json::from_slice(&bytes[..body_start]).unwrap_or_default();
    let status = outcome["status"].to_string().parse().unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    write_audit_event(peer.from, outcome["user"].as_str(), &head, status);
    // The API's description needs no login, so it must be too small to hold a permit.
    let permit = (bytes.len() > CONSOLE_INPUT_BYTES_MAX).then_some(permit);
    let mut response =
        respond(status, Bytes::from_owner(ResponseBody { bytes, _permit: permit }).slice(body_start..));
    let headers = outcome["headers"].as_object().into_iter().flatten();
    response.headers_mut().extend(headers.filter_map(|(name, value)| {
        Some((name.parse::<HeaderName>().ok()?, HeaderValue::from_str(value.as_str()?).ok()?))
    }));
    response
}

/// Returns why the `console` setting does not admit a request, if so.
fn rejection(console: &Console, from: SocketAddr, head: &Parts) -> Option<&'static str> {
    match console.access {
        ConsoleAccess::Off => Some("The admin API is disabled (console=off)."),
        ConsoleAccess::Loopback | ConsoleAccess::Management if !is_local_request(from, &head.headers) => {
            Some(
                "The admin API is available only on this machine, at localhost; see console=open in \
             docs/operate/admin-api.md.",
            )
        }
        _ => WebHeaders::new(|name| head.headers.get(name)).rejection(console.mechanisms.is_empty()),
    }
}

/// Audits a change or a denial with the client's address. The broker's own event has that of the child process.
fn write_audit_event(from: SocketAddr, user: Option<&str>, head: &Parts, status: StatusCode) {
    let principal =
        user.and_then(|name| Principal::from_user_name(name).ok()).unwrap_or(Principal::Anonymous);
    let session = Session { principal, ..Session::new(ListenerId::FIRST, from) };
    let request = format!("{} {}", head.method, head.uri.path());
    let has_login_failed =
        status == StatusCode::UNAUTHORIZED && head.headers.contains_key(header::AUTHORIZATION);
    if status == StatusCode::FORBIDDEN || has_login_failed {
        let access = if head.method.is_safe() { Access::Describe } else { Access::Alter };
        audit::record(&session, Outcome::Denied, access, Subject::HttpPath, &request);
    } else if status.is_success() && !head.method.is_safe() {
        audit::log_api_change(&session, &request);
    }
}
