//! The state that all client protocols share on one shard, and calls from there to other shards.

use std::cell::Cell;
use std::future::Future;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;

use async_channel::Receiver;
use broker_config::BrokerConfig;
use broker_config::ids::{NodeId, ShardAddress, ShardId};
use broker_controller::ControlClient;
use broker_coordinator::runtimes::GroupRuntimes;
use broker_coordinator::share::runtimes::ShareRuntimes;
use broker_coordinator::transaction::runtimes::TransactionRuntimes;
use broker_metadata::partition::Partition;
use broker_metadata::quota_buckets::QuotaBuckets;
use broker_replication::ReplicaManager;
use broker_security::auth::access_keys::AccessKeys;
use broker_security::auth::crypto_pool::CryptoPool;
use broker_security::auth::fingerprints;
use broker_security::auth::listener_security::ListenerSecurity;
use broker_shard::budgets::connection_counts::ConnectionCounts;
use broker_shard::mesh::{Mesh, ShardGone};
use broker_shard::shard::Shard;
use futures_channel::oneshot;
use futures_util::future::{Either, select};
use reactor::sync::Notify;
use reactor::{Priority, SchedulingContext, YieldBudget};

use crate::append;
use crate::append::call::ProduceCall;
use crate::barrier::ShutdownBarrier;
use crate::client_keys::ClientKeyHasher;
use crate::directory::Directory;
use crate::hooks::Hooks;
use crate::limits;
use crate::monitor::Monitor;
use crate::namespaces::StorageUsage;
use crate::net::admission::AcceptRateLimiter;
use crate::net::bulk::BulkLimiter;
use crate::net::connections::Connections;
use crate::net::unread::UnreadResponses;
use crate::node_wide::NodeWide;
use crate::operations::Operations;
use crate::peer::Peer;
use crate::rpc::{self, Services};
use crate::transactions::markers;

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
    /// The share coordinators for the `__share_group_state` partitions that this shard owns.
    pub share_coordinators: ShareRuntimes,
    /// The calls from this crate to the features.
    pub hooks: Hooks,
    /// The moves of replicas between the node's shards.
    pub moves: crate::move_state::Moves,
    /// The state of the messaging layer, the MQTT sessions and the RocketMQ front end, and the calls that they serve.
    pub services: Services,
    /// The handlers of the administrative operations for which Kafka has no API.
    pub operations: Operations,
    /// The forwards that have paused for a message on this shard.
    pub paused_forwards: crate::forwards::LocalPauses,
    /// The storage that each namespace uses.
    pub namespace_storage: StorageUsage,
    /// The shutdown signal. Once it is set, requests no longer wait for timeouts.
    pub stopping: ShutdownSignal,
    /// Keeps the shards in step during a shutdown.
    pub shutdown_barrier: ShutdownBarrier,
    /// The values that all shards of the node share.
    pub node_wide: NodeWide,
    /// The shards of the node that have a RocketMQ client or a share session.
    pub directory: Rc<Directory>,
    /// The static configuration, as read at startup.
    pub config: Arc<BrokerConfig>,
    /// The node-wide connection counters that live on this shard.
    pub connection_counts: ConnectionCounts,
    /// The node's limit on new connections per second, if there is one. Only one shard's instance is used.
    pub accept_rate: Option<AcceptRateLimiter>,
    /// The open connections of this shard, for all protocols.
    pub connections: Rc<Connections>,
    /// Limits large socket writes per event loop iteration.
    pub bulk_sends: Rc<BulkLimiter>,
    /// Limits large socket reads per event loop iteration.
    pub bulk_receives: Rc<BulkLimiter>,
    /// The responses that their clients are not reading.
    pub unread: Rc<UnreadResponses>,
    /// The node-wide quota buckets that live on this shard.
    pub quota_buckets: QuotaBuckets,
    /// Derives the keys by which resources are accounted to clients.
    pub client_keys: ClientKeyHasher,
    /// The security settings, indexed by listener.
    pub listener_security: Vec<Arc<ListenerSecurity>>,
    /// Runs signature checks and password hashing off the reactor thread.
    pub crypto_pool: CryptoPool,
    /// The latest health and activity figures.
    pub monitor: Monitor,
}

/// A shard's graceful shutdown state, which tasks can wait on.
#[derive(Default)]
pub struct ShutdownSignal {
    started: Cell<bool>,
    wake: Notify,
}

impl ShutdownSignal {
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

/// A closure that is sent to another shard and runs there as a task.
pub struct MeshCall {
    /// The scheduling state of the calling task, which the new task inherits.
    scheduling: SchedulingContext,
    work: MeshTask,
}

type MeshTask = Box<dyn FnOnce(Rc<Context>) -> Pin<Box<dyn Future<Output = ()>>> + Send>;

impl Context {
    /// Returns the setting `attention.after.ms`: how long a symptom must last before it is reported.
    pub fn attention_after_ms(&self) -> i64 {
        self.shard.dynamic_settings().attention_after_ms.into()
    }

