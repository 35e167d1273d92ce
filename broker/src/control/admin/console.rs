//! The console: its files, and one call that runs a command of `corelane` for it. Decision 0030.
//!
//! Each command is a process of its own and a client like any other, so the console has no rights, keeps no session, and cannot take the
//! broker with it. What may be run is decided there (`cli/console_call.rs`); here, who may ask, and how long and how much.
//!
//! `POST /console/call` takes `{"words":[…],"login":{"mechanism","user","password"},"input":"…","id":7}`. Its answer is a line
//! `{"code":0,"said":"…"}`, with the exit code (null if it was cut off) and standard error, and behind it what the command has printed.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::process::Stdio;
use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{ConnectInfo, DefaultBodyLimit, Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout, timeout_at};

use super::listener::Caller;
use crate::auth::certificates::believed_of;
use crate::config::listener::Addresses;
use crate::config::operation::ConsoleAccess;
use crate::config::security::SecuritySettings;
use crate::config::{BrokerConfig, ConfigError};
use crate::control::limits::{
    CONSOLE_CALL_WITHIN, CONSOLE_CALLS_MAX, CONSOLE_INPUT_BYTES_MAX, CONSOLE_OUTPUT_BYTES_MAX,
};

macro_rules! files {
    ($($kind:literal: $($name:literal),+;)+) => {
        &[$($((concat!("/console/", $name), $kind, include_str!(concat!("../../../console/", $name))),)+)+]
    };
}

