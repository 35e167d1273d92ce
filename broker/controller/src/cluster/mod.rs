//! The cluster reactor: an extra reactor on each cluster node that communicates with the other nodes.
//!
//! It discovers the cluster ([`bootstrap`]), authenticates peers ([`handshake`]), maintains a connection to
//! each ([`links`]) and drives the Raft quorum ([`driver`]). It never touches files or metadata images, so
//! nothing delays its heartbeats. It sends [`ClusterEvent`]s to the control thread, which does that work on
//! its behalf. A standalone node has no cluster reactor.
//!
//! See `design/replication.md` for the design and its reasons.

mod bootstrap;
mod clocks;
mod discovery;
mod driver;
pub mod frame;
mod handshake;
mod links;
pub mod messages;
mod peer_stream;
mod resolver;
mod shard_streams;
#[cfg(feature = "simulator")]
pub mod simulated_dns;
mod slow_disks;
mod trunk;
#[cfg(feature = "simulator")]
pub mod vote_checker;
mod voters;

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::atomic::{AtomicI32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_channel::{Receiver, Sender};
use broker_config::cluster::ClusterConfig;
use broker_config::ids::NodeId;
use broker_config::listener::ListenerId;
use broker_consensus::quorum::Index;
use broker_metadata::records::local::{ClusterBootstrap, DiskInfo};
use broker_metadata::records::registration::Registrations;
use broker_security::auth::listener_security::ListenerSecurity;
use broker_security::transport::DetachedTransport;
use futures_channel::oneshot;
use reactor::{Priority, TcpListener};

use crate::limits;
use driver::QuorumDriver;
use handshake::{Capabilities, Identity, LocalNode};
pub use handshake::{DataDirOrigin, EvictionReason, MAGIC, exit_evicted};
use links::PeerLinks;
use messages::{ClusterEvent, ClusterRequest, Dial, QuorumStatus, ReplicaReport, StatusSample};
pub use peer_stream::{DetachedStream, InboundConnection, PeerStream, SocketClaim};
pub use trunk::{Trunk, Tunnel};

/// The cluster-related state found in a node's data directory.
#[derive(Debug)]
pub struct DataDirState {
    /// The identity of the directory.
    pub disk: DiskInfo,
    /// How the directory was used before.
    pub origin: DataDirOrigin,
    /// The index of the last Raft entry that it contains.
    pub last_index: Index,
}

/// Everything that the cluster reactor needs to run.
#[derive(Debug)]
pub struct ClusterSetup {
    config: ClusterConfig,
    identity: Identity,
    last_index: Index,
    /// The listeners for nodes, on which the reactor listens until the shards take over.
    addresses: Vec<(ListenerId, SocketAddr)>,
    /// The security settings of all listeners, indexed by [`ListenerId`].
    security: Vec<Arc<ListenerSecurity>>,
    requests: Receiver<ClusterRequest>,
    client: ClusterClient,
    events: Sender<ClusterEvent>,
    inbound: Vec<Sender<InboundConnection>>,
    bootstrapped: oneshot::Sender<Result<(Registrations, ClusterBootstrap), String>>,
}

/// The other threads' ends of the cluster reactor's channels.
#[derive(Debug)]
pub struct ClusterHandles {
    /// Sends requests to the cluster reactor.
    pub client: ClusterClient,
    /// Events for the control thread. The queue stays short, because further events depend on the control
    /// thread's progress.
    pub events: Receiver<ClusterEvent>,
    /// The incoming peer connections of each shard.
    pub inbound: Vec<Receiver<InboundConnection>>,
    /// Resolves to the cluster that this node belongs to, or to the reason why it cannot join one.
    pub bootstrapped: oneshot::Receiver<Result<(Registrations, ClusterBootstrap), String>>,
}

/// A handle for sending requests to the cluster reactor from any thread.
#[derive(Debug, Clone)]
pub struct ClusterClient(Sender<ClusterRequest>, Arc<Published>);

/// The state that the cluster reactor publishes to the other threads.
#[derive(Debug, Default)]
struct Published {
    disconnect: LastDisconnect,
    disk_allowance_ms: AtomicU64,
    /// Each shard locks this four times a second, and only to clone the pointer.
    status: Mutex<Option<Arc<StatusSample>>>,
}

/// The node whose connection was lost most recently, and when. Shards read this on every `Metadata` request;
/// writes are rare.
#[derive(Debug, Default)]
struct LastDisconnect {
    node: AtomicI32,
    /// The time of the disconnect, or 0 once the node has reconnected.
    at_ns: AtomicU64,
}

impl ClusterSetup {
    /// Creates the setup and the channel handles. `node` is the configured node id, if any, and `incarnation`
    /// is a random id generated at each startup.
    pub fn new(
        config: ClusterConfig,
        addresses: Vec<(ListenerId, SocketAddr)>,
        security: Vec<Arc<ListenerSecurity>>,
        DataDirState { disk, origin, last_index }: DataDirState,
        node: Option<NodeId>,
        shards: u32,
        incarnation: u64,
    ) -> (Self, ClusterHandles) {
        let ((client, requests), (events, event_receiver)) =
            (async_channel::unbounded(), async_channel::unbounded());
        let (inbound, inbound_receivers) =
            (0..shards).map(|_| async_channel::bounded(limits::HANDSHAKES_MAX)).unzip();
        let ((bootstrapped, bootstrap_receiver), client) =
            (oneshot::channel(), ClusterClient(client, Arc::default()));
        let capabilities = Capabilities {
            version: config.version,
            is_vote_only: config.traits.is_voter_only,
            protection: config.protection,
        };
        let identity =
            Identity { disk, incarnation, node, seeds: config.nodes.clone(), origin, capabilities };
        let handles = ClusterHandles {
            client: client.clone(),
            events: event_receiver,
            inbound: inbound_receivers,
            bootstrapped: bootstrap_receiver,
        };
        (
            Self {
                config,
                identity,
                last_index,
                addresses,
                security,
                requests,
                client,
                events,
                inbound,
                bootstrapped,
            },
            handles,
        )
    }
}

impl ClusterClient {
    /// Sends a request, which is dropped if the node is stopping.
    ///
    /// The queue is unbounded, so callers must wait for a response before sending again, or send rarely.
    pub fn request(&self, request: ClusterRequest) {
        let _ = self.0.try_send(request);
    }

    /// Reports that the shards are listening, and waits until the cluster reactor has closed its own listener.
    /// Until then, the kernel may assign a client's connection to that listener, which accepts only peers.
    pub async fn hand_over_listener(&self) {
        let (reply, response) = oneshot::channel();
        self.request(ClusterRequest::Listening(reply));
        // This fails only if the reactor has stopped.
        let _ = response.await;
    }

    /// Hands an accepted connection to the cluster reactor for the peer handshake.
    ///
    /// If `has_magic` is set, [`MAGIC`] and nothing else has been read. Otherwise nothing has been read, and
    /// the listener has capacity left only for peers.
    pub fn admit_peer(&self, stream: DetachedTransport, listener: ListenerId, has_magic: bool) {
        if self.0.len() < limits::HANDSHAKES_MAX {
            self.request(ClusterRequest::AdmitPeer { stream, listener, has_magic });
        }
    }

    /// Connects a shard of this node to a shard of another node. Returns `None` on failure.
    pub async fn dial(&self, dial: Dial) -> Option<PeerStream> {
        let (reply, response) = oneshot::channel();
        self.request(ClusterRequest::Dial(dial, reply));
        response.await.ok().map(PeerStream::attach)
    }

    /// Sends election reports to the controller. They are dropped if there is none.
    pub fn send_election_reports(&self, reports: Vec<ReplicaReport>) {
        self.request(ClusterRequest::ElectionReports(reports));
    }

    /// Returns this node's view of the quorum, or `None` if the reactor has stopped.
    pub async fn status(&self) -> Option<QuorumStatus> {
        let (reply, response) = oneshot::channel();
        self.request(ClusterRequest::Status(reply));
        response.await.ok()
    }

    /// Like [`Self::status`], but returns the one that the reactor has published if it is younger than `age_max`. A
    /// request from each shard would wake both threads, and keep the reactor from its heartbeats on a large node.
    pub async fn sample_status(&self, age_max: Duration) -> Option<Arc<StatusSample>> {
        let published = self.1.status.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if let Some(sample) = published.filter(|sample| sample.checked_at.elapsed() < age_max) {
            return Some(sample);
        }
        let (checked_at, checked_at_ms) = (reactor::now(), reactor::wall_clock_ms());
        Some(Arc::new(StatusSample { status: self.status().await?, checked_at, checked_at_ms }))
    }

    fn publish_status(&self, status: impl FnOnce() -> QuorumStatus) {
        let (checked_at, checked_at_ms) = (reactor::now(), reactor::wall_clock_ms());
        let sample = Arc::new(StatusSample { status: status(), checked_at, checked_at_ms });
        *self.1.status.lock().unwrap_or_else(PoisonError::into_inner) = Some(sample);
    }

    /// Returns a node whose connection was lost a moment ago. It may have been killed, but it is not yet
    /// known everywhere whether it will be fenced.
    pub fn recently_disconnected(&self) -> Option<NodeId> {
        let at_ns = self.1.disconnect.at_ns.load(Ordering::Acquire);
        let is_recent = u128::from(reactor::now().as_ns().saturating_sub(at_ns))
            < limits::FAILOVER_WAIT_TIMEOUT.as_nanos();
        (at_ns > 0 && is_recent).then(|| NodeId(self.1.disconnect.node.load(Ordering::Relaxed)))
    }

    fn record_disconnect(&self, node: NodeId) {
        self.1.disconnect.node.store(node.0, Ordering::Relaxed);
        self.1.disconnect.at_ns.store(reactor::now().as_ns(), Ordering::Release);
    }

    fn record_reconnect(&self, node: NodeId) {
        if self.recently_disconnected() == Some(node) {
            self.1.disconnect.at_ns.store(0, Ordering::Release);
        }
    }

    /// Returns the time to add to a deadline that waits for a disk. It is zero unless the disks of most nodes
    /// are slow.
    pub fn disk_allowance(&self) -> Duration {
        Duration::from_millis(self.1.disk_allowance_ms.load(Ordering::Relaxed))
    }

    fn set_disk_allowance(&self, allowance: Duration) {
        self.1.disk_allowance_ms.store(allowance.as_millis() as u64, Ordering::Relaxed);
    }

    /// Stops the cluster reactor.
    pub fn close(&self) {
        self.0.close();
    }
}

/// Runs the cluster reactor until [`ClusterClient::close`] is called.
pub async fn run(setup: ClusterSetup) {
    let ClusterSetup {
        config,
        identity,
        last_index,
        addresses,
        security,
        requests,
        client,
        events,
        inbound,
        bootstrapped,
    } = setup;
    let options = reactor::ListenOptions { reuse_port: true, backlog: limits::LISTEN_BACKLOG };
    let local = Rc::new(LocalNode::new(Arc::new(config), security, RefCell::new(identity), last_index));
    let links = Rc::new(PeerLinks::new(Rc::clone(&local), client.clone(), inbound));
    let mut listeners = Vec::new();
    for (id, address) in addresses {
        let listener = match TcpListener::bind(address, &options) {
            Ok(listener) => Rc::new(listener),
            Err(error) => {
                return drop(bootstrapped.send(Err(format!("cannot listen on {address}: {error}"))));
            }
        };
        listeners.push(Rc::clone(&listener));
        reactor::spawn(Priority::Latency, "peers-accept", Rc::clone(&links).accept(id, listener)).detach();
    }
    let bootstrap_node = Rc::clone(&local);
    let bootstrap_task =
        async move { drop(bootstrapped.send(bootstrap::bootstrap_or_join(&bootstrap_node).await)) };
    reactor::spawn(Priority::Latency, "bootstrap", bootstrap_task).detach();
    let Ok(ClusterRequest::Start(init)) = requests.recv().await else { return };
    links.activate(init.member);
    QuorumDriver::new(*init, local, links, client, events, listeners).run(&requests).await;
}
