//! The admin port: metrics and health over HTTP, on a thread of its own, so that health is told whatever the control thread does.
//!
//! Nothing on the data path waits for it. For each question it sends every shard an
//! [`Ask`](crate::metrics::Ask) and waits for the answers, for [`ADMIN_ANSWER_WITHIN`] at most: a shard that is stuck is shown
//! as such, with what it said last. Connections are few and short-lived, so that nobody can keep others out.
//!
//! * `/`: the `console`.
//! * `/metrics`: the text of Prometheus or, for who accepts it, of [`OpenMetrics`](https://prometheus.io/docs/specs/om/open_metrics_spec/); see `open_metrics`.
//! * `/health/live`: 200 unless a shard has not answered for a long time; then a restart is the cure.
//! * `/health/ready`: 200 when clients are served; else 503 with a sentence for each reason.

mod console;
mod families;
mod joining;
mod listener;
mod observer;
mod open_metrics;
mod process;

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
use futures_util::future::select;
use tokio::sync::watch;
use tracing::warn;

use super::limits::{ADMIN_ANSWER_WITHIN, ADMIN_CONNECTIONS_MAX, SHARD_SILENT_MAX};
use crate::metadata::image::MetadataImage;
use crate::metrics::{Ask, Lags};
pub use console::Console;
use listener::{Bounded, Caller};
use observer::{Observer, ShardView};

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const PLAIN_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// How far the life of the broker is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// Shards recover.
    Starting,
    /// Every shard listens.
    Serving,
    /// Requests in flight are answered, nothing else.
    Stopping,
}

/// The broker's phase, told by the main thread.
#[derive(Debug, Clone, Default)]
pub struct PhaseCell(Arc<AtomicU8>);

impl PhaseCell {
    /// Tells the phase.
    pub fn set(&self, phase: Phase) {
        self.0.store(phase as u8, Ordering::Release);
    }

    /// The phase told last.
    pub fn get(&self) -> Phase {
        match self.0.load(Ordering::Acquire) {
            0 => Phase::Starting,
            1 => Phase::Serving,
            _ => Phase::Stopping,
        }
    }
}

/// What the controller tells everybody who looks at the node.
#[derive(Debug, Clone)]
pub(super) struct Published {
    pub(super) image: Arc<MetadataImage>,
    /// The last change could not be made durable.
    pub(super) log_failed: bool,
}

/// The admin port, bound and not yet served.
#[derive(Debug)]
pub struct AdminPort {
    listener: std::net::TcpListener,
    address: SocketAddr,
    console: Option<Console>,
    lag_series_max: usize,
    joining: Option<joining::Answering>,
}

impl AdminPort {
    /// Binds it.
    ///
    /// # Errors
    /// The address is taken, or not ours.
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        let listener = std::net::TcpListener::bind(address)?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        Ok(Self { listener, address, console: None, lag_series_max: 0, joining: None })
    }

    /// With what it shows beside health and the node's own metrics.
    #[must_use]
    pub fn showing(self, console: Console, lag_series_max: usize) -> Self {
        Self { console: Some(console), lag_series_max, ..self }
    }

    /// Until it is served it says that the node waits for its cluster.
    ///
    /// # Errors
    /// The operating system refuses a thread.
    pub fn tell_of_joining(&mut self) -> io::Result<()> {
        self.joining = Some(joining::answer(self.listener.try_clone()?)?);
        Ok(())
    }

    /// Where it is, with the port that "any" became.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Serves on a thread of its own until the controller is gone.
    pub(super) fn start(
        self,
        phase: PhaseCell,
        shards: Vec<async_channel::Sender<Ask>>,
        published: watch::Receiver<Published>,
    ) -> io::Result<JoinHandle<()>> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let serve = async move {
            let mut controller = published.clone();
            let gone = async { while controller.changed().await.is_ok() {} };
            select(pin!(self.serve(phase, shards, published)), pin!(gone)).await;
        };
        std::thread::Builder::new().name("admin".to_owned()).spawn(move || {
            reactor::process::let_reactors_go_first();
            runtime.block_on(serve);
        })
    }

    async fn serve(
        self,
        phase: PhaseCell,
        shards: Vec<async_channel::Sender<Ask>>,
        published: watch::Receiver<Published>,
    ) {
        drop(self.joining);
        let listener = match tokio::net::TcpListener::from_std(self.listener) {
            Ok(listener) => Bounded::new(listener, ADMIN_CONNECTIONS_MAX),
            Err(error) => {
                warn!(address = %self.address, %error, "admin port not served");
                return;
            }
        };
        let observer = Observer::new(shards, ADMIN_ANSWER_WITHIN);
        let node = Arc::new(Node {
            started: Instant::now(),
            phase,
            observer,
            published,
            lag_series_max: self.lag_series_max,
        });
        let router = Router::new()
            .route("/metrics", get(metrics))
            .route("/health/live", get(live))
            .route("/health/ready", get(ready))
            .with_state(node)
            .merge(self.console.map(Console::routes).unwrap_or_default())
            .layer(axum::middleware::from_fn(listener::unless_ousted));
        if let Err(error) =
            axum::serve(listener, router.into_make_service_with_connect_info::<Caller>()).await
        {
            warn!(address = %self.address, %error, "admin port no longer served");
        }
    }
}

