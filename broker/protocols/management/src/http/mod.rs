//! The transport over HTTP/1.1, with Basic authentication or a bearer token.
//!
//! A body is read only after its sender has authenticated. No web page uses the API, so every request for it that a
//! browser makes on behalf of a page is rejected: it could use cached credentials, or those of `guest`.

mod console;
mod io;

use std::cell::Cell;
use std::convert::Infallible;
use std::pin::pin;
use std::rc::Rc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use broker_config::listener::ListenerId;
use broker_config::web::WebHeaders;
use broker_messaging::auth::{self, GUEST, Role, User};
use broker_operations::connections::CONSOLE_CLIENT_ID;
use broker_server::net::connection::Connection;
use broker_server::net::frame_reader::{FrameError, FrameHead};
use broker_server::net::listener;
use broker_server::net::protocol::Protocol;
use bytes::Bytes;
use futures_util::future::{Either, select};
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Body as _, Incoming};
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use reactor::sync::Permit;
use reactor::{Instant, Priority, TcpListener};

use crate::response::{Failure, Result};
use crate::{Management, Request, Response, api, limits, wait_for_turn};

const INTRODUCTION: &str = "This port serves Corelane's RabbitMQ-compatible management API under /api/.\n\
    It does not serve the web console with this configuration; see docs/operate/console.md.\n";
const JSON: &str = "application/json";
const TEXT: &str = "text/plain; charset=utf-8";

/// The state of one HTTP connection.
struct HttpConnection<'a> {
    management: &'a Management,
    connection: &'a Connection,
    /// When the connection is closed unless the client makes progress. `None` while the broker serves a request.
    deadline: Cell<Option<Instant>>,
    /// The permit of the response that is being sent.
    response_permit: Cell<Option<Permit>>,
}

impl Management {
    /// Starts the task that accepts HTTP connections on a listener.
    // Spawning the task here compiles the handlers in this crate and not in the caller's.
    #[inline(never)]
    pub fn spawn_acceptor(self: &Rc<Self>, id: ListenerId, socket: Rc<TcpListener>) {
        let accepting = listener::accept(Rc::clone(&self.messaging.context), id, socket, Rc::clone(self));
        reactor::spawn(Priority::Latency, "accept", accepting).detach();
    }
}

impl Protocol for Management {
    type FrameKind = ();

    /// `hyper` finds the ends of requests, so this protocol uses no frame reader.
    fn frame_head(_: &[u8], _: usize) -> std::result::Result<Option<FrameHead<()>>, FrameError> {
        Ok(None)
    }

    async fn serve(self: &Rc<Self>, connection: &Connection) {
        let http = &HttpConnection {
            management: self,
            connection,
            deadline: Cell::new(Some(reactor::now() + limits::FIRST_HEAD_TIMEOUT)),
            response_permit: Cell::default(),
        };
        let service =
            service_fn(move |request| async move { Ok::<_, Infallible>(http.respond(request).await) });
        let logins = &connection.context.security_for(connection.peer()).logins;
        // With `half_close`, a client that disconnects does not cancel a change in the middle. The `Date` header
        // would read the system clock, which the simulator does not control.
        let serving = http1::Builder::new()
            .half_close(true)
            .auto_date_header(false)
            .max_buf_size(logins.frame_bytes_max(limits::HEAD_BYTES_MAX))
            .serve_connection(io::Io::new(http), service);
        let is_healthy =
            matches!(select(Box::pin(serving), pin!(http.expired())).await, Either::Left((Ok(()), _)));
        connection.close(is_healthy).await;
    }
}

