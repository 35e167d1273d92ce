//! The admin port, which serves metrics and health checks over HTTP or HTTPS. It has its own thread, so
//! health checks work even while the control thread is busy.
//!
//! The data path never waits for it. For each HTTP request it sends a [`SnapshotRequest`] to every
//! shard and waits at most [`ADMIN_SHARD_TIMEOUT`]. A stuck shard is reported as such, with its last known
//! values. Connections are few and short-lived, so no client can lock out the others.
//!
//! * `/`: the web `console`.
//! * `/v1/`: the admin `api`.
//! * `/metrics`: the Prometheus text format, or
//!   [`OpenMetrics`](https://prometheus.io/docs/specs/om/open_metrics_spec/) if the client accepts it; see
//!   `open_metrics`.
//! * `/health/live`: 200 unless a shard has been unresponsive for so long that a restart is needed.
//! * `/health/started`: like `/health/live`, but 503 until the start is complete. It lists the listeners.
//! * `/health/ready`: 200 if clients are being served; otherwise 503 with one line per reason.

mod amqp_families;
mod api;
mod backup_families;
mod cluster_families;
mod console;
mod console_client;
mod families;
mod joining;
mod listener;
mod namespace_families;
mod observer;
mod open_metrics;
pub mod process;
mod queue_families;
mod sessions;
mod stream;
mod timer_families;
mod traffic_families;
mod web_guard;

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use broker_config::BrokerConfig;
use broker_config::operation::{ConsoleAccess, OperationSettings};
use broker_metadata::access::audit;
use broker_metadata::image::MetadataImage;
use broker_metrics::{ConsumerLags, SnapshotRequest};
use broker_security::auth::listener_security::ListenerSecurity;
use futures_util::future::select;
use tokio::sync::watch;
use tracing::warn;

use super::limits::{ADMIN_CONNECTIONS_MAX, ADMIN_SHARD_TIMEOUT, SHARD_LIVENESS_TIMEOUT};
pub use console::{Console, ConsoleFile, install_console_files};
pub use console_client::ConsoleClient;
use console_client::ForwardedRequest;
use listener::{BoundedListener, PeerInfo};
use observer::{Observer, ShardView};
pub use open_metrics::core_metrics;

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const PLAIN_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The broker's lifecycle phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// The shards are recovering.
    Starting,
    /// Every shard is listening.
    Serving,
    /// The broker only completes requests in flight.
    Stopping,
    /// The shards have recovered, and the node imports its definitions before it serves.
    Importing,
}

/// The broker's current phase, set by the main thread.
#[derive(Debug, Clone, Default)]
pub struct PhaseCell(Arc<AtomicU8>);

impl PhaseCell {
    /// Sets the phase.
    pub fn set(&self, phase: Phase) {
        self.0.store(phase as u8, Ordering::Release);
    }

    /// Returns the current phase.
    pub fn get(&self) -> Phase {
        match self.0.load(Ordering::Acquire) {
            0 => Phase::Starting,
            1 => Phase::Serving,
            2 => Phase::Stopping,
            _ => Phase::Importing,
        }
    }
}

/// The state that the controller publishes for metrics and health checks.
#[derive(Debug, Clone)]
pub(super) struct PublishedState {
    pub(super) config: Arc<BrokerConfig>,
    pub(super) image: Arc<MetadataImage>,
    /// Whether the last metadata write failed.
    pub(super) log_failed: bool,
}

/// The admin port, bound but not yet serving.
#[derive(Debug)]
pub struct AdminPort {
    listener: std::net::TcpListener,
    address: SocketAddr,
    tls: Option<Arc<ListenerSecurity>>,
    console: Option<(ConsoleClient, async_channel::Receiver<ForwardedRequest>)>,
    lag_series_max: usize,
    topic_series_max: usize,
    joining: Option<joining::PlaceholderGuard>,
}

