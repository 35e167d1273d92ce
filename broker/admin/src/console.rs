//! The web console: its static files and one endpoint that runs a `corelane` command.
//!
//! Each command runs in its own process as an ordinary client, so the console has no privileges and
//! cannot crash the broker. `broker/tools/cli/src/console_call.rs` decides which commands may run. This
//! module controls who may call, and limits time and output size.
//!
//! `POST /console/call` takes `{"words":[…],"login":{"mechanism","user","password"},"input":"…","id":7}`. The
//! response is one line `{"code":0,"said":"…"}` with the exit code (null if the command was aborted) and
//! standard error, followed by the command's standard output.
//!
//! With `"remember":true`, a call only checks its `login`, and the response line has a `session` token if that
//! succeeds. Later calls can pass this `session` instead of `login`, until `POST /console/logout` ends it
//! or the broker rejects its credentials.
//!
//! `GET /console/health` and `GET /console/history` return what this node knows about the whole cluster. They
//! need no login, because they reveal no more than `/metrics` does.
//!
//! A management listener serves the same paths through `console_client`, and requires a login for all data.

use std::collections::VecDeque;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Stdio;
use std::sync::{Arc, OnceLock};

use axum::body::Bytes;
use axum::extract::{ConnectInfo, DefaultBodyLimit, Request, State};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Router};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use broker_config::listener::Addresses;
use broker_config::operation::ConsoleAccess;
use broker_config::security::{ADMIN_PORT, ClientAuth};
use broker_config::web::WebHeaders;
use broker_config::{BrokerConfig, ConfigError};
use broker_metrics::activity::{ClusterReport, HistorySample, Rates};
use broker_metrics::protocols::ClientProtocol;
use broker_security::auth::certificates::Certificates;
use broker_security::auth::listener_security::ListenerSecurity;
use broker_security::auth::schema_registry::RegistryAccess;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use crate::limits::{
    CONSOLE_CALL_TIMEOUT, CONSOLE_INPUT_BYTES_MAX, CONSOLE_LOGIN_REJECTED, CONSOLE_OUTPUT_BYTES_MAX,
};
use crate::listener::PeerInfo;
use crate::observer::cluster_report;
use crate::permits::{Permit, Permits};
use crate::sessions::Sessions;
use crate::state::AdminState;

static FILES: OnceLock<&'static [ConsoleFile]> = OnceLock::new();

pub(crate) const SECURITY_HEADERS: [(&str, &str); 3] = [
    (
        "content-security-policy",
        "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("cache-control", "no-store"),
];
/// A command that succeeds for every authenticated user.
const LOGIN_CHECK: [&str; 4] = ["topic", "list", "--count", "0"];
const SESSION_ENDED: (StatusCode, &str) =
    (StatusCode::UNAUTHORIZED, "The session has ended. Log in again.\n");
const RECENT_IDS_MAX: usize = 1024;
/// The output size up to which a response holds no permit, and the limit on the standard error that is
/// returned.
const SMALL_OUTPUT_BYTES: usize = 32 << 10;
const OTHER_ENDPOINTS_HINT: &str = "This port also serves /metrics, /health/live and /health/ready.";

/// A static file of the console.
#[derive(Debug)]
pub struct ConsoleFile {
    /// The path in the URL.
    pub path: &'static str,
    /// The value of the `Content-Type` header.
    pub content_type: &'static str,
    /// The contents.
    pub text: &'static str,
}

/// Sets the files that the console serves. Call it once, before the broker starts.
pub fn install_console_files(files: &'static [ConsoleFile]) {
    let _ = FILES.set(files);
}

pub(crate) fn files() -> &'static [ConsoleFile] {
    FILES.get().copied().unwrap_or_default()
}

/// The console's state, including how its commands reach the broker's listener.
#[derive(Debug)]
pub struct Console {
    pub(crate) access: ConsoleAccess,
    /// Whether management listeners serve the console too.
    pub(crate) is_forwarded: bool,
    /// Maps each advertised address to the address that is reachable locally. They differ in a container.
    address_map: Vec<(String, String)>,
    security: Arc<ListenerSecurity>,
    pub(crate) mechanisms: Vec<String>,
    pub(crate) has_authorizer: bool,
    pub(crate) is_authorizer_implied: bool,
    /// The `url` and the `config` file of the schema registry, or null.
    registry: Value,
    pub(crate) sessions: Mutex<Sessions>,
    pub(crate) permits: Permits,
    /// The ids of recent calls, for deduplication: a browser resends a request when its connection breaks.
    recent_ids: Mutex<VecDeque<u64>>,
}

/// Marks a request that a management listener has received and authorized.
#[derive(Clone)]
pub(crate) struct Forwarded {
    pub(crate) from: SocketAddr,
}