impl HttpConnection<'_> {
    /// Waits until the deadline has passed.
    async fn expired(&self) {
        // A deadline is never set earlier than one that was read here, or than `CLIENT_TIMEOUT` from then.
        while self.deadline.get().is_none_or(|deadline| reactor::now() < deadline) {
            reactor::sleep_until(self.deadline.get().unwrap_or(reactor::now() + limits::CLIENT_TIMEOUT))
                .await;
        }
    }

    /// Gives the client more time, if the connection is waiting for it.
    fn extend_deadline(&self) {
        self.deadline.set(self.deadline.get().map(|_| reactor::now() + limits::CLIENT_TIMEOUT));
    }

    async fn respond(&self, request: hyper::Request<Incoming>) -> hyper::Response<Full<Bytes>> {
        self.deadline.set(None);
        self.connection.activity.frame_read(false);
        let path = request.uri().path();
        let mut response = match &self.management.console {
            Some(console) if path == "/" || path.starts_with("/console/") => {
                self.connection.peer().set_client_id(CONSOLE_CLIENT_ID);
                let forwarded = Box::pin(self.forward(console, request)).await;
                forwarded.unwrap_or_else(|failure| {
                    self.encode(Response::new(failure.status, failure.reason), TEXT)
                })
            }
            None if path == "/" => self.encode(Response::new(200, INTRODUCTION), TEXT),
            _ => self.encode(Box::pin(self.handle(request)).await.unwrap_or_else(Response::from), JSON),
        };
        self.connection.activity.request_completed();
        self.deadline.set(Some(reactor::now() + limits::CLIENT_TIMEOUT));
        if self.connection.is_stopping() {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        response.map(Full::new)
    }

    fn encode(&self, response: Response, content_type: &str) -> hyper::Response<Bytes> {
        self.response_permit.set(response.permit);

        let has_body = !response.body.is_empty();
        let mut http = hyper::Response::new(response.body);
        *http.status_mut() = response.status.try_into().unwrap_or(hyper::StatusCode::INTERNAL_SERVER_ERROR);
        let headers = [
            (header::CONTENT_TYPE, has_body.then_some(content_type)),
            (header::CACHE_CONTROL, Some("no-store")),
            (header::X_CONTENT_TYPE_OPTIONS, Some("nosniff")),
            // The console has its own login form.
            (
                header::WWW_AUTHENTICATE,
                (response.status == 401 && content_type == JSON)
                    .then_some("Basic realm=\"RabbitMQ Management\""),
            ),
            (header::LOCATION, response.location.as_deref()),
        ];
        http.headers_mut().extend(
            headers.into_iter().filter_map(|(name, value)| Some((name, HeaderValue::from_str(value?).ok()?))),
        );
        http
    }

    async fn handle(&self, request: hyper::Request<Incoming>) -> Result {
        let (head, body) = request.into_parts();
        if web(&head.headers).is_from_page() {
            return Err(Failure::new(
                403,
                "forbidden",
                "the management API does not accept requests from web pages",
            ));
        }
        let user = self.authenticate(&head.headers).await?;
        api::require_role(&self.management.messaging, &user, Role::Management)?;
        let is_small = body.size_hint().upper().is_some_and(|bytes| bytes <= limits::SMALL_BYTES_MAX as u64);
        let _upload = if is_small { None } else { Some(wait_for_turn(&self.management.uploads).await?) };
        let text =
            |name| head.headers.get(name).map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
        let request = Request {
            method: head.method.to_string(),
            target: head.uri.path_and_query().map(ToString::to_string).unwrap_or_default(),
            content_type: text("content-type"),
            reason: text("x-reason"),
            body: read_body(body, self.body_bytes_max(head.uri.path())).await?,
        };
        Ok(self.management.handle(&user, &request).await)
    }

    /// Returns the size of the largest request body for a path. The largest message fits in Base64.
    fn body_bytes_max(&self, path: &str) -> usize {
        let message_bytes = self.management.messaging.context.config.amqp.message_bytes_max as usize;
        let publish_bytes = message_bytes.div_ceil(3) * 4 + limits::OBJECT_BYTES_MAX;
        limits::BODY_BYTES_MAX.max(if path.ends_with("/publish") { publish_bytes } else { 0 })
    }

    async fn authenticate(&self, headers: &HeaderMap) -> Result<User> {
        let failed = || Failure::new(401, "not_authorized", "Not_Authorized");
        let (name, password) = credentials(headers).ok_or_else(failed)?;
        if self.trusts_locality(&name, &password) && self.may_be_rebound(headers) {
            let reason =
                "to prevent DNS rebinding, this user must use localhost or an IP address as the host";
            return Err(Failure::new(403, "forbidden", reason));
        }
        self.log_in(&name, &password).await.ok_or_else(failed)
    }

    /// Returns whether a login is protected by where the client is: every web page knows the password of `guest`.
    fn trusts_locality(&self, name: &str, password: &[u8]) -> bool {
        (name == GUEST && password == GUEST.as_bytes())
            || self.management.messaging.context.config.amqp.is_loopback_user(name, false)
    }

    /// Returns whether a request can come from DNS rebinding. A program on another machine may use any name, as in
    /// `http://rabbitmq:15672` between containers. A browser reaches a container from another address too. Some let
    /// a page replace `User-Agent`, but none lets it remove `Accept-Language`. Node.js sends that header too, but
    /// with `Sec-Fetch-Mode`, which browsers omit over plain HTTP.
    fn may_be_rebound(&self, headers: &HeaderMap) -> bool {
        let is_browser =
            headers.get(header::USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla/"))
                || (headers.contains_key(header::ACCEPT_LANGUAGE) && !headers.contains_key("sec-fetch-mode"));
        let is_local = self.connection.peer().address().ip().to_canonical().is_loopback();
        web(headers).foreign_host().is_some() && (is_browser || is_local)
    }

    async fn log_in(&self, name: &str, password: &[u8]) -> Option<User> {
        let messaging = &self.management.messaging;
        let authenticating = Box::pin(auth::authenticate(messaging, self.connection.peer(), name, password));
        let user = self.connection.activity.unless_closed(authenticating).await??;
        self.connection.mark_authenticated();
        messaging.context.connections.count_for_user(&self.connection.activity, &user.name);
        Some(user)
    }
}

fn web(headers: &HeaderMap) -> WebHeaders<'_> {
    WebHeaders::new(|name| headers.get(name))
}

/// Returns the user name and the password of Basic authentication (RFC 7617), or a bearer token (RFC 6750) as the
/// password of an empty name.
fn credentials(headers: &HeaderMap) -> Option<(String, Vec<u8>)> {
    let header = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let (scheme, encoded) = header.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some((String::new(), encoded.trim().into()));
    }
    let credentials =
        STANDARD.decode(encoded.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
    let mut parts = credentials.splitn(2, |byte| *byte == b':');
    Some((std::str::from_utf8(parts.next()?).ok()?.to_owned(), parts.next()?.to_vec()))
}

async fn read_body(mut body: Incoming, bytes_max: usize) -> Result<Bytes> {
    let reading = async {
        let mut bytes = Vec::new();
        while bytes.len() as u64 + body.size_hint().lower().min(u32::MAX.into()) <= bytes_max as u64 {
            let Some(frame) = body.frame().await else { return Ok(bytes.into()) };
            let frame =
                frame.map_err(|error| Failure::bad_request(format!("cannot read the body: {error}")))?;
            bytes.extend_from_slice(frame.data_ref().map_or(&[], |data| data));
        }
        Err(Failure::too_large(bytes_max))
    };
    let timed_out = |_| Failure::new(408, "request_timeout", "the body did not arrive in time");
    reactor::timeout(limits::CLIENT_TIMEOUT, reading).await.map_err(timed_out)?
}