    /// Returns the address of this shard.
    pub fn address(&self) -> ShardAddress {
        ShardAddress::new(NodeId(self.config.server.node_id), self.shard.index)
    }

    /// Returns whether this shard's disk is one of several and has failed.
    pub fn is_disk_offline(&self) -> bool {
        self.config.disk_count() > 1 && self.shard.store.is_poisoned()
    }

    /// Returns the security settings of the listener that `peer` connected to.
    pub fn security_for(&self, peer: &Peer) -> &ListenerSecurity {
        &self.listener_security[peer.session.borrow().listener.0]
    }

    /// Returns the access keys of each RocketMQ listener that requires signatures.
    pub fn access_keys(&self) -> impl Iterator<Item = &AccessKeys> {
        self.listener_security.iter().filter_map(|security| security.access_keys.as_ref())
    }

    /// Returns the [`fingerprints`] of all client listeners, which nodes compare like their shared settings.
    pub fn login_fingerprints(&self) -> impl Iterator<Item = (String, String)> {
        let listeners = self.config.listeners.iter().zip(&self.listener_security);
        listeners.filter(|(listener, _)| !listener.is_peer_only).flat_map(|(listener, security)| {
            fingerprints::of_listener(&self.config, &listener.name, security)
        })
    }

    /// Returns whether other nodes may have newer metadata that this node is not receiving.
    pub fn is_isolated(&self) -> bool {
        self.replica_manager.as_ref().is_some_and(|replica_manager| replica_manager.is_isolated())
    }

    /// Returns whether this node is standalone, or in contact with a controller. If not, the partitions that it leads
    /// may have other leaders.
    pub fn has_controller(&self) -> bool {
        !self.is_isolated()
            && self.replica_manager.as_ref().is_none_or(|manager| manager.controller().is_some())
    }

    /// Returns whether this node has lost contact with replicas that may have elected another leader for
    /// `partition`.
    pub fn may_be_replaced(&self, partition: &Partition) -> bool {
        self.replica_manager
            .as_ref()
            .is_some_and(|replica_manager| replica_manager.may_be_replaced(partition))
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

    /// Returns whether `address` is another shard of this node.
    pub fn is_sibling(&self, address: ShardAddress) -> bool {
        address.node == self.address().node && address.shard != self.mesh.local_shard()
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

    /// Starts `work` as a task on shard `target`, without waiting for its result. It is dropped if that shard has
    /// stopped.
    pub async fn spawn_on_shard<F, Fut>(self: &Rc<Self>, target: ShardId, work: F)
    where
        F: FnOnce(Rc<Context>) -> Fut + Send + 'static,
        Fut: Future<Output = ()> + 'static,
    {
        if target == self.mesh.local_shard() {
            return reactor::spawn(Priority::Latency, "mesh-call", work(self.clone())).detach();
        }
        self.shard.metrics.hops.add(1);
        let work: MeshTask = Box::new(move |context| Box::pin(work(context)));
        let _ = self.mesh.send(target, MeshCall { scheduling: reactor::scheduling_context(), work }).await;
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
        self.mesh.send(target, MeshCall { scheduling: reactor::scheduling_context(), work }).await?;
        receiver.await.map_err(|_| ShardGone)
    }
}

/// Starts the tasks that serve calls from other shards and nodes, and those that make calls for the
/// coordinators.
pub fn spawn_mesh_servers(context: &Rc<Context>) {
    reactor::spawn(Priority::Latency, "markers", markers::run_marker_sender(context.clone())).detach();
    reactor::spawn(Priority::Latency, "calls-serve", rpc::serve_peers(context.clone())).detach();
    reactor::spawn(Priority::Latency, "mesh-produce", accept_produce_channels(context.clone())).detach();
    reactor::spawn(Priority::Latency, "mesh", accept_call_channels(context.clone())).detach();
}

async fn accept_produce_channels(context: Rc<Context>) {
    while let Some(calls) = context.produce_mesh.accept().await {
        let serve = append::serve_produce_calls(context.clone(), calls);
        reactor::spawn(Priority::Latency, "mesh-produce", serve).detach();
    }
}

async fn accept_call_channels(context: Rc<Context>) {
    while let Some(calls) = context.mesh.accept().await {
        reactor::spawn(Priority::Latency, "mesh", serve_mesh_calls(context.clone(), calls)).detach();
    }
}

/// Serves the calls from one other shard until the mesh is closed.
async fn serve_mesh_calls(context: Rc<Context>, calls: Receiver<MeshCall>) {
    // Calls can arrive as fast as they are consumed, so yield periodically.
    let mut yield_budget = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
    while let Ok(MeshCall { scheduling, work }) = calls.recv().await {
        reactor::spawn_with_context(scheduling, Priority::Latency, "mesh-call", work(context.clone()))
            .detach();
        yield_budget.step().await;
    }
}