/// A response body. A large one holds its concurrency permit until it is sent. Unauthenticated clients can
/// only produce small ones.
pub(crate) struct ResponseBody {
    pub(crate) bytes: Vec<u8>,
    pub(crate) _permit: Option<Permit>,
}

impl AsRef<[u8]> for ResponseBody {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Console {
    /// Creates the console. `addresses` and `security` have one entry for each listener.
    pub fn new(
        config: &BrokerConfig,
        addresses: &[Addresses],
        security: &[Arc<ListenerSecurity>],
    ) -> Result<Self, ConfigError> {
        let listeners = config.kafka_listeners();
        let index = match &config.operation.console_listener {
            None => listeners
                .iter()
                .position(|listener| listener.protocol.has_sasl() && !listener.is_peer_only)
                .unwrap_or(0),
            Some(name) => listeners
                .iter()
                .position(|listener| listener.name.eq_ignore_ascii_case(name))
                .ok_or_else(|| {
                    config
                        .settings
                        .for_listener(name, None)
                        .config_error(("console.listener.name", "no Kafka listener has this name".to_owned()))
                })?,
        };
        let (listener, Addresses { shared, per_shard: of_shards }) = (&listeners[index], &addresses[index]);
        let mapping = |(port_offset, bound): (u32, &SocketAddr)| {
            let port = if listener.advertised_port == 0 {
                bound.port().into()
            } else {
                u32::from(listener.advertised_port) + port_offset
            };
            let host = if bound.ip().is_unspecified() { Ipv4Addr::LOCALHOST.into() } else { bound.ip() };
            (format!("{}:{port}", listener.advertised_host), SocketAddr::new(host, bound.port()).to_string())
        };
        // A management listener must not be a way around the client certificates that the admin port requires.
        let admin_tls = config.settings.for_listener(ADMIN_PORT, None);
        let requires_certificate = admin_tls.has_override("ssl.client.auth")
            && admin_tls.read()?.client_auth == ClientAuth::Required;
        Ok(Self {
            access: config.operation.console,
            is_forwarded: config.operation.console != ConsoleAccess::Off && !requires_certificate,
            address_map: (0..).zip([shared].into_iter().chain(of_shards)).map(mapping).collect(),
            mechanisms: security[index].mechanisms.iter().map(|enabled| enabled.name.clone()).collect(),
            security: Arc::clone(&security[index]),
            has_authorizer: config.authorizer.is_some(),
            is_authorizer_implied: config.authorizer.as_ref().is_some_and(|it| it.is_implied),
            registry: registry_settings(config)?,
            sessions: Mutex::default(),
            recent_ids: Mutex::default(),
            permits: Permits::new(),
        })
    }

    pub(crate) fn routes(self: Arc<Self>, node: Arc<AdminState>) -> Router {
        let about = json!({
            "server": self.address_map[0].0,
            "mechanisms": self.mechanisms,
            "authorizer": self.has_authorizer,
            "version": env!("CARGO_PKG_VERSION"),
        });
        let from_report = |describe: fn(&ClusterReport) -> Value| {
            let node = Arc::clone(&node);
            get(async move || {
                cluster_report(&node.observe().await.shards).map_or(Value::Null, describe).to_string()
            })
        };
        let describe = move |forwarded: Option<Extension<Forwarded>>| {
            let mut about = about.clone();
            about["management"] = forwarded.is_some().into();
            std::future::ready(about.to_string())
        };
        let add = |router: Router<_>, &ConsoleFile { path, content_type, text }: &ConsoleFile| {
            router.route(path, get(async move || ([(header::CONTENT_TYPE, content_type)], text)))
        };
        files()
            .iter()
            .fold(Router::new(), add)
            .route("/console/about", get(describe))
            .route("/console/health", from_report(describe_health))
            .route("/console/history", from_report(describe_history))
            .route("/console/logout", post(log_out).layer(DefaultBodyLimit::max(SMALL_OUTPUT_BYTES)))
            .route("/console/call", post(call).layer(DefaultBodyLimit::max(CONSOLE_INPUT_BYTES_MAX)))
            .route_layer(from_fn_with_state(Arc::clone(&self), guard))
            .with_state(self)
    }

