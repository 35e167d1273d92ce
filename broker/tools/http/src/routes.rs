//! Maps a request's path and method to its handler.

use std::borrow::Cow;
use std::rc::Rc;

use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::header::{ACCESS_CONTROL_ALLOW_ORIGIN, EXPECT};
use hyper::{Method, Request, StatusCode};
use percent_encoding::percent_decode_str;
use tokio::time::{Instant, timeout};

use crate::client::{Client, with_retries};
use crate::error::HttpError;
use crate::limits::DISCARD_TIMEOUT;
use crate::query::{Query, check_name};
use crate::response::{self, Response, set_header};
use crate::{Proxy, consume, groups, produce};

const USAGE: &str = "\
Corelane HTTP proxy

POST /topics/TOPIC[/partitions/N]          ?key= &header=NAME=VALUE &format=raw|lines|json
GET  /topics/TOPIC[/partitions/N]/records  ?from= &cursor= &group= &timeout= &limit= &format=json|lines|raw
GET  /topics[/TOPIC]
GET  /groups/GROUP/offsets
PUT  /groups/GROUP/offsets                 ?topic= &cursor=
GET  /health/live, /health/ready, /metrics
";
const METHODS: [Method; 4] = [Method::GET, Method::HEAD, Method::POST, Method::PUT];

#[derive(Clone, Copy)]
enum Route<'a> {
    Usage,
    Live,
    Ready,
    Metrics,
    ListTopics,
    DescribeTopic(&'a str),
    Produce(&'a str, Option<i32>),
    Consume(&'a str, Option<i32>),
    ListOffsets(&'a str),
    Commit(&'a str),
}

/// Handles one request.
pub(crate) async fn respond(proxy: &Proxy, mut request: Request<Incoming>) -> Response {
    let (start, uri) = (Instant::now(), request.uri().clone());
    let decode =
        |segment| percent_decode_str(segment).decode_utf8().ok().filter(|name| check_name(name).is_ok());
    let segments: Option<Vec<Cow<str>>> = uri.path().split_terminator('/').skip(1).map(decode).collect();
    let path: Option<Vec<&str>> =
        segments.as_ref().map(|segments| segments.iter().map(|each| &**each).collect());
    let find = |method: &Method| Route::find(method, path.as_deref()?);
    let (route, origin) = (find(request.method()), proxy.policy.check_origin(request.headers()));
    let mut response = match (&origin, route) {
        (Err(error), _) => response::error(error.clone()),
        (Ok(_), Some(route)) => route
            .run(proxy, uri.query().unwrap_or_default(), &mut request)
            .await
            .unwrap_or_else(response::error),
        (Ok(_), None) => {
            let allowed = METHODS.into_iter().filter(|method| find(method).is_some());
            without_route(
                request.method(),
                &allowed.map(|method| method.to_string()).collect::<Vec<_>>().join(", "),
            )
        }
    };
    if let Ok(Some(origin)) = origin {
        response.headers_mut().insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        set_header(
            &mut response,
            "access-control-expose-headers",
            "corelane-cursor, corelane-lag, corelane-skipped",
        );
    }
    proxy.metrics.record_request(route.map_or("other", Route::operation), response.status(), start.elapsed());
    // Reading the body would ask a client that waits for `100 Continue` to send it.
    if !response.status().is_success() && !request.headers().contains_key(EXPECT) {
        let _ = timeout(DISCARD_TIMEOUT, async { while let Some(Ok(_)) = request.frame().await {} }).await;
    }
    response
}

/// Responds to a CORS preflight, an unknown path or a wrong method. `allowed` lists the methods of the path.
fn without_route(method: &Method, allowed: &str) -> Response {
    if allowed.is_empty() {
        return response::error(HttpError::new(
            StatusCode::NOT_FOUND,
            "unknown path; GET / lists the endpoints",
        ));
    }
    if method != Method::OPTIONS {
        let message = format!("this path supports only {allowed}");
        let mut response = response::error(HttpError::new(StatusCode::METHOD_NOT_ALLOWED, message));
        set_header(&mut response, "allow", allowed);
        return response;
    }
    let mut response = response::new(StatusCode::NO_CONTENT, response::TEXT, "");
    set_header(&mut response, "access-control-allow-methods", allowed);
    set_header(&mut response, "access-control-allow-headers", "authorization, content-type");
    set_header(&mut response, "access-control-max-age", "600");
    response
}

impl<'a> Route<'a> {
    fn find(method: &Method, path: &[&'a str]) -> Option<Self> {
        let method = if method == Method::HEAD { "GET" } else { method.as_str() };
        Some(match (method, path) {
            ("GET", []) => Self::Usage,
            ("GET", ["health", "live"]) => Self::Live,
            ("GET", ["health", "ready"]) => Self::Ready,
            ("GET", ["metrics"]) => Self::Metrics,
            ("GET", ["topics"]) => Self::ListTopics,
            ("GET", ["topics", topic]) => Self::DescribeTopic(topic),
            ("GET", ["groups", group, "offsets"]) => Self::ListOffsets(group),
            ("PUT", ["groups", group, "offsets"]) => Self::Commit(group),
            (_, ["topics", topic, rest @ ..]) => {
                let (partition, rest) = match rest {
                    ["partitions", partition, rest @ ..] => (Some(partition.parse().ok()?), rest),
                    _ => (None, rest),
                };
                match (method, rest) {
                    ("POST", [] | ["records"]) => Self::Produce(topic, partition),
                    ("GET", ["records"]) => Self::Consume(topic, partition),
                    _ => return None,
                }
            }
            _ => return None,
        })
    }

    /// Returns the value of the `operation` label in metrics.
    fn operation(self) -> &'static str {
        match self {
            Self::Produce(..) => "produce",
            Self::Consume(..) => "consume",
            Self::Commit(_) => "commit",
            Self::ListTopics | Self::DescribeTopic(_) | Self::ListOffsets(_) => "describe",
            Self::Usage | Self::Live | Self::Ready | Self::Metrics => "other",
        }
    }

    async fn run(
        self,
        proxy: &Proxy,
        query: &str,
        request: &mut Request<Incoming>,
    ) -> Result<Response, HttpError> {
        let text = |text: &str| response::new(StatusCode::OK, response::TEXT, text);
        let client = proxy.policy.caller(request.headers());
        let client = client.map(|caller| Client { brokers: Rc::clone(&proxy.brokers), caller });
        let without_query = || Query::parse(query, &[]).and(client.clone());
        if matches!(self, Self::Usage | Self::Live | Self::Ready | Self::Metrics) {
            proxy.policy.check_host(request.headers())?;
        }
        match self {
            Self::Usage => Ok(text(USAGE)),
            Self::Live => Ok(text("live\n")),
            Self::Ready => proxy.brokers.probe().await.map(|()| text("ready\n")),
            Self::Metrics => Ok(proxy.metrics.response()),
            Self::ListTopics => {
                Ok(response::json(&with_retries(async || without_query()?.topic_names().await).await?.into()))
            }
            Self::DescribeTopic(topic) => {
                with_retries(async || consume::describe(&without_query()?, topic).await).await
            }
            Self::ListOffsets(group) => {
                with_retries(async || groups::list(&without_query()?, group).await).await
            }
            Self::Produce(topic, partition) => {
                produce::handle(proxy, &client?, topic, partition, request).await
            }
            Self::Consume(topic, partition) => {
                consume::handle(proxy, &client?, topic, partition, query).await
            }
            Self::Commit(group) => groups::commit(&client?, group, query, request.body_mut()).await,
        }
    }
}
