//! The state that handlers can use: their own shard, the mesh to other shards, the control plane client, and
//! the connection's peer.

use std::cell::{Cell, OnceCell, RefCell};
use std::future::Future;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use async_channel::Receiver;
use broker_controller::ControlClient;
use broker_coordinator::runtimes::GroupRuntimes;
use broker_coordinator::transaction::runtimes::TransactionRuntimes;
use broker_model::config::BrokerConfig;
use broker_model::ids::ShardId;
use broker_model::session::Session;
use broker_security::auth::crypto_pool::CryptoPool;
use broker_security::auth::listener_security::ListenerSecurity;
use broker_server::replication::ReplicaManager;
use broker_shard::budgets::connection_counts::ConnectionCounts;
use broker_shard::mesh::{Mesh, ShardGone};
use broker_shard::quota::QuotaBuckets;
use broker_shard::shard::Shard;
use futures_channel::oneshot;
use futures_util::future::{Either, select};
use reactor::Instant;
use reactor::sync::Notify;
use reactor::{Priority, SchedulingContext, YieldBudget};

use super::records::fetch_sessions::FetchSessions;
use super::records::produce::ProduceCall;
use crate::handlers::brokers::Brokers;
use crate::handlers::client_keys::ClientKeyHasher;
use crate::limits;

/// A callback that evicts connections on a shard and returns how many it closed.
pub type EvictConnections = Box<dyn Fn(Rc<Context>, Shortage) -> Pin<Box<dyn Future<Output = usize>>>>;

/// A callback that returns the shard's first connection with an ID at or above the argument, together with
/// that ID.
pub type NextConnection =
    Box<dyn Fn(u64) -> Option<(u64, wire::kafka::describe_cluster::DescribedConnection)>>;

/// The resource that a new connection is short of.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Shortage {
    /// The process is running out of file descriptors.
    Descriptor,
    /// The node has reached `max.connections`.
    ConnectionSlot,
}

/// The per-shard state that all connections and handlers of the shard share.
pub struct Context {
    /// The shard's partitions and resource limits.
    pub shard: Rc<Shard>,
    /// The mesh for appends. Calls from one connection are served in order.
    pub produce_mesh: Mesh<ProduceCall>,
    /// The mesh for all other calls. Each call runs as its own task.
    pub mesh: Mesh<MeshCall>,
    /// The client for the control thread.
    pub control: ControlClient,
    /// The shard's replica manager, which also gives access to other nodes. `None` on a standalone node.
    pub replica_manager: Option<Rc<ReplicaManager>>,
    /// The group coordinators for the `__consumer_offsets` partitions that this shard owns.
    pub groups: GroupRuntimes,
    /// The transaction coordinators for the `__transaction_state` partitions that this shard owns.
    pub transactions: TransactionRuntimes,
    /// The incremental fetch sessions of this shard's connections (KIP-227).
    pub fetch_sessions: RefCell<FetchSessions>,
    /// The shutdown signal. Once it is set, requests no longer wait for timeouts.
    pub stopping: ShutdownSignal,
    /// The static configuration, as read at startup.
    pub config: Arc<BrokerConfig>,
    /// The node-wide connection counters that live on this shard.
    pub connection_counts: ConnectionCounts,
    /// Evicts this shard's connections on behalf of other shards. Set once the shard is listening.
    pub evict_connections: OnceCell<EvictConnections>,
    /// Lists this shard's connections. Set once the shard is listening.
    pub next_connection: OnceCell<NextConnection>,
    /// The brokers to advertise, indexed by listener.
    pub advertised_brokers: Vec<Brokers>,
    /// The node-wide quota buckets that live on this shard.
    pub quota_buckets: QuotaBuckets,
    /// Derives the keys by which resources are accounted to clients.
    pub client_keys: ClientKeyHasher,
    /// The security settings, indexed by listener.
    pub listener_security: Vec<Arc<ListenerSecurity>>,
    /// Runs signature checks and password hashing off the reactor thread.
    pub crypto_pool: CryptoPool,
}

/// A shard's graceful shutdown state, which tasks can wait on.
#[derive(Default)]
pub struct ShutdownSignal {
    started: Cell<bool>,
    /// The number of other shards that have finished serving their clients.
    drained_shards: Cell<u32>,
    wake: Notify,
}

impl ShutdownSignal {
    /// Records that another shard has finished serving its clients and no longer needs this shard's
    /// partitions.
    pub fn shard_drained(&self) {
        self.drained_shards.set(self.drained_shards.get() + 1);
        self.wake.notify_all();
    }

    /// Waits until `count` other shards have finished serving their clients.
    pub async fn wait_for_drained(&self, count: u32) {
        while self.drained_shards.get() < count {
            self.wake.notified().await;
        }
    }

    /// Starts the shutdown and wakes all waiters.
    pub fn begin(&self) {
        self.started.set(true);
        self.wake.notify_all();
    }

