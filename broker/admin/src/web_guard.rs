//! Keeps web pages from using the admin port through a visitor's browser.

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use broker_config::web::WebHeaders;

use crate::api;

/// Middleware that rejects cross-site requests, and a foreign `Host` if the port relies on its loopback address.
pub(crate) async fn guard(State(trusts_loopback): State<bool>, request: Request, next: Next) -> Response {
    let (path, headers) = (request.uri().path(), request.headers());
    let web = WebHeaders::new(|name| headers.get(name));
    // Other sites may link to the console, whose page holds no data.
    let is_link = path == "/" && web.is_cross_site() && request.method().is_safe();
    match web.rejection(trusts_loopback).filter(|_| !is_link) {
        Some(reason) if path.starts_with("/v1") => api::failure(StatusCode::FORBIDDEN, "forbidden", reason),
        Some(reason) => (StatusCode::FORBIDDEN, format!("{reason}\n")).into_response(),
        None => next.run(request).await,
    }
}
