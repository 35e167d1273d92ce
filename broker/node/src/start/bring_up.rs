//! The startup sequence, shared by real threads and the simulator.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use async_channel::{Receiver, Sender, bounded};
use broker_admin::Phase;
use broker_admin::limits::ADMIN_SCRAPES_QUEUED_MAX;
use broker_bucket::OpenBucket;
use broker_config::BrokerConfig;
use broker_config::broker_ids::BrokerIds;
use broker_config::ids::ShardId;
use broker_config::listener::{Addresses, ListenerId, Service};
use broker_controller::cluster;
use broker_controller::{ControlClient, ControlOptions, ControlPlane};
use broker_kafka::handlers::brokers::Brokers;
use broker_management::StartupDefinitions;
use broker_metrics::SnapshotRequest;
use broker_rocketmq::Endpoint;
use broker_security::auth::listener_security::ListenerSecurity;
use broker_server::append::call::ProduceCall;
use broker_server::barrier::ShutdownBarrier;
use broker_server::client_keys::ClientKeyHasher;
use broker_server::context::MeshCall;
use broker_server::node_wide::NodeWide;
use broker_shard::mesh;
use storage::{Disks, SharedDirListing};

use super::error::StartError;
use super::log_exchange::ExchangeEnd;
use super::shard_lifecycle::{ShardRecovery, ShardSetup};
use super::{check, joining, layout, shard_counts};
use crate::limits;

/// Spawns the broker's components, on operating system threads or in the simulator.
pub(super) trait Spawner {
    /// Starts to serve the admin port, if there is one. `shards` has a channel to each shard, in order.
    fn start_admin(
        &mut self,
        _control: &ControlPlane,
        _shards: Vec<Sender<SnapshotRequest>>,
    ) -> Result<(), StartError> {
        Ok(())
    }

    /// Checks and records to which cluster the data directory belongs, before any shard starts.
    fn confirm_cluster(&self, _config: &BrokerConfig, _cluster_id: &str) -> Result<(), StartError> {
        Ok(())
    }

    /// Starts the control plane.
    fn start_control(&mut self, control: ControlPlane) -> Result<(), StartError>;

    /// Starts the reactor that communicates with the other cluster nodes ([`cluster::run`]).
    fn start_cluster(&mut self, setup: cluster::ClusterSetup) -> Result<(), StartError>;

    /// Starts a shard on its own reactor ([`shard_lifecycle::run`](super::shard_lifecycle::run)).
    fn start_shard(&mut self, setup: ShardSetup) -> Result<(), StartError>;

    /// Reports the progress of the start to health checks.
    fn set_phase(&self, _phase: Phase) {}
}

/// The handle to a started broker's components.
pub(super) struct Started {
    /// The recovery result of each shard.
    pub(super) recovered: Vec<ShardRecovery>,
    /// The client of the control plane.
    #[cfg_attr(not(feature = "simulator"), allow(dead_code))]
    // Only the simulator uses this; real threads are joined through their own handles.
    pub(super) control: ControlClient,
    /// See [`ShardSetup::has_failed_handover`].
    pub(super) has_failed_handover: Arc<AtomicBool>,
    stops: Vec<Sender<()>>,
    disks: Disks,
}

impl Started {
    /// Returns a storage directory that is no longer at its configured path.
    pub(super) fn displaced_dir(&self) -> Option<&Path> {
        self.disks.check_in_place()
    }

    /// Signals every shard to finish in-flight requests, complete writeback and exit.
    pub(super) fn stop_shards(&self) {
        for stop in &self.stops {
            // Sending fails only if the shard has already exited.
            let _ = stop.try_send(());
        }
    }
}

/// The channels through which the startup reactor and the shards synchronize.
struct StartupChannels {
    recovered: Receiver<(ShardId, Result<ShardRecovery, StartError>)>,
    listen: Vec<Sender<()>>,
    listening: Receiver<Result<(), StartError>>,
}

/// Loads the certificates and SASL settings of all listeners, and starts to reload them periodically.
pub(super) fn load_security(config: &BrokerConfig) -> Result<Vec<Arc<ListenerSecurity>>, StartError> {
    let security = ListenerSecurity::for_all_listeners(config).map_err(StartError::Security)?;
    security.iter().try_for_each(ListenerSecurity::spawn_reloader).map_err(StartError::Reactor)?;
    Ok(security)
}