impl AdminPort {
    /// Binds the admin port.
    ///
    /// # Errors
    /// Fails if the address is in use or not local.
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        let listener = std::net::TcpListener::bind(address)?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        Ok(Self {
            listener,
            address,
            tls: None,
            console: None,
            lag_series_max: 0,
            topic_series_max: 0,
            joining: None,
        })
    }

    /// Serves HTTPS with the certificates of `tls`, or plain HTTP if it is `None`.
    #[must_use]
    pub fn with_tls(self, tls: Option<Arc<ListenerSecurity>>) -> Self {
        Self { tls, ..self }
    }

    /// Enables the console.
    #[must_use]
    pub fn with_console(self, console: Console) -> Self {
        let (requests, receiver) = async_channel::bounded(1);
        Self { console: Some((ConsoleClient { console: Arc::new(console), requests }, receiver)), ..self }
    }

    /// Returns the handle through which management listeners serve the console, unless they must not.
    pub fn console_client(&self) -> Option<ConsoleClient> {
        self.console.as_ref().map(|(client, _)| client.clone()).filter(|client| client.console.is_forwarded)
    }

    /// Enables the metrics by group and by topic, up to the configured numbers of series.
    #[must_use]
    pub fn with_series_limits(self, settings: &OperationSettings) -> Self {
        let (lag_series_max, topic_series_max) =
            (settings.lag_series_max as usize, settings.topic_series_max as usize);
        Self { lag_series_max, topic_series_max, ..self }
    }

    /// Starts a placeholder server that reports that the node is waiting for its cluster, until the real one
    /// takes over.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn serve_while_joining(&mut self) -> io::Result<()> {
        self.joining = Some(joining::spawn_placeholder(
            self.listener.try_clone()?,
            self.tls.clone(),
            self.trusts_loopback(),
        )?);
        Ok(())
    }

    /// Returns whether only its loopback address protects the port. With TLS, the certificate prevents DNS rebinding,
    /// and `console=open` admits a reverse proxy under any name.
    fn trusts_loopback(&self) -> bool {
        let is_open =
            self.console.as_ref().is_some_and(|(client, _)| client.console.access == ConsoleAccess::Open);
        self.address.ip().is_loopback() && self.tls.is_none() && !is_open
    }

    /// Returns the bound address, with the actual port if port 0 was requested.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Serves on a new thread until the controller stops.
    pub(super) fn start(
        self,
        phase: PhaseCell,
        shards: Vec<async_channel::Sender<SnapshotRequest>>,
        published: watch::Receiver<PublishedState>,
    ) -> io::Result<JoinHandle<()>> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let serve = async move {
            let mut controller = published.clone();
            let stopped = async { while controller.changed().await.is_ok() {} };
            select(pin!(self.serve(phase, shards, published)), pin!(stopped)).await;
        };
        std::thread::Builder::new().name("admin".to_owned()).spawn(move || {
            reactor::process::lower_thread_priority();
            runtime.spawn(audit::flush_periodically(tokio::time::sleep, tokio::task::yield_now));
            runtime.block_on(serve);
            runtime.block_on(audit::flush_period(tokio::task::yield_now));
        })
    }

    async fn serve(
        self,
        phase: PhaseCell,
        shards: Vec<async_channel::Sender<SnapshotRequest>>,
        published: watch::Receiver<PublishedState>,
    ) {
        let trusts_loopback = self.trusts_loopback();
        drop(self.joining);
        let listener = match tokio::net::TcpListener::from_std(self.listener) {
            Ok(listener) => BoundedListener::new(listener, self.tls, ADMIN_CONNECTIONS_MAX),
            Err(error) => {
                warn!(address = %self.address, %error, "failed to start the admin port");
                return;
            }
        };
        let observer = Observer::new(shards, ADMIN_SHARD_TIMEOUT);
        let node = Arc::new(AdminState {
            started: Instant::now(),
            phase,
            observer,
            published,
            lag_series_max: self.lag_series_max,
            topic_series_max: self.topic_series_max,
        });
        let console = self.console.map(|(client, requests)| {
            let routes = Arc::clone(&client.console).routes(Arc::clone(&node));
            tokio::spawn(console_client::serve(requests, routes.clone()));
            routes.merge(api::routes(client.console))
        });
        let router = Router::new()
            .route("/metrics", get(metrics))
            .route("/health/live", get(live))
            .route("/health/ready", get(ready))
            .route("/health/started", get(started))
            .with_state(node)
            .merge(console.unwrap_or_default())
            .layer(axum::middleware::from_fn_with_state(trusts_loopback, web_guard::guard))
            .layer(axum::middleware::from_fn(listener::abort_on_eviction));
        if let Err(error) =
            axum::serve(listener, router.into_make_service_with_connect_info::<PeerInfo>()).await
        {
            warn!(address = %self.address, %error, "the admin port stopped serving");
        }
    }
}

/// The state shared by the HTTP handlers.
#[derive(Debug)]
struct AdminState {
    started: Instant,
    phase: PhaseCell,
    observer: Observer,
    lag_series_max: usize,
    topic_series_max: usize,
    published: watch::Receiver<PublishedState>,
}

/// The node's status at one moment.
#[derive(Debug)]
struct Observation {
    uptime: Duration,
    shards: Vec<ShardView>,
    published: PublishedState,
    /// The reasons why some or all clients are not being served, one line each.
    problems: Vec<String>,
}

impl AdminState {
    async fn observe(&self) -> Observation {
        let phase = self.phase.get();
        // Shards cannot respond until they have recovered.
        let shards = if phase == Phase::Starting { Vec::new() } else { self.observer.observe().await };
        let published = self.published.borrow().clone();
        let problems = match phase {
            Phase::Importing => vec!["starting: importing definitions".to_owned()],
            Phase::Starting if published.image.registrations().is_some() => {
                vec![
                    "starting: waiting for a majority of the voters to admit this node, then replaying \
                 commit logs"
                        .to_owned(),
                ]
            }
            Phase::Starting => vec!["starting: replaying commit logs".to_owned()],
            Phase::Stopping => vec!["stopping: completing requests in flight".to_owned()],
            Phase::Serving => readiness_problems(&shards, &published),
        };
        Observation { uptime: self.started.elapsed(), shards, published, problems }
    }
}

