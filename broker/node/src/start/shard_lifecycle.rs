//! The lifecycle of one shard: recover, listen, serve and shut down.

use std::any::Any;
use std::cell::{Cell, OnceCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_channel::{Receiver, Sender};
use broker_admin::ConsoleClient;
use broker_amqp::AmqpProtocol;
use broker_config::BrokerConfig;
use broker_config::ids::ShardId;
use broker_config::listener::{ListenerId, Service};
use broker_controller::cluster::messages::ClusterRequest;
use broker_controller::cluster::{self, InboundConnection};
use broker_controller::{ControlClient, ImageUpdate};
use broker_coordinator::GroupPolicy;
use broker_coordinator::runtimes::{self, GroupRuntimes};
use broker_coordinator::share::runtimes::ShareRuntimes;
use broker_coordinator::transaction::runtimes::TransactionRuntimes;
use broker_features::{Features, lifecycle};
use broker_gateway::Gateway;
use broker_kafka::handlers::KafkaProtocol;
use broker_kafka::handlers::brokers::Brokers;
use broker_ledger::Budget;
use broker_management::{Management, StartupDefinitions};
use broker_messaging::Messaging;
use broker_metadata::access::audit;
use broker_metadata::image::MetadataImage;
use broker_metadata::quota_buckets::QuotaBuckets;
use broker_metrics::SnapshotRequest;
use broker_metrics::discards::Reason;
use broker_mqtt::MqttProtocol;
use broker_mqtt_sessions::Mqtt;
use broker_replication::{HandoverHook, ReplicaManager};
use broker_rocketmq::{Endpoint, RocketMq};
use broker_security::auth::crypto_pool::CryptoPool;
use broker_security::auth::listener_security::ListenerSecurity;
use broker_server::append::call::ProduceCall;
use broker_server::barrier::{ShutdownBarrier, ShutdownStep};
use broker_server::client_keys::ClientKeyHasher;
use broker_server::context::{self, Context, MeshCall, ShutdownSignal};
use broker_server::directory::Directory;
use broker_server::hooks::Hooks;
use broker_server::monitor::{self, Monitor};
use broker_server::net::admission::AcceptRateLimiter;
use broker_server::net::connections::{Connections, dismissal};
use broker_server::net::unread::UnreadResponses;
use broker_server::net::{listener, revocation, sweep};
use broker_server::node_wide::NodeWide;
use broker_server::rpc::Services;
use broker_shard::PartitionId;
use broker_shard::budgets::connection_counts::ConnectionCounts;
use broker_shard::mesh::{Mesh, MeshEnd};
use broker_shard::partition::Role;
use broker_shard::shard::Shard;
use broker_stomp::StompProtocol;
use futures_util::future::{OptionFuture, join};
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::resource::PooledUsage;
use reactor::{Priority, TcpListener};
use storage::{
    Catalog, Disk, RecoveryReport, RetentionOutcome, SharedDirListing, StorageError, Store, StoreOptions,
    SyncProbe,
};
use tracing::{error, info, warn};

use super::error::StartError;
use super::log_exchange::ExchangeEnd;
use super::pooled_budgets::PooledBudgets;
use super::{async_marker, disk_watchdog, layout, moves, observe, producer_expiry, replicas};
use crate::limits;

/// Everything that a shard needs to start.
pub(super) struct ShardSetup {
    pub(super) index: ShardId,
    pub(super) config: Arc<BrokerConfig>,
    pub(super) disk: Arc<Disk>,
    pub(super) bucket: Option<broker_bucket::Bucket>,
    pub(super) control: ControlClient,
    pub(super) cluster: Option<(cluster::ClusterClient, Receiver<InboundConnection>)>,
    pub(super) image: Arc<MetadataImage>,
    pub(super) updates: Receiver<ImageUpdate>,
    pub(super) snapshot_requests: Receiver<SnapshotRequest>,
    pub(super) backups: Option<Receiver<super::backups::BackupBarrier>>,
    pub(super) produce_mesh_end: MeshEnd<ProduceCall>,
    pub(super) mesh_end: MeshEnd<MeshCall>,
    pub(super) addresses: Vec<(ListenerId, SocketAddr)>,
    /// The brokers to advertise on each Kafka listener.
    pub(super) brokers: Vec<Brokers>,
    /// The address to advertise on each RocketMQ listener, by the index of the listener.
    pub(super) endpoints: BTreeMap<usize, Endpoint>,
    pub(super) node_wide: NodeWide,
    pub(super) security: Vec<Arc<ListenerSecurity>>,
    pub(super) dir_listing: SharedDirListing,
    /// Recovery takes this, because dropping it lets the other shards continue.
    pub(super) exchange: Cell<Option<ExchangeEnd>>,
    /// The logs of `image`, shared by all shards. Recovery takes it, so that it is freed afterwards.
    pub(super) catalog: Cell<Option<Arc<Catalog>>>,
    /// The definitions to import, which only the first shard has.
    pub(super) definitions: Cell<Option<StartupDefinitions>>,
    pub(super) console: Option<ConsoleClient>,
    pub(super) client_key_hasher: ClientKeyHasher,
    /// Recovery takes this, because the other shards would wait for a clone that stayed here.
    pub(super) shutdown_barrier: Cell<Option<ShutdownBarrier>>,
    pub(super) recovered: Sender<(ShardId, Result<ShardRecovery, StartError>)>,
    pub(super) listen: Receiver<()>,
    pub(super) listening: Sender<Result<(), StartError>>,
    pub(super) stop: Receiver<()>,
    /// Set if the handover of any shard fails during the shutdown.
    pub(super) has_failed_handover: Arc<AtomicBool>,
}

/// The result of opening a shard's store.
#[derive(Debug, Clone)]
pub struct ShardRecovery {
    /// The commits and bytes that were replayed, and how long that took.
    pub report: RecoveryReport,
    /// The sync method in use and its measured latency.
    pub sync: SyncProbe,
    /// The current size of the commit log in bytes.
    pub commit_log_bytes: u64,
}

/// Runs the shard until it is signaled to stop.
pub(super) async fn run(setup: ShardSetup) {
    let ShardSetup { index, recovered, listen, listening, stop, updates, snapshot_requests, .. } = &setup;
    #[cfg(feature = "simulator")]
    let mut registration = super::simulated::Registration::default();
    let features = match recover(&setup).await {
        Ok((features, recovery)) => {
            #[cfg(feature = "simulator")]
            registration.register(&features.context);
            let _ = recovered.send((*index, Ok(recovery))).await;
            features
        }
        Err(error) => {
            let _ = recovered.send((*index, Err(error))).await;
            return;
        }
    };
    let context = Rc::clone(&features.context);
    let applying = replicas::apply_image_updates(features.clone(), updates.clone());
    reactor::spawn(Priority::Latency, "image", applying).detach();
    let messaging = Messaging::start(&features);
    let mqtt = Mqtt::start(&messaging);
    let rocketmq = RocketMq::start(&features);
    if let Some(replica_manager) = &context.replica_manager {
        replica_manager.on_handover(handover_hook(&messaging));
    }
    context::spawn_mesh_servers(&context);
    lifecycle::start(&features);
    let link_metrics = Rc::default();
    let observing =
        observe::serve_snapshots(messaging.clone(), Rc::clone(&link_metrics), snapshot_requests.clone());
    reactor::spawn(Priority::Latency, "observe", observing).detach();
    spawn_background_tasks(&features, &setup.disk);
    // If any shard fails, the main thread aborts startup. That closes this channel, and this shard exits too.
    if listen.recv().await.is_err() {
        return;
    }
    context.groups.on_listening();
    monitor::spawn(&context);
    broker_server::namespaces::start(&context);
    broker_server::discards::start(&context);
    broker_server::replication_admin::register(&context);
    broker_server::shard_admin::register(&context);
    super::balancer::spawn(&features);
    super::background_rates::spawn(&context);
    let listeners = match bind_all(&setup) {
        Ok(listeners) => listeners,
        Err(error) => {
            let _ = listening.send(Err(error)).await;
            return;
        }
    };
    if let Some(backups) = setup.backups.clone() {
        reactor::spawn(Priority::Latency, "backup", super::backups::run_on_shard(context.clone(), backups))
            .detach();
    }
    let _ = listening.send(Ok(())).await;
    lifecycle::on_listening(&features);
    broker_link::start(&context, link_metrics);
    broker_backup::start(&context);
    moves::start(&context);
    let Some(started_gateway) = accept_clients(&setup, &messaging, &mqtt, &rocketmq, &listeners).await else {
        return;
    };
    let _ = stop.recv().await;
    moves::stop(&context).await;
    // These connections close first, because their last requests need running queues and coordinators.
    let close_gateway = async {
        if let Some(gateway) = started_gateway.get() {
            gateway.shut_down().await;
            mqtt.flush().await;
        }
    };
    join(close_gateway, rocketmq.start_shutdown()).await;
    broker_messaging::host::leave(&messaging).await;
    if let Some(replica_manager) = &context.replica_manager {
        let handing_over = async {
            setup.has_failed_handover.fetch_or(!replica_manager.hand_over().await, Ordering::SeqCst);
        };
        // A shard that still leads needs the listeners and the connections to other nodes that this one holds.
        let timeout = limits::SHUTDOWN_HANDOVER_TIMEOUT;
        if !context.shutdown_barrier.pass(ShutdownStep::HandOver, timeout, handing_over).await {
            setup.has_failed_handover.store(true, Ordering::SeqCst);
        }
    }
    // RocketMQ clients can take a minute to move, for which the other protocols do not wait.
    rocketmq.finish_shutdown().await;
    shut_down(&features, &mqtt, &listeners, &setup.disk).await;
    audit::flush_period(reactor::yield_if_needed).await;
}

/// Returns the hook that finishes the work of forwarders, share groups and MQTT coordinators before a planned leader change.
fn handover_hook(messaging: &Rc<Messaging>) -> HandoverHook {
    let messaging = Rc::downgrade(messaging);
    Box::new(move |id| {
        let messaging = messaging.upgrade()?;
        if let Some(paused) = Mqtt::of(&messaging).and_then(|mqtt| mqtt.prepare_handover(id)) {
            return Some(Box::pin(async move { Box::new(paused.await) as Box<dyn Any> }));
        }
        let forwards = broker_messaging::host::moves::prepare_handover(&messaging, id);
        let features = lifecycle::prepare_handover(&messaging.features, id);
        if forwards.is_none() && features.is_none() {
            return None;
        }
        let both = join(OptionFuture::from(forwards), OptionFuture::from(features));
        Some(Box::pin(async move { Box::new(both.await) as Box<dyn Any> }))
    })
}

/// Starts the acceptors, and returns the gateway if any listener needs one. Returns `None` if the start has failed.
///
/// The Kafka listeners come first. Clients of the others wait in the backlog until the definitions are imported.
async fn accept_clients(
    setup: &ShardSetup,
    messaging: &Rc<Messaging>,
    mqtt: &Rc<Mqtt>,
    rocketmq: &Rc<RocketMq>,
    listeners: &Listeners,
) -> Option<OnceCell<Rc<Gateway>>> {
    let context = &messaging.context;
    let management = Management::new(messaging, setup.console.clone());
    let kafka =
        Rc::new(KafkaProtocol::new(&messaging.features, setup.brokers.clone(), management.kafka_handler()));
    let started_gateway = OnceCell::new();
    let gateway = || started_gateway.get_or_init(|| Gateway::start(messaging));
    let accept = |(id, listener): &(ListenerId, Rc<TcpListener>)| {
        let (id, listener) = (*id, listener.clone());
        match context.config.listeners[id.0].protocol.service() {
            Service::Kafka => kafka.spawn_acceptor(context.clone(), id, listener),
            Service::Amqp => {
                gateway().spawn_acceptor(id, listener, AmqpProtocol::new(gateway()));
            }
            Service::Mqtt => {
                gateway().spawn_acceptor(id, listener, MqttProtocol::new(gateway(), mqtt));
            }
            Service::Stomp => {
                gateway().spawn_acceptor(id, listener, StompProtocol::new(gateway()));
            }
            Service::RocketMq => {
                let endpoint = setup.endpoints[&id.0].clone();
                rocketmq.spawn_acceptor(id, listener, endpoint, Rc::clone(&messaging.unread));
            }
            Service::Management => management.spawn_acceptor(id, listener),
        }
    };
    let kafka_count = listeners.partition_point(|(id, _)| id.0 < context.config.kafka_listeners().len());
    listeners[..kafka_count].iter().for_each(accept);
    if context.config.amqp.has_startup_definitions() {
        setup.listen.recv().await.ok()?;
        if let Some(definitions) = setup.definitions.take()
            && let Err(error) = management.load(definitions).await
        {
            let _ = setup.listening.send(Err(StartError::Definitions(error))).await;
            return None;
        }
        let _ = setup.listening.send(Ok(())).await;
    }
    listeners[kafka_count..].iter().for_each(accept);
    Some(started_gateway)
}

fn spawn_background_tasks(features: &Rc<Features>, disk: &Arc<Disk>) {
    let context = &features.context;
    disk_watchdog::spawn(context, disk);
    let marking = async_marker::create_on_demand(context.shard.clone(), disk.path.clone());
    reactor::spawn(Priority::Latency, "async-marker", marking).detach();
    reactor::spawn(Priority::Background, "stalls", observe::log_stalls(context.clone())).detach();
    let idle_ms = u64::try_from(context.config.network.connections_max_idle_ms);
    let idle = idle_ms.map_or(Duration::MAX, Duration::from_millis);
    let sweeping = sweep::run(context.clone(), idle);
    reactor::spawn(Priority::Background, "idle-sweep", sweeping).detach();
    reactor::spawn(Priority::Background, "retention", run_retention(features.clone())).detach();
    reactor::spawn(Priority::Background, "producer-expiry", producer_expiry::run(context.clone())).detach();
    let reserving = super::offset_reservations::run(context.clone());
    reactor::spawn(Priority::Background, "offset-reservations", reserving).detach();
    reactor::spawn(Priority::Background, "scrub-reports", record_scrub_findings(context.clone())).detach();
    reactor::spawn(Priority::Latency, "revocation", revocation::run(context.clone())).detach();
    let auditing = audit::flush_periodically(reactor::tick, reactor::yield_if_needed);
    reactor::spawn(Priority::Background, "audit", auditing).detach();
}

type Listeners = Vec<(ListenerId, Rc<TcpListener>)>;

fn bind_all(setup: &ShardSetup) -> Result<Listeners, StartError> {
    let bind = |(id, address): &(ListenerId, SocketAddr)| match listener::bind(*address) {
        Ok(listener) => Ok((*id, Rc::new(listener))),
        Err(error) => Err(StartError::listen(&setup.config, *id, *address, error)),
    };
    setup.addresses.iter().map(bind).collect()
}

/// Recovers the shard's store. A shard whose disk is offline gets one without logs, and still serves connections.
async fn open_store(
    setup: &ShardSetup,
    exchange: &mut ExchangeEnd,
) -> Result<(Store, RecoveryReport), StartError> {
    let (disk, catalog) = (&setup.disk, setup.catalog.take().ok_or(StartError::ShardExited)?);
    if setup.config.disk_count() > 1 {
        reactor::use_disk_threads(disk.index as usize);
    }
    let mut opened = None;
    if disk.failure().is_none() {
        let shards = setup.image.shards().max(1);
        let options = StoreOptions {
            commit_activity: Arc::clone(&disk.commit_activity),
            claims: Arc::clone(&disk.claims),
            producer_pooling: PooledBudgets::of(&setup.node_wide, shards).producers,
            memory_logs_bytes: setup.config.memory_topics_bytes() / u64::from(shards),
            dir_listing: Some(setup.dir_listing.clone()),
            ..layout::store_options(&setup.config, &disk.path, setup.index)
        };
        match disk_watchdog::unless_hung(&setup.config, disk, Store::open(options, &catalog)).await {
            Ok(recovered) => opened = Some(recovered),
            Err(error) => disk.fail_at_startup(error)?,
        }
    }
    let is_online = exchange.settle(setup, opened.as_ref().map(|(store, _)| store), &catalog).await?;
    if let Some(opened) = opened.filter(|_| is_online) {
        return Ok(opened);
    }
    let store = Store::offline(setup.config.data_dir(), disk.failure().unwrap_or_default()).await;
    Ok((store, RecoveryReport::default()))
}

/// Returns the configuration with the limits of this shard. The shards of a standalone node's first disk run all
/// coordinators, so they also get the coordinator memory of the other disks' shards.
fn shard_config(setup: &ShardSetup) -> Arc<BrokerConfig> {
    let (mut config, disks) = (Arc::clone(&setup.config), setup.config.disk_count());
    if disks > 1 && setup.disk.index == 0 && config.cluster.is_none() {
        let BrokerConfig { group, transaction, .. } = Arc::make_mut(&mut config);
        for limit in [&mut group.bytes_max, &mut transaction.bytes_max] {
            *limit = limit.saturating_mul(disks.into()).min(i64::MAX as u64);
        }
    }
    config
}

/// Opens the store, which replays the commit log, and opens the partitions that the image assigns to this
/// shard.
async fn recover(setup: &ShardSetup) -> Result<(Rc<Features>, ShardRecovery), StartError> {
    let image = &setup.image;
    let config = &shard_config(setup);
    if setup.index.index() == 0 && image.acls().bytes() > 0 && !image.acls().are_enforced() {
        tracing::warn!(
            bytes = image.acls().bytes(),
            "ACLs exist but are not enforced; set authorizer.class.name"
        );
    }
    let mut exchange = setup.exchange.take().ok_or(StartError::ShardExited)?;
    let (store, report) = open_store(setup, &mut exchange).await?;
    let recovery =
        ShardRecovery { report, sync: store.sync_probe(), commit_log_bytes: store.stats().ring_bytes };
    let frame_bytes_max = config.network.socket_request_max_bytes.unsigned_abs().into();
    let shard =
        Rc::new(Shard::new(setup.index, store, Arc::clone(image), frame_bytes_max, config.memory_scale));
    exchange.misplaced().into_iter().for_each(|(log, holder)| shard.open_gate(log, holder));
    let is_first_on_disk = setup.index.0 < config.disk_count();
    if is_first_on_disk && setup.disk.failure().is_none() {
        async_marker::report_leftovers(&shard, &setup.disk.path).await;
    }
    let mesh = Mesh::new(&setup.mesh_end);
    if let Some(bucket) = setup.bucket.clone() {
        shard.set_bucket(bucket, config.remote_storage.cache_bytes as usize / mesh.shards() as usize);
    }
    let connections = Rc::<Connections>::default();
    let replica_manager = setup.cluster.as_ref().map(|(cluster, _)| {
        let connections = Rc::clone(&connections);
        let has_clients = move || connections.count() > 0;
        ReplicaManager::start(Rc::clone(&shard), config, setup.control.clone(), cluster.clone(), has_clients)
    });
    let pooled = PooledBudgets::of(&setup.node_wide, mesh.shards());
    shard.ledger.pool_with_node(Budget::MessageIds, pooled.message_ids);
    let queue_bytes = Rc::new(PooledUsage::new(pooled.queues, config.queue.bytes_max as usize));
    let context = Rc::new(Context {
        replica_manager,
        share_coordinators: ShareRuntimes::new(Rc::clone(&shard), Rc::clone(&queue_bytes)),
        hooks: Hooks::default(),
        moves: broker_server::moves::Moves::default(),
        services: Services::default(),
        paused_forwards: broker_server::forwards::LocalPauses::default(),
        operations: broker_server::operations::Operations::default(),
        namespace_storage: broker_server::namespaces::StorageUsage::default(),
        transactions: TransactionRuntimes::new(Rc::clone(&shard), &config.transaction),
        groups: GroupRuntimes::new(runtimes::Shared::new(
            GroupPolicy::from(&config.group),
            config.group.bytes_max as usize,
            Some(Rc::clone(&shard)),
        )),
        unread: Rc::new(UnreadResponses::new(shard.ledger.pool(Budget::Unread).clone())),
        shard,
        node_wide: setup.node_wide.clone(),
        directory: Directory::new(&setup.node_wide, mesh.shards(), setup.index),
        produce_mesh: Mesh::new(&setup.produce_mesh_end),
        mesh,
        control: setup.control.clone(),
        config: Arc::clone(config),
        connection_counts: ConnectionCounts::default(),
        accept_rate: AcceptRateLimiter::for_rate(config.network.max_connection_creation_rate),
        connections,
        bulk_sends: Rc::default(),
        bulk_receives: Rc::default(),
        quota_buckets: QuotaBuckets::default(),
        client_keys: setup.client_key_hasher,
        listener_security: setup.security.clone(),
        crypto_pool: CryptoPool::for_shard(setup.index),
        stopping: ShutdownSignal::default(),
        shutdown_barrier: setup.shutdown_barrier.take().ok_or(StartError::ShardExited)?,
        monitor: Monitor::default(),
    });
    let features = Features::new(&context, queue_bytes);
    replicas::apply_initial_image(&features, image).await;
    if let (Some(replica_manager), Some((_, inbound))) = (&context.replica_manager, &setup.cluster) {
        replica_manager.accept_peers(inbound.clone());
    }
    Ok((features, recovery))
}

/// Applies retention every `log.retention.check.interval.ms`. It runs more often while the disk is full,
/// because shortening retention is how an operator frees space.
async fn run_retention(features: Rc<Features>) {
    let context = &features.context;
    if !context.config.store.retention {
        return;
    }
    let interval = Duration::from_millis(context.config.log.retention_check_interval_ms.max(1) as u64);
    let mut check_at = reactor::next_tick(interval);
    loop {
        reactor::tick(interval.min(limits::RETENTION_INTERVAL_DISK_FULL)).await;
        if reactor::now() < check_at && !context.shard.store.stats().no_space {
            continue;
        }
        check_at = reactor::next_tick(interval);
        let mut next = 0;
        // A partition that takes over the slot of a deleted one may be skipped until the next round.
        while let Some(partition) = context.shard.partition_at(next) {
            next += 1;
            let now = context.shard.store.age_clock().now_for_records();
            let expiry_limit =
                broker_features::queue::retention::local_expiry_limit(&features, &partition, now).await;
            // Followers take their log start offset from the leader.
            if partition.leadership().role != Role::Leader && !is_injected(InjectedBug::FollowerRetention) {
                reactor::yield_if_needed().await;
                continue;
            }
            let start = partition.log_start_offset();
            let dropped = context
                .shard
                .count_deletion(
                    Reason::Retention,
                    &partition,
                    partition.log.apply_retention_with(now, expiry_limit),
                )
                .await;
            if partition.log_start_offset() > start {
                partition.notify_followers();
            }
            // For a tiered log, these are the local limits.
            if let Some(wanted) = partition.log.retention_start(now, storage::types::Offset::MAX) {
                features.timers.request_relocation(partition.id, wanted.0);
            }
            match dropped {
                Ok(RetentionOutcome { segments, bytes, start, limit: Some(by) })
                    if context.shard.log_limiter.allows() =>
                {
                    let partition = partition.log.name();
                    info!(%partition, %by, segments, bytes, log_start = start.0, "retention deleted segments");
                }
                // `Gone` means that the topic was deleted in the meantime.
                Ok(_) | Err(StorageError::Gone) => {}
                Err(error) => warn!(partition = %partition.log.name(), %error, "retention failed"),
            }
            reactor::yield_if_needed().await;
        }
    }
}

/// Marks the partitions in which the scrubber finds corruption, so that replication rebuilds them.
async fn record_scrub_findings(context: Rc<Context>) {
    let shard = &context.shard;
    loop {
        let (log, below) = shard.store.next_corrupt_log().await;
        let image = shard.image();
        let id = image
            .partition_of(log)
            .map(|(topic, partition)| PartitionId { topic: topic.id, index: partition.index });
        if let Some(partition) = id.and_then(|id| shard.partition(id)).filter(|found| found.log.id() == log) {
            partition.record_corruption_below(below);
        }
    }
}

/// Stops accepting connections, finishes in-flight requests, and then completes writeback and a checkpoint.
async fn shut_down(features: &Features, mqtt: &Mqtt, listeners: &Listeners, disk: &Disk) {
    let context = &features.context;
    let connections = &context.connections;
    for (_, listener) in listeners {
        listener.close();
    }
    if context.replica_manager.is_some() {
        let (barrier, timeout) = (&context.shutdown_barrier, limits::SHUTDOWN_STEP_TIMEOUT);
        barrier.pass(ShutdownStep::CloseListeners, timeout, async {}).await;
        let timeout = timeout + broker_server::limits::SHUTDOWN_CALLS_TIMEOUT;
        barrier.pass(ShutdownStep::DismissProducers, timeout, dismissal::run(context)).await;
    }
    context.stopping.begin();
    connections.stop_reading();
    context.groups.stop_all();
    lifecycle::stop(features);
    context.share_coordinators.leaders.stop_all();
    context.transactions.leaders.stop_all();
    let deadline = reactor::now() + Duration::from_secs(limits::SHUTDOWN_GRACE_SECONDS);
    connections.finish_authentications().await;
    while connections.any_active() && reactor::now() < deadline {
        reactor::sleep(limits::SHUTDOWN_POLL_INTERVAL).await;
    }
    connections.close_all();
    context.replica_manager.iter().for_each(|replicas| replicas.release_routing_lease());
    // The other shards may need this one's partitions to finish their requests.
    if context
        .shutdown_barrier
        .pass(ShutdownStep::FinishRequests, deadline.since(reactor::now()), async {})
        .await
        && let Some(replicas) = context.replica_manager.as_ref().filter(|_| context.shard.index.0 == 0)
    {
        replicas.cluster().request(ClusterRequest::Leave);
    }
    // The session coordinators stop last, because they serve the connections of the other shards.
    mqtt.stop();
    // Closing would wait for a disk that may be hung.
    if context.is_disk_offline() {
        return;
    }
    if let Err(error) = context.shard.store.close().await {
        error!(shard = %context.shard.index, %error, "failed to close the store cleanly; the next start will recover it");
    } else {
        async_marker::remove(&context.shard, &disk.path).await;
    }
}
