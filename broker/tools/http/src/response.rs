//! Builds HTTP responses.

use bytes::Bytes;
use http_body_util::Full;
use hyper::StatusCode;
use hyper::header::HeaderValue;
use serde_json::{Value, json};

use crate::error::HttpError;
use crate::memory::Reservation;

pub(crate) const JSON: &str = "application/json";
pub(crate) const TEXT: &str = "text/plain; charset=utf-8";

pub(crate) type Response = hyper::Response<Full<Bytes>>;

/// Returns a response whose body counts as buffered until it is sent.
pub(crate) fn new(status: StatusCode, content_type: &str, body: impl Into<Vec<u8>>) -> Response {
    let mut response = Response::new(Full::new(Reservation::default().attach(body.into())));
    *response.status_mut() = status;
    set_header(&mut response, "content-type", content_type);
    set_header(&mut response, "cache-control", "no-store");
    // A browser must never run a record as a page or a script.
    set_header(&mut response, "x-content-type-options", "nosniff");
    match status {
        StatusCode::UNAUTHORIZED => set_header(&mut response, "www-authenticate", "Basic realm=\"corelane\""),
        StatusCode::SERVICE_UNAVAILABLE => set_header(&mut response, "retry-after", "1"),
        _ => {}
    }
    response
}

pub(crate) fn json(body: &Value) -> Response {
    new(StatusCode::OK, JSON, format!("{body}\n"))
}

/// Returns an error with the fields that Confluent's REST Proxy uses.
pub(crate) fn error(error: HttpError) -> Response {
    new(
        error.status,
        JSON,
        format!("{}\n", json!({ "error_code": error.status.as_u16(), "message": error.message })),
    )
}

/// Sets a header whose value has no control characters.
pub(crate) fn set_header(response: &mut Response, name: &'static str, value: &str) {
    if let Ok(value) = HeaderValue::from_str(value) {
        response.headers_mut().insert(name, value);
    }
}