/// Starts a broker and returns once clients can connect at `addresses`, which has one entry per listener. It
/// can run on any reactor, but blocks that reactor while opening the metadata log.
///
/// # Errors
/// Fails if any step of startup fails. Components that were already started then exit on their own.
pub(super) async fn bring_up(
    mut config: BrokerConfig,
    addresses: Vec<Addresses>,
    security: Vec<Arc<ListenerSecurity>>,
    shards: u32,
    open_bucket: OpenBucket,
    spawner: &mut impl Spawner,
) -> Result<Started, StartError> {
    assert!(shards.is_multiple_of(config.disk_count()), "all disks must have equally many shards");
    let definitions = StartupDefinitions::read(&config).map_err(StartError::Definitions)?;
    let mut disks = open_directories(&mut config).await?;
    let dir = config.data_dir().join("metadata");
    let (config, mut control, joined) = if config.cluster.is_some() {
        let (config, control, joined) =
            joining::join(config, &dir, &addresses, &security, shards, |setup| spawner.start_cluster(setup))
                .await?;
        (config, control, Some(joined))
    } else {
        let config = Arc::new(config);
        let loaded =
            layout::load(ControlOptions { config: Arc::clone(&config), dir, shards }, &mut disks).await?;
        (config, ControlPlane::open(loaded)?, None)
    };
    let (client, mut image, shards) = (control.client(), Arc::clone(control.image()), control.shards());
    let ShardSetups { mut setups, stops, scrapes, channels } =
        shard_setups(&config, &disks, &mut control, &addresses, &security, shards, open_bucket)?;
    setups[0].definitions.set(Some(definitions));
    let has_failed_handover = Arc::clone(&setups[0].has_failed_handover);
    spawner.start_admin(&control, scrapes)?;
    spawner.start_control(control)?;
    if let Some(joined) = &joined {
        image = joined.wait_for_registration(&mut setups).await?;
        shard_counts::warn_about_mismatches(&image);
    }
    spawner.confirm_cluster(&config, image.cluster_id())?;
    let catalog = Arc::new(layout::catalog(&image));
    layout::adopt_replacements(&mut disks, &image).await?;
    layout::redistribute_logs(&config, &mut disks, &image, &catalog).await?;
    for setup in setups {
        assert_eq!(setup.image.version(), image.version(), "the catalog must match the shard's image");
        spawner.start_shard(ShardSetup { catalog: Cell::new(Some(Arc::clone(&catalog))), ..setup })?;
    }
    drop(catalog);
    let recovered = channels.wait_until_recovered(shards).await?;
    channels.open_listeners().await?;
    if let Some(joined) = joined {
        joined.cluster.hand_over_listener().await;
    }
    // The import needs the other nodes, which connect to a Kafka listener. The other listeners wait for it.
    if config.amqp.has_startup_definitions() {
        spawner.set_phase(Phase::Importing);
        channels.open_listeners().await?;
    }
    Ok(Started { recovered, control: client, has_failed_handover, stops, disks })
}

/// Opens and locks the node's directories. A `commit.log.dir` that is the data directory is treated as unset.
async fn open_directories(config: &mut BrokerConfig) -> Result<Disks, StartError> {
    check::check_data_origin(config).await?;
    let mut disks =
        Disks::open(&config.data_dirs(), Duration::from_millis(config.store.disk_timeout_ms)).await?;
    config.startup_disks.replacements = disks.replacements();
    for disk in disks.all().iter().filter(|disk| disk.failure().is_some()) {
        config.startup_disks.offline.insert(disk.index);
    }
    if let Some(dir) = config.store.commit_log_dir.take()
        && disks.first().claim_commit_log_dir(Path::new(&dir)).await?
    {
        config.store.commit_log_dir = Some(dir);
    }
    Ok(disks)
}

/// The setup of each shard, and the other ends of its channels.
struct ShardSetups {
    setups: Vec<ShardSetup>,
    stops: Vec<Sender<()>>,
    scrapes: Vec<Sender<SnapshotRequest>>,
    channels: StartupChannels,
}