/// What the handlers look at.
#[derive(Debug)]
struct Node {
    started: Instant,
    phase: PhaseCell,
    observer: Observer,
    lag_series_max: usize,
    published: watch::Receiver<Published>,
}

/// What was seen of the node at one moment.
#[derive(Debug)]
struct Look {
    uptime: Duration,
    shards: Vec<ShardView>,
    published: Published,
    /// Why clients are not, or not all, served; one sentence each.
    complaints: Vec<String>,
}

impl Node {
    async fn look(&self) -> Look {
        let phase = self.phase.get();
        // Before they have recovered shards have nothing to say.
        let shards = if phase == Phase::Starting { Vec::new() } else { self.observer.observe().await };
        let published = self.published.borrow().clone();
        let complaints = match phase {
            Phase::Starting if published.image.seats().is_some() => {
                vec!["starting: most voters must take this node in, then commit logs are replayed".to_owned()]
            }
            Phase::Starting => vec!["starting: commit logs are replayed".to_owned()],
            Phase::Stopping => vec!["stopping: requests in flight are answered".to_owned()],
            Phase::Serving => complaints(&shards, &published),
        };
        Look { uptime: self.started.elapsed(), shards, published, complaints }
    }
}

async fn metrics(State(node): State<Arc<Node>>, headers: HeaderMap) -> Response {
    let Look { uptime, shards, published, complaints } = node.look().await;
    let (is_ready, process) = (complaints.is_empty(), process::read());
    let mut lags = Lags::default();
    for of_shard in shards.iter().map(|shard| &shard.last.lags) {
        lags.left_out += of_shard.left_out;
        for (lag, group, topic) in of_shard.largest.iter().cloned() {
            lags.add(Some((Some(lag), group, topic)), node.lag_series_max);
        }
    }
    let accepted = headers.get(header::ACCEPT).and_then(|all| all.to_str().ok()).unwrap_or_default();
    match open_metrics::page(families::Scrape { uptime, shards, published, is_ready, process, lags }) {
        Ok(page) if accepted.contains("application/openmetrics-text") => {
            ([(header::CONTENT_TYPE, OPEN_METRICS)], page).into_response()
        }
        Ok(page) => {
            ([(header::CONTENT_TYPE, PLAIN_TEXT)], open_metrics::as_plain_text(&page)).into_response()
        }
        Err(_) => (StatusCode::INTERNAL_SERVER_ERROR, "metrics cannot be written\n").into_response(),
    }
}

async fn live(State(node): State<Arc<Node>>) -> Response {
    let silent = node.look().await.shards.into_iter().filter(|shard| shard.silent_for > SHARD_SILENT_MAX);
    health(
        silent.map(|shard| {
            format!("shard {} has not answered for {} s", shard.index, shard.silent_for.as_secs())
        }),
    )
}

async fn ready(State(node): State<Arc<Node>>) -> Response {
    let look = node.look().await;
    if look.complaints.is_empty() {
        return format!("ok\n{}", remarks(&look.shards)).into_response();
    }
    health(look.complaints.into_iter())
}

/// What is wrong for some partitions, a line each. The others are served: nobody should be sent elsewhere for it.
fn remarks(shards: &[ShardView]) -> String {
    let few_inodes = shards.iter().any(|shard| shard.last.store.few_inodes);
    let refused =
        if few_inodes { "few inodes are left: records that need a new file are refused\n" } else { "" };
    let offline = match shards.iter().map(|shard| shard.last.store.offline_logs).sum::<u64>() {
        0 => String::new(),
        count => {
            format!("partitions offline, their files have failed: {count} (corelane status names them)\n")
        }
    };
    refused.to_owned() + &offline
}

fn health(complaints: impl Iterator<Item = String>) -> Response {
    let lines: Vec<String> = complaints.map(|complaint| complaint + "\n").collect();
    if lines.is_empty() {
        return "ok\n".into_response();
    }
    (StatusCode::SERVICE_UNAVAILABLE, lines.concat()).into_response()
}

fn complaints(shards: &[ShardView], published: &Published) -> Vec<String> {
    let mut complaints: Vec<String> = shards.iter().filter_map(complaint).collect();
    if shards.iter().any(|shard| shard.last.is_cut_off) {
        complaints.push("cut off: it does not hear what the other nodes decide".to_owned());
    }
    if published.log_failed {
        complaints.push("the last change of metadata could not be made durable".to_owned());
    }
    complaints
}

fn complaint(shard: &ShardView) -> Option<String> {
    let index = shard.index;
    if !shard.answered {
        return Some(format!("shard {index} does not answer"));
    }
    if let Some(cause) = &shard.last.poisoned {
        return Some(format!("shard {index}: the commit log has failed, produce is refused: {cause}"));
    }
    let full = shard.last.store.no_space;
    full.then(|| {
        format!(
            "shard {index}: free space is below the reserve, or the file system refuses writes: produce is refused"
        )
    })
}