async fn metrics(State(node): State<Arc<AdminState>>, headers: HeaderMap) -> Response {
    let Observation { uptime, shards, published, problems } = node.observe().await;
    let (is_ready, process) = (problems.is_empty(), process::read());
    let mut lags = ConsumerLags::default();
    for shard_lags in shards.iter().map(|shard| &shard.last.lags) {
        lags.omitted += shard_lags.omitted;
        for (lag, group, topic) in shard_lags.largest.iter().cloned() {
            lags.add(Some((Some(lag), group, topic)), node.lag_series_max);
        }
    }
    let topics = cluster_families::TopicSeries::select(&shards, &published.image, node.topic_series_max);
    let timers = timer_families::TimerSeries::select(&shards, &published.image, node.topic_series_max);
    let accepted = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    match open_metrics::render(families::Scrape {
        uptime,
        shards,
        published,
        is_ready,
        process,
        lags,
        topics,
        timers,
    }) {
        Ok(page) if accepted.contains("application/openmetrics-text") => {
            ([(header::CONTENT_TYPE, OPEN_METRICS)], page).into_response()
        }
        Ok(page) => {
            ([(header::CONTENT_TYPE, PLAIN_TEXT)], open_metrics::to_prometheus_text(&page)).into_response()
        }
        Err(_) => (StatusCode::INTERNAL_SERVER_ERROR, "failed to encode metrics\n").into_response(),
    }
}

async fn live(State(node): State<Arc<AdminState>>) -> Response {
    let silent = node
        .observe()
        .await
        .shards
        .into_iter()
        .filter(|shard| shard.unresponsive_for > SHARD_LIVENESS_TIMEOUT);
    health(silent.map(|shard| {
        format!("shard {} has not responded for {} s", shard.index, shard.unresponsive_for.as_secs())
    }))
}

async fn started(State(node): State<Arc<AdminState>>) -> Response {
    if node.phase.get() != Phase::Serving {
        return health(std::iter::once("the node is starting or stopping".to_owned()));
    }
    let config = Arc::clone(&node.published.borrow().config);
    let liveness = live(State(node)).await;
    if liveness.status() != StatusCode::OK {
        return liveness;
    }
    let listeners =
        config.listeners.iter().map(|it| format!("{} on port {}", it.protocol.word(), it.address.port()));
    format!("ok\n{}\n", listeners.collect::<Vec<_>>().join("\n")).into_response()
}

async fn ready(State(node): State<Arc<AdminState>>) -> Response {
    let observation = node.observe().await;
    if observation.problems.is_empty() {
        return format!("ok\n{}", warnings(&observation.shards)).into_response();
    }
    health(observation.problems.into_iter())
}

/// Returns one line for each problem that affects only some partitions. These do not fail readiness, because
/// the other partitions are served.
fn warnings(shards: &[ShardView]) -> String {
    let few_inodes = shards.iter().any(|shard| shard.last.store.low_inodes);
    let rejected =
        if few_inodes { "few inodes are left: records that need a new file are rejected\n" } else { "" };
    let offline = match shards.iter().map(|shard| shard.last.store.offline_logs).sum::<u64>() {
        0 => String::new(),
        count => {
            format!("partitions offline after file errors: {count} (listed by corelane status)\n")
        }
    };
    let disks: String = shards.iter().filter_map(shard_problem).map(|problem| problem + "\n").collect();
    disks + rejected + &offline
}

fn health(problems: impl Iterator<Item = String>) -> Response {
    let lines: Vec<String> = problems.map(|problem| problem + "\n").collect();
    if lines.is_empty() {
        return "ok\n".into_response();
    }
    (StatusCode::SERVICE_UNAVAILABLE, lines.concat()).into_response()
}

fn readiness_problems(shards: &[ShardView], published: &PublishedState) -> Vec<String> {
    // The node stays ready for as long as one of its disks accepts writes.
    let is_disk_usable =
        |disk: usize| shards.iter().all(|shard| shard.last.disk != disk || shard_problem(shard).is_none());
    let has_usable_disk = shards.iter().any(|shard| is_disk_usable(shard.last.disk));
    let relevant = shards.iter().filter(|shard| !has_usable_disk || !shard.responded);
    let mut problems: Vec<String> = relevant.filter_map(shard_problem).collect();
    if shards.iter().any(|shard| shard.last.is_isolated) {
        problems.push("partitioned: this node is not receiving metadata updates from the cluster".to_owned());
    }
    if published.log_failed {
        problems.push("the last metadata change could not be persisted".to_owned());
    }
    problems
}

fn shard_problem(shard: &ShardView) -> Option<String> {
    let index = shard.index;
    if !shard.responded {
        return Some(format!("shard {index} is not responding"));
    }
    if let Some(cause) = &shard.last.poisoned {
        return Some(format!(
            "shard {index}: the commit log has failed and produce requests are rejected: {cause}"
        ));
    }
    let full = shard.last.store.no_space;
    full.then(|| {
        format!(
            "shard {index}: free space is below the reserve or the file system rejects writes; \
             produce requests are rejected"
        )
    })
}