const PAGE: &str = include_str!("../../../console/index.html");
const FILES: &[(&str, &str, &str)] = files! {
    "image/svg+xml": "icon.svg";
    "text/css": "style.css";
    "text/javascript": "main.js", "call.js", "view.js", "action.js", "overview.js", "topics.js", "records.js", "groups.js", "nodes.js", "clients.js";
};
const GUARDS: [(&str, &str); 3] = [
    (
        "content-security-policy",
        "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("cache-control", "no-store"),
];
const IDS_KEPT: usize = 1024;
/// Of what a command prints; and the most that is passed on of what it says beside that.
const SMALL_BYTES: usize = 32 << 10;
const OTHERS: &str = "Here are also /metrics, /health/live and /health/ready.";

/// The way to the listener whose client it is.
#[derive(Debug)]
pub struct Console {
    access: ConsoleAccess,
    /// What this node tells clients, and where it is from here: in a container these differ.
    detours: Vec<(String, String)>,
    tls: Option<SecuritySettings>,
    mechanisms: Vec<String>,
    running: Arc<Semaphore>,
    /// The last ids of calls that have one: a browser sends a call again whose connection has broken.
    taken: Mutex<VecDeque<u64>>,
}

/// A large one keeps its place among those that run until it is sent. Who has no login can only get small ones.
struct Answer {
    bytes: Vec<u8>,
    _place: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for Answer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Console {
    /// For a node with these addresses, by listener.
    pub fn new(config: &BrokerConfig, addresses: &[Addresses]) -> Result<Self, ConfigError> {
        let all = &config.listeners;
        let place = match &config.operation.console_listener {
            None => all.iter().position(|each| each.protocol.has_sasl()).unwrap_or(0),
            Some(name) => {
                all.iter().position(|each| each.name.eq_ignore_ascii_case(name)).ok_or_else(|| {
                    config
                        .settings
                        .of_listener(name, None)
                        .refusal(("console.listener.name", "it is none of listeners".to_owned()))
                })?
            }
        };
        let (listener, Addresses { shared, of_shards }) = (&all[place], &addresses[place]);
        let detour = |(step, bound): (u32, &SocketAddr)| {
            let port = if listener.advertised_port == 0 {
                bound.port().into()
            } else {
                u32::from(listener.advertised_port) + step
            };
            let host = if bound.ip().is_unspecified() { Ipv4Addr::LOCALHOST.into() } else { bound.ip() };
            (format!("{}:{port}", listener.advertised_host), SocketAddr::new(host, bound.port()).to_string())
        };
        let settings = config.settings.of_listener(&listener.name, None).read()?;
        Ok(Self {
            access: config.operation.console,
            detours: (0..).zip([shared].into_iter().chain(of_shards)).map(detour).collect(),
            mechanisms: settings
                .mechanisms
                .iter()
                .filter(|_| listener.protocol.has_sasl())
                .cloned()
                .collect(),
            tls: listener.protocol.has_tls().then_some(settings),
            taken: Mutex::default(),
            running: Arc::new(Semaphore::new(CONSOLE_CALLS_MAX)),
        })
    }

    pub(super) fn routes(self) -> Router {
        let about = json!({ "server": self.detours[0].0, "mechanisms": self.mechanisms, "version": env!("CARGO_PKG_VERSION") });
        let (console, about) = (Arc::new(self), about.to_string());
        let file = |router: Router<_>, &(path, kind, text): &(&'static str, &'static str, &'static str)| {
            router.route(path, get(async move || ([(header::CONTENT_TYPE, kind)], text)))
        };
        let files = FILES.iter().chain(&[("/", "text/html; charset=utf-8", PAGE)]).fold(Router::new(), file);
        files
            .route("/console/about", get(move || std::future::ready(about.clone())))
            .route("/console/call", post(call).layer(DefaultBodyLimit::max(CONSOLE_INPUT_BYTES_MAX)))
            .route_layer(from_fn_with_state(Arc::clone(&console), guard))
            .with_state(console)
    }

    /// Its exit code; none if it prints too much.
    async fn run(
        &self,
        call: &Value,
        (printed, said): (&mut Vec<u8>, &mut Vec<u8>),
    ) -> io::Result<Option<i32>> {
        let trusted = match self.tls.clone() {
            Some(settings) => {
                let all = tokio::task::spawn_blocking(move || believed_of(&settings)).await?;
                let all =
                    all.map_err(|(setting, _)| io::Error::other(format!("{setting} cannot be used")))?;
                all.iter().map(|each| BASE64_STANDARD.encode(each)).collect()
            }
            None => Value::Null,
        };
        let first = json!({ "way": { "detours": self.detours, "trusted": trusted }, "call": call });
        let input = format!("{first}\n{}", call["input"].as_str().unwrap_or_default());
        // This very program, also when its file was replaced.
        let mut command = tokio::process::Command::new("/proc/self/exe");
        command.arg0("corelane").arg("console-call").env_clear().kill_on_drop(true);
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        let (Some(mut stdin), Some(stdout), Some(stderr)) =
            (child.stdin.take(), child.stdout.take(), child.stderr.take())
        else {
            unreachable!("all are pipes");
        };
        // One that does not read its input says why. Each pipe is closed when it is done with, and one that prints on ends by that.
        let (_, printed, _) = futures_util::future::join3(
            async move { stdin.write_all(input.as_bytes()).await },
            async move { stdout.take(CONSOLE_OUTPUT_BYTES_MAX).read_to_end(printed).await },
            async move { stderr.take(CONSOLE_INPUT_BYTES_MAX as u64).read_to_end(said).await },
        )
        .await;
        if printed? as u64 == CONSOLE_OUTPUT_BYTES_MAX { Ok(None) } else { Ok(child.wait().await?.code()) }
    }
}

async fn guard(
    State(console): State<Arc<Console>>,
    ConnectInfo(Caller { from, .. }): ConnectInfo<Caller>,
    request: Request,
    next: Next,
) -> Response {
    let headers = request.headers();
    let why = match console.access {
        ConsoleAccess::Off => "The console is off (console=off).",
        ConsoleAccess::Loopback if !is_from_here(from, headers) => {
            "The console is for browsers on this machine, at localhost: use ssh -L 9644:localhost:9644, or read about console=open in docs/console.md."
        }
        ConsoleAccess::Open if console.mechanisms.is_empty() && called_by(headers).is_none() => {
            "Without logins the console answers only to localhost and to IP addresses: any site could make a name lead here."
        }
        // No page of another site may send this type without asking, which is never granted.
        _ if request.method() == Method::POST
            && headers.get(header::CONTENT_TYPE).is_none_or(|kind| kind != "application/json") =>
        {
            "A call is of application/json."
        }
        _ => return (GUARDS, next.run(request).await).into_response(),
    };
    (StatusCode::FORBIDDEN, format!("{why} {OTHERS}\n")).into_response()
}

/// Not by a proxy that says so, nor for a site whose name was made to lead here (DNS rebinding).
fn is_from_here(from: SocketAddr, headers: &HeaderMap) -> bool {
    from.ip().to_canonical().is_loopback()
        && called_by(headers).is_some_and(|ip| ip.is_loopback())
        && !["forwarded", "x-forwarded-for", "x-forwarded-proto", "x-real-ip"]
            .into_iter()
            .any(|name| headers.contains_key(name))
}

/// The address that the browser was given; none if that is a name of the DNS.
fn called_by(headers: &HeaderMap) -> Option<IpAddr> {
    match Authority::try_from(headers.get(header::HOST)?.as_bytes()).ok()?.host() {
        "localhost" => Some(Ipv4Addr::LOCALHOST.into()),
        other => other.trim_matches(['[', ']']).parse().ok(),
    }
}

async fn call(State(console): State<Arc<Console>>, body: Bytes) -> Response {
    let end = Instant::now() + CONSOLE_CALL_WITHIN;
    let Ok(Ok(place)) = timeout(CONSOLE_CALL_WITHIN / 2, Arc::clone(&console.running).acquire_owned()).await
    else {
        return (StatusCode::SERVICE_UNAVAILABLE, "The console is busy; nothing was done.\n").into_response();
    };
    let Ok(call) = serde_json::from_slice::<Value>(&body) else {
        return (StatusCode::BAD_REQUEST, "That is no JSON.\n").into_response();
    };
    if let Some(id) = call["id"].as_u64() {
        let mut taken = console.taken.lock().await;
        if taken.contains(&id) {
            return (
                StatusCode::CONFLICT,
                "The connection broke while the command ran: look whether it is done.\n",
            )
                .into_response();
        }
        taken.truncate(IDS_KEPT);
        taken.push_front(id);
    }
    let (mut bytes, mut said) = (Vec::new(), Vec::new());
    match timeout_at(end, console.run(&call, (&mut bytes, &mut said))).await.unwrap_or(Ok(None)) {
        Ok(code) => {
            said.truncate(SMALL_BYTES);
            let place = (bytes.len() > SMALL_BYTES).then_some(place);
            let first = json!({ "code": code, "said": String::from_utf8_lossy(&said) });
            bytes.splice(..0, format!("{first}\n").into_bytes());
            Bytes::from_owner(Answer { bytes, _place: place }).into_response()
        }
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("The command cannot be run: {error}\n"))
            .into_response(),
    }
}