    /// Runs `{"call":…}` for the console or `{"http":…}` for the admin API. Returns the exit code, or `None` if the
    /// command printed too much.
    pub(crate) async fn run(
        &self,
        caller: SocketAddr,
        mut task: Value,
        stdout_bytes: &mut Vec<u8>,
        stderr_bytes: &mut Vec<u8>,
    ) -> io::Result<Option<i32>> {
        let security = Arc::clone(&self.security);
        let read = move || security.certificates.as_ref().map(Certificates::trusted_by_local_client);
        let trusted = tokio::task::spawn_blocking(read).await?.map_or(Value::Null, |certificates| {
            certificates.iter().map(|certificate| BASE64_STANDARD.encode(certificate)).collect()
        });
        task["way"] = json!({
            "detours": self.address_map,
            "trusted": trusted,
            "caller": self.has_authorizer.then(|| caller.ip().to_canonical().to_string()),
            "registry": self.registry,
            "mechanisms": self.mechanisms,
        });
        let input = format!("{task}\n{}", task["call"]["input"].as_str().unwrap_or_default());
        // Run this same binary, even if its file has been replaced.
        let mut command = tokio::process::Command::new("/proc/self/exe");
        command.arg0("corelane").arg("console-call").env_clear().kill_on_drop(true);
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        let (Some(mut stdin), Some(stdout), Some(stderr)) =
            (child.stdin.take(), child.stdout.take(), child.stderr.take())
        else {
            unreachable!("stdin, stdout and stderr are piped");
        };
        // Ignore write errors: a command that does not read its input reports why. Each pipe is closed when
        // finished, which terminates a command that keeps printing.
        let (_, stdout_len, _) = futures_util::future::join3(
            async move { stdin.write_all(input.as_bytes()).await },
            async move { stdout.take(CONSOLE_OUTPUT_BYTES_MAX).read_to_end(stdout_bytes).await },
            async move { stderr.take(CONSOLE_INPUT_BYTES_MAX as u64).read_to_end(stderr_bytes).await },
        )
        .await;
        if stdout_len? as u64 == CONSOLE_OUTPUT_BYTES_MAX { Ok(None) } else { Ok(child.wait().await?.code()) }
    }
}

/// Checks the schema registry settings. Each command reads the properties file again, so credentials can be rotated.
fn registry_settings(config: &BrokerConfig) -> Result<Value, ConfigError> {
    let file = config.operation.console_registry_config.as_deref();
    match &config.operation.console_registry_url {
        Some(url) => RegistryAccess::load(url, file.map(std::path::Path::new))
            .map(|_| json!({ "url": url, "config": file }))
            .map_err(|reason| ConfigError(format!("cannot use console.schema.registry.url: {reason}"))),
        None if file.is_some() => {
            Err(ConfigError("console.schema.registry.config requires console.schema.registry.url".to_owned()))
        }
        None => Ok(Value::Null),
    }
}

async fn guard(State(console): State<Arc<Console>>, request: Request, next: Next) -> Response {
    let (headers, forwarded) = (request.headers(), request.extensions().get::<Forwarded>());
    let direct = request.extensions().get::<ConnectInfo<PeerInfo>>().map(|peer| peer.0.from);
    let is_local = forwarded.map(|it| it.from).or(direct).is_some_and(|from| is_local_request(from, headers));
    let is_direct = forwarded.is_none();
    let why = match console.access {
        ConsoleAccess::Off => "The console is disabled (console=off).",
        ConsoleAccess::Loopback if !is_local && !is_direct => {
            "The console is available only to browsers on this machine, at localhost. To admit \
             administrators on other machines, set console=management; see docs/operate/console.md."
        }
        ConsoleAccess::Loopback | ConsoleAccess::Management if !is_local && is_direct => {
            "The console is available only to browsers on this machine, at localhost: use ssh -L \
             9644:localhost:9644, or see console=open in docs/operate/console.md."
        }
        ConsoleAccess::Open
            if is_direct && console.mechanisms.is_empty() && web(headers).host_address().is_none() =>
        {
            "Without authentication, the console accepts only localhost or an IP address as the host, \
             to prevent DNS rebinding."
        }
        // A cross-origin page cannot send this content type without a CORS preflight, which is never granted.
        _ if request.method() == Method::POST
            && headers.get(header::CONTENT_TYPE).is_none_or(|kind| kind != "application/json") =>
        {
            "The content type must be application/json."
        }
        _ => return (SECURITY_HEADERS, next.run(request).await).into_response(),
    };
    let hint = if is_direct { OTHER_ENDPOINTS_HINT } else { "This port also serves /api/." };
    (StatusCode::FORBIDDEN, format!("{why} {hint}\n")).into_response()
}

/// Returns whether a request is local: not forwarded by a proxy, and not addressed to a DNS name that
/// resolves here (DNS rebinding).
pub(crate) fn is_local_request(from: SocketAddr, headers: &HeaderMap) -> bool {
    from.ip().to_canonical().is_loopback()
        && web(headers).host_address().is_some_and(|ip| ip.is_loopback())
        && !["forwarded", "x-forwarded-for", "x-forwarded-proto", "x-real-ip"]
            .into_iter()
            .any(|name| headers.contains_key(name))
}

fn web(headers: &HeaderMap) -> WebHeaders<'_> {
    WebHeaders::new(|name| headers.get(name))
}