    /// Returns whether the shutdown has started.
    pub fn has_begun(&self) -> bool {
        self.started.get()
    }

    /// Waits until the shutdown starts.
    pub async fn wait(&self) {
        while !self.started.get() {
            self.wake.notified().await;
        }
    }
}

/// How long a client's requests may wait.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum WaitPolicy {
    /// Requests wait for as long as they specify.
    #[default]
    Full,
    /// The current request should complete early, because the client has queued more requests behind it.
    Short,
    /// Requests must not wait, because the client has closed its side or the broker is shutting down.
    None,
}

/// Tracks whether a client is still connected and whether its requests should complete early. Tasks can wait
/// for either to change.
#[derive(Default)]
pub struct ClientLiveness {
    wait_policy: Cell<WaitPolicy>,
    /// When the last request was read while the client was still connected.
    last_seen: Cell<Option<Instant>>,
    wake: Notify,
}

impl ClientLiveness {
    /// Records that a request was read at `now`.
    pub fn record_request(&self, now: Instant) {
        if !self.is_closed() {
            self.last_seen.set(Some(now));
        }
    }

    /// Estimates when a request that was read at `read_at` was sent. A request that was queued behind others
    /// can be read long after its client has disconnected.
    pub fn estimate_sent_at(&self, read_at: Instant) -> Instant {
        self.last_seen.get().map_or(read_at, |seen| seen.min(read_at))
    }

    /// Records that the client has closed its side or the broker is shutting down. Requests stop waiting for
    /// timeouts but still get responses, because a half-closed client may keep reading.
    pub fn mark_closed(&self) {
        self.wait_policy.set(WaitPolicy::None);
        self.wake.notify_all();
    }

    /// Asks the current request to complete early, because more requests have been queued behind it for a
    /// while.
    pub fn expedite(&self) {
        self.wait_policy.set(self.wait_policy.get().max(WaitPolicy::Short));
        self.wake.notify_all();
    }

    /// Reverts [`Self::expedite`] after the request has completed.
    pub fn clear_expedite(&self) {
        if self.wait_policy.get() == WaitPolicy::Short {
            self.wait_policy.set(WaitPolicy::Full);
        }
    }

    /// Returns whether the current request should complete with whatever is available.
    pub fn is_expedited(&self) -> bool {
        self.wait_policy.get() > WaitPolicy::Full
    }

    /// Waits until the current request should complete with whatever is available.
    pub async fn expedited(&self) {
        while !self.is_expedited() {
            self.wake.notified().await;
        }
    }

    /// Returns whether the client has closed its side or the broker is shutting down.
    pub fn is_closed(&self) -> bool {
        self.wait_policy.get() == WaitPolicy::None
    }

    /// Waits until the client closes its side or the broker starts shutting down.
    pub async fn closed(&self) {
        while !self.is_closed() {
            self.wake.notified().await;
        }
    }

    /// Awaits `future`. Drops `interest` if the client closes its side or the broker shuts down first, which
    /// signals to the serving task that it may give up.
    pub async fn cancel_on_close<T>(
        &self,
        interest: oneshot::Sender<()>,
        future: impl Future<Output = T>,
    ) -> T {
        // Poll for the close first, so that it is detected before any work is done for the client.
        match select(pin!(self.closed()), pin!(future)).await {
            Either::Right((output, _)) => output,
            Either::Left(((), future)) => {
                drop(interest);
                future.await
            }
        }
    }

    /// Awaits `future`, but for no longer than `grace` after the client closes its side or the broker shuts
    /// down. Returns `None` on timeout.
    pub async fn timeout_after_close<T>(
        &self,
        grace: Duration,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        let expired = async {
            self.closed().await;
            reactor::sleep(grace).await;
        };
        match select(pin!(future), pin!(expired)).await {
            Either::Left((output, _)) => Some(output),
            Either::Right(_) => None,
        }
    }
}

/// The client of one connection. All requests on the connection share it.
pub struct Peer {
    /// The connection's ID within the shard.
    pub connection: u64,
    /// The first client ID sent on the connection, truncated for display.
    pub client_id: OnceCell<Box<str>>,
    /// When the connection was accepted.
    pub opened: reactor::Instant,
    /// Whether the client is still connected, and how long its requests may wait.
    pub liveness: ClientLiveness,
    /// The time after which requests are no longer served because the SASL session has expired. `None` if it
    /// never expires.
    pub served_until: Cell<Option<Instant>>,
    /// Whether the client appears to be a producer, judging by its requests so far.
    pub is_producer: Cell<bool>,
    /// The current session. Each request takes a copy when it arrives.
    pub session: RefCell<Session>,
}

impl Peer {
    /// Returns the deadline for a wait of `wait`, capped by the expiry of the SASL session.
    pub fn deadline(&self, wait: Duration) -> Instant {
        let deadline = reactor::now() + wait;
        self.served_until.get().map_or(deadline, |until| until.min(deadline))
    }