fn shard_setups(
    config: &Arc<BrokerConfig>,
    disks: &Disks,
    control: &mut ControlPlane,
    addresses: &[Addresses],
    security: &[Arc<ListenerSecurity>],
    count: u32,
    open_bucket: OpenBucket,
) -> Result<ShardSetups, StartError> {
    let (recovered_tx, recovered) = bounded(count as usize);
    let (listening_tx, listening) = bounded(count as usize);
    let (mut setups, mut stops, mut scrapes, mut listen) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    let ids = BrokerIds::new(config.server.listen);
    let listeners = config.kafka_listeners().iter().zip(addresses);
    let brokers: Vec<Brokers> =
        listeners.map(|(listener, bound)| Brokers::new(ids, listener, bound)).collect();
    let listeners = config.listeners.iter().zip(addresses).enumerate();
    let endpoints: BTreeMap<_, _> = listeners
        .filter(|(_, (listener, _))| listener.protocol.service() == Service::RocketMq)
        .map(|(index, (listener, bound))| (index, Endpoint::resolve(listener, bound.shared.port())))
        .collect();
    let dir_listings: Vec<_> = disks.all().iter().map(|_| SharedDirListing::default()).collect();
    let exchange = ExchangeEnd::new(count, config.disk_count());
    let bucket = super::object_storage::open(config, count, open_bucket)?;
    let client_key_hasher = ClientKeyHasher::new(reactor::random_u64());
    let shutdown_barrier = ShutdownBarrier::default();
    let has_failed_handover = Arc::<AtomicBool>::default();
    let node_wide = NodeWide::default();
    let mesh_ends = mesh::shared::<MeshCall>(count, limits::shared_calls_max(count));
    let produce_mesh_ends = mesh::pairwise::<ProduceCall>(count, limits::produce_calls_max(count));
    for (index, (mesh_end, produce_mesh_end)) in (0..count).zip(mesh_ends.into_iter().zip(produce_mesh_ends))
    {
        let (stop_tx, stop) = bounded(1);
        let (listen_tx, listen_rx) = bounded(1);
        let (scrape_tx, snapshot_requests) = bounded(ADMIN_SCRAPES_QUEUED_MAX);
        let disk = config.disk_of(ShardId(index));
        setups.push(ShardSetup {
            index: ShardId(index),
            config: config.clone(),
            disk: Arc::clone(&disks.all()[disk]),
            control: control.client(),
            cluster: None,
            bucket: bucket.clone(),
            backups: None,
            console: None,
            definitions: Cell::new(None),
            image: Arc::clone(control.image()),
            updates: control.subscribe(ShardId(index)).ok_or(StartError::ShardExited)?,
            snapshot_requests,
            produce_mesh_end,
            mesh_end,
            addresses: addresses_of(addresses, ShardId(index)),
            brokers: brokers.clone(),
            endpoints: endpoints.clone(),
            node_wide: node_wide.clone(),
            security: security.to_vec(),
            dir_listing: dir_listings[disk].clone(),
            exchange: Cell::new(Some(exchange.clone())),
            catalog: Cell::new(None),
            client_key_hasher,
            shutdown_barrier: Cell::new(Some(shutdown_barrier.clone())),
            recovered: recovered_tx.clone(),
            listen: listen_rx,
            listening: listening_tx.clone(),
            stop,
            has_failed_handover: Arc::clone(&has_failed_handover),
        });
        stops.push(stop_tx);
        scrapes.push(scrape_tx);
        listen.push(listen_tx);
    }
    Ok(ShardSetups { setups, stops, scrapes, channels: StartupChannels { recovered, listen, listening } })
}

/// Where one shard listens.
fn addresses_of(listeners: &[Addresses], shard: ShardId) -> Vec<(ListenerId, SocketAddr)> {
    let mut addresses = Vec::new();
    for (index, listener) in listeners.iter().enumerate() {
        addresses.extend(listener.for_shard(shard).map(|address| (ListenerId(index), address)));
    }
    addresses
}

impl StartupChannels {
    async fn wait_until_recovered(&self, shards: u32) -> Result<Vec<ShardRecovery>, StartError> {
        let mut results = Vec::with_capacity(shards as usize);
        for _ in 0..shards {
            let (index, result) = self.recovered.recv().await.map_err(|_| StartError::ShardExited)?;
            results.push((index, result?));
        }
        results.sort_by_key(|(index, _)| *index);
        Ok(results.into_iter().map(|(_, recovered)| recovered).collect())
    }

    /// Lets each shard in turn open its next group of listeners.
    async fn open_listeners(&self) -> Result<(), StartError> {
        for listen in &self.listen {
            listen.send(()).await.map_err(|_| StartError::ShardExited)?;
            self.listening.recv().await.map_err(|_| StartError::ShardExited)??;
        }
        Ok(())
    }
}