async fn call(
    State(console): State<Arc<Console>>,
    forwarded: Option<Extension<Forwarded>>,
    direct: Option<Extension<ConnectInfo<PeerInfo>>>,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let direct = direct.map(|Extension(ConnectInfo(peer))| peer.from);
    let Some(caller) = forwarded.as_ref().map(|it| it.0.from).or(direct) else {
        return (StatusCode::FORBIDDEN, "The client's address is unknown.\n").into_response();
    };
    let Some(permit) = console.permits.acquire(caller.ip(), headers.get("x-console-session")).await else {
        return (StatusCode::SERVICE_UNAVAILABLE, "The console is busy; the command was not run.\n")
            .into_response();
    };
    let Ok(mut call @ Value::Object(_)) = serde_json::from_slice::<Value>(&body) else {
        return (StatusCode::BAD_REQUEST, "The request body is not a JSON object.\n").into_response();
    };
    let starts_session = call["remember"] == true;
    if starts_session {
        call["words"] = json!(LOGIN_CHECK);
    } else if let Some(token) = call["session"].as_str() {
        let Some(login) = console.sessions.lock().await.resume(token, Instant::now()) else {
            return SESSION_ENDED.into_response();
        };
        call["login"] = login;
    }
    // The management listener has checked the login, which a Kafka listener without SASL would reject.
    let login = if forwarded.is_some() && console.mechanisms.is_empty() {
        call["login"].take()
    } else {
        call["login"].clone()
    };
    if let Some(id) = call["id"].as_u64() {
        let mut recent_ids = console.recent_ids.lock().await;
        if recent_ids.contains(&id) {
            return (
                StatusCode::CONFLICT,
                "The connection broke while the command was running; check whether it took effect.\n",
            )
                .into_response();
        }
        recent_ids.truncate(RECENT_IDS_MAX);
        recent_ids.push_front(id);
    }
    let (mut bytes, mut stderr_bytes) = (Vec::new(), Vec::new());
    let running = console.run(caller, json!({ "call": call }), &mut bytes, &mut stderr_bytes);
    let exit = timeout(CONSOLE_CALL_TIMEOUT, running).await;
    match exit.unwrap_or(Ok(None)) {
        Ok(Some(CONSOLE_LOGIN_REJECTED)) => {
            console.sessions.lock().await.end(call["session"].as_str().unwrap_or_default());
            SESSION_ENDED.into_response()
        }
        Ok(code) => {
            stderr_bytes.truncate(SMALL_OUTPUT_BYTES);
            let permit = (bytes.len() > SMALL_OUTPUT_BYTES).then_some(permit);
            let mut header_line = json!({ "code": code, "said": String::from_utf8_lossy(&stderr_bytes) });
            if starts_session && code == Some(0) && (forwarded.is_some() || !console.mechanisms.is_empty()) {
                header_line["session"] =
                    console.sessions.lock().await.start(&login, Instant::now()).ok().into();
            }
            bytes.splice(..0, format!("{header_line}\n").into_bytes());
            Bytes::from_owner(ResponseBody { bytes, _permit: permit }).into_response()
        }
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("Failed to run the command: {error}\n"))
            .into_response(),
    }
}

async fn log_out(State(console): State<Arc<Console>>, body: Bytes) {
    let call = serde_json::from_slice::<Value>(&body).unwrap_or_default();
    console.sessions.lock().await.end(call["session"].as_str().unwrap_or_default());
}

fn describe_health(report: &ClusterReport) -> Value {
    json!({ "health": report.health.verdict().name(), "problems": report.health.public_reasons() })
}

/// Lists each sample as its time, the three rates, the p50 and p99 of the produce and fsync latencies, and the
/// published and delivered messages per second for each of `protocols`. An unknown figure is `null`.
fn describe_history(report: &ClusterReport) -> Value {
    let round = |value: f32| (f64::from(value) * 100.0).round() / 100.0;
    let sample = |sample: &HistorySample| {
        let rates =
            sample.rates.map(|Rates { bytes_in, records_in, bytes_out }| [bytes_in, bytes_out, records_in]);
        let [bytes_in, bytes_out, records_in] = rates.map_or([None; 3], |rates| rates.map(round).map(Some));
        let [produce, fsync] = [sample.produce_latency_ms, sample.fsync_latency_ms]
            .map(|latency| latency.map(|both| both.map(round)));
        let messages = sample.message_rates.map(|protocols| protocols.map(|both| both.map(round)));
        json!([sample.at_ms, bytes_in, bytes_out, records_in, produce, fsync, messages])
    };
    let protocols = ClientProtocol::ALL.map(ClientProtocol::name);
    json!({ "protocols": protocols, "samples": report.history.iter().map(sample).collect::<Value>() })
}