    /// Returns whether the SASL session has expired, so that no request may start.
    pub fn is_session_expired(&self) -> bool {
        self.served_until.get().is_some_and(|until| reactor::now() >= until)
    }

    /// Returns the client's socket address.
    pub fn address(&self) -> SocketAddr {
        self.session.borrow().address
    }
}

/// A closure that is sent to another shard and runs there as a task.
pub struct MeshCall {
    /// The scheduling state of the calling task, which the new task inherits.
    standing: SchedulingContext,
    work: MeshTask,
}

type MeshTask = Box<dyn FnOnce(Rc<Context>) -> Pin<Box<dyn Future<Output = ()>>> + Send>;

impl Context {
    /// Returns the security settings of the listener that `peer` connected to.
    pub fn security_for(&self, peer: &Peer) -> &ListenerSecurity {
        &self.listener_security[peer.session.borrow().listener.0]
    }

    /// Runs `work` on shard `target`: inline if that is this shard, otherwise over the mesh.
    pub async fn on_shard<T, F, Fut>(self: &Rc<Self>, target: ShardId, work: F) -> Result<T, ShardGone>
    where
        T: Send + 'static,
        F: FnOnce(Rc<Context>) -> Fut + Send + 'static,
        Fut: Future<Output = T> + 'static,
    {
        if target != self.mesh.local_shard() {
            self.shard.metrics.hops.add(1);
        }
        self.on_shard_uncounted(target, work).await
    }

    /// Like [`Self::on_shard`], but cancels `work` if the returned future is dropped.
    pub async fn on_shard_cancelable<T, F, Fut>(
        self: &Rc<Self>,
        target: ShardId,
        work: F,
    ) -> Result<T, ShardGone>
    where
        T: Send + 'static,
        F: FnOnce(Rc<Context>) -> Fut + Send + 'static,
        Fut: Future<Output = T> + 'static,
    {
        let (_interest, canceled) = oneshot::channel::<()>();
        let work = move |owner: Rc<Context>| async move {
            match select(pin!(work(owner)), canceled).await {
                Either::Left((output, _)) => Some(output),
                Either::Right(_) => None,
            }
        };
        self.on_shard(target, work).await?.ok_or(ShardGone)
    }

    /// Like [`Self::on_shard`], for internal work that is not counted in the mesh call metric.
    pub async fn on_shard_uncounted<T, F, Fut>(
        self: &Rc<Self>,
        target: ShardId,
        work: F,
    ) -> Result<T, ShardGone>
    where
        T: Send + 'static,
        F: FnOnce(Rc<Context>) -> Fut + Send + 'static,
        Fut: Future<Output = T> + 'static,
    {
        if target == self.mesh.local_shard() {
            return Ok(work(self.clone()).await);
        }
        let (sender, receiver) = oneshot::channel();
        let work: MeshTask = Box::new(move |context| {
            Box::pin(async move {
                // The caller may have been canceled.
                let _ = sender.send(work(context).await);
            })
        });
        self.mesh.send(target, MeshCall { standing: reactor::scheduling_context(), work }).await?;
        receiver.await.map_err(|_| ShardGone)
    }
}

/// Serves the calls from one other shard until the mesh is closed.
pub async fn serve_mesh_calls(context: Rc<Context>, calls: Receiver<MeshCall>) {
    // Calls can arrive as fast as they are consumed, so yield periodically.
    let mut pace = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
    while let Ok(MeshCall { standing, work }) = calls.recv().await {
        reactor::spawn_with_context(standing, Priority::Latency, "mesh-call", work(context.clone())).detach();
        pace.step().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closing_client_cancels_serving_task() {
        let run = || async {
            let liveness = ClientLiveness::default();
            let (interest, canceled) = oneshot::channel();
            assert_eq!(liveness.cancel_on_close(interest, async { 7 }).await, 7);
            assert!(canceled.await.is_err());
            let (interest, canceled) = oneshot::channel();
            let served = async {
                liveness.mark_closed();
                canceled.await.is_err()
            };
            assert!(liveness.cancel_on_close(interest, served).await);
        };
        reactor::Builder::new("test").run(run).unwrap();
    }

    #[test]
    fn wait_is_bounded_after_client_closes() {
        let run = || async {
            let liveness = ClientLiveness::default();
            let soon = liveness.timeout_after_close(Duration::ZERO, reactor::sleep(Duration::from_millis(1)));
            assert_eq!(soon.await, Some(()), "the client is still connected");
            liveness.mark_closed();
            assert_eq!(
                liveness.timeout_after_close(Duration::ZERO, std::future::pending::<()>()).await,
                None
            );
            assert_eq!(
                liveness.timeout_after_close(Duration::ZERO, async { 7 }).await,
                Some(7),
                "a ready result must be returned"
            );
        };
        reactor::Builder::new("test").run(run).unwrap();
    }
}
