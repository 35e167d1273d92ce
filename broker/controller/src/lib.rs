//! The control plane: rare and possibly slow operations, run on one thread with its own tokio runtime.
//!
//! [`LoadedMetadata::open`] opens the metadata log and updates the first image to match the node's startup
//! configuration (cluster id, listeners, shard count). [`ControlPlane::open`] makes that update durable.
//! [`ControlPlane::serve`] then returns a future that serves requests on any executor; the broker runs it on
//! a [`ControlThread`].
//!
//! Shards send requests through a [`ControlClient`] and receive images from [`ControlPlane::subscribe`]. Both
//! use executor-agnostic channels. [`command`] defines what a request is, [`commands`] has one file per
//! command, and `controller` orders them and makes them durable.
#![forbid(unsafe_code)]

mod audit_summary;
pub mod backup_socket;
mod bootstrap_user;
mod capacity;
pub mod cluster;
pub mod command;
pub mod commands;
mod controller;
pub mod disks;
mod elections;
mod jobs;
pub mod limits;
pub mod membership;
pub mod message_loss;
pub mod metadata_log;
pub mod mutation_quota;
pub mod placement;
pub mod protection;
mod published;
mod random;
mod reconciler;
pub mod recovery;
mod registrar;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;

use async_channel::{Receiver, Sender};
use broker_config::BrokerConfig;
use broker_config::ids::{NodeId, ShardId};
use broker_metadata::access::audit;
use broker_metadata::apply::Replay;
use broker_metadata::image::{InconsistentMetadata, LocalContext, MetadataImage, TopicChange};
use broker_metadata::records::{EndpointRecord, Record};
use broker_metadata::session::Session;
use futures_util::future::Either;
use reactor::resource::ClientKey;
use tokio::sync::watch;
use tracing::{info, warn};
use wire::kafka::{ErrorCode, Str};

use command::{Command, CommandError, Mode, Outcomes};
pub use controller::preview;
use controller::{ClusterState, Controller, PendingResponses, Proposal};
use limits::{REQUESTS_MAX, UPDATES_MAX};
use metadata_log::{LogItem, MetadataLog, MetadataLogError};
use mutation_quota::MutationQuota;
pub use published::PublishedState;

/// Options for starting the control plane.
#[derive(Debug, Clone)]
pub struct ControlOptions {
    /// The node's configuration.
    pub config: Arc<BrokerConfig>,
    /// The directory of the metadata log.
    pub dir: PathBuf,
    /// The number of shards. If it differs from the previous run, partitions move between shards, and their
    /// logs must be handed over before any shard serves.
    pub shards: u32,
}

/// A new metadata image for one shard.
///
/// The shard applies `changes` in order, adopts `image`, and then calls [`ImageUpdate::applied`] or drops the
/// update. Clients that wait for the change get their response once every shard has done so.
#[derive(Debug)]
pub struct ImageUpdate {
    /// The new image.
    pub image: Arc<MetadataImage>,
    /// The topic changes since the previous image, in order. A topic can be both created and deleted in one
    /// update.
    pub changes: Arc<[TopicChange]>,
    receipt: Sender<()>,
}

impl ImageUpdate {
    /// Acknowledges that the shard has adopted the image.
    pub fn applied(self) {
        let ImageUpdate { image, changes, receipt } = self;
        // Drop the receipt last, so that the thread waiting for it holds the final references and frees the
        // memory.
        drop((image, changes));
        drop(receipt);
    }
}

/// The reason why the control plane failed to start.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    /// The metadata log cannot be read or written.
    #[error("{0}")]
    Log(#[source] MetadataLogError),
    /// The records in the metadata log are inconsistent.
    #[error("{0}")]
    Inconsistent(#[source] InconsistentMetadata),
    /// The data directory belongs to a different node.
    #[error("the data directory belongs to node {found}, not to node.id={started}")]
    OtherNode {
        /// The node that owns the directory.
        found: NodeId,
        /// The configured node id.
        started: NodeId,
    },
    /// The node's cluster or standalone configuration does not match its data.
    #[error("{0}")]
    Cluster(String),
    /// Spawning a thread or reading random bytes failed.
    #[error("failed to start the control thread: {0}")]
    Io(#[source] io::Error),
}

/// The metadata from the previous run, plus the records that this startup adds. Nothing has been written yet.
#[derive(Debug)]
pub struct LoadedMetadata {
    config: Arc<BrokerConfig>,
    log: MetadataLog,
    image: MetadataImage,
    previous_shards: u32,
    startup_records: Vec<Record>,
}

impl LoadedMetadata {
    /// Opens and replays the metadata log.
    ///
    /// # Errors
    /// Fails if the log is corrupt, the data directory belongs to another node, or an I/O error occurs.
    pub fn open(options: &ControlOptions) -> Result<Self, ControlError> {
        let (log, image) = replay_log(options, |visit| open_log(&options.dir, visit))?;
        let (image, previous_shards, startup_records) = initial_image(options, image)?;
        Ok(Self { config: Arc::clone(&options.config), log, image, previous_shards, startup_records })
    }

    /// Returns whether the shard count has changed, so that partitions move between shards.
    ///
    /// Storage must record this before the change becomes durable: after a crash the shard counts may match
    /// again while the slots do not.
    pub fn is_resharding(&self) -> bool {
        self.previous_shards != 0 && self.previous_shards != self.image.shards()
    }

    /// Reserves disk space for the records that this startup adds.
    ///
    /// # Errors
    /// Fails if the disk is full.
    pub fn reserve_space(&self) -> Result<(), ControlError> {
        self.log.reserve_for(std::slice::from_ref(&self.startup_records)).map_err(ControlError::Log)
    }

    /// Returns the shard count of the previous run, or 0 on the first startup.
    pub fn previous_shards(&self) -> u32 {
        self.previous_shards
    }

    /// Returns the image with this startup's records applied.
    pub fn image(&self) -> &MetadataImage {
        &self.image
    }
}

/// Checks the metadata log as a start does, without changing it. Returns the metadata that is known to be committed, or
/// `None` for a cluster node that has never served.
///
/// # Errors
/// As for [`LoadedMetadata::open`] and [`membership::Membership::start`]. [`ControlError::Log`] can also mean that a
/// running broker replaced the files during the read.
pub fn check_metadata(options: &ControlOptions) -> Result<Option<MetadataImage>, ControlError> {
    if options.config.cluster.is_some() {
        return membership::check(&options.config, &options.dir);
    }
    let ((), image) =
        replay_log(options, |visit| MetadataLog::visit(&options.dir, visit).map_err(ControlError::Log))?;
    Ok(Some(initial_image(options, image)?.0))
}

fn open_log(dir: &std::path::Path, mut visit: impl FnMut(LogItem)) -> Result<MetadataLog, ControlError> {
    let opened = MetadataLog::open_with(dir, &mut |item| {
        if let LogItem::TornTail(bytes) = item {
            warn!(bytes, "truncated a torn write at the end of the metadata log");
        }
        visit(item);
    });
    opened.map_err(ControlError::Log)
}

/// Opens a standalone node's log and builds its image. The decoded records are not kept, because together they
/// take more memory than the image.
fn replay_log<Log>(
    options: &ControlOptions,
    open: impl FnOnce(&mut dyn FnMut(LogItem)) -> Result<Log, ControlError>,
) -> Result<(Log, MetadataImage), ControlError> {
    let config = &options.config;
    let local = LocalContext { node: NodeId(config.server.node_id), settings: Arc::clone(&config.settings) };
    let mut image = MetadataImage::empty(local).map_err(ControlError::Inconsistent)?;
    let (mut replay, mut result, mut is_member) = (Replay::new(&mut image), Ok(()), false);
    let log = open(&mut |item| match item {
        LogItem::Snapshot(batch) | LogItem::Batch(batch) => {
            is_member |= batch.iter().any(|record| matches!(record, Record::Local(_)));
            if result.is_ok() {
                result = replay.apply(&batch);
            }
        }
        LogItem::SnapshotEnd(version) => replay.set_version(version),
        LogItem::TornTail(_) => {}
    })?;
    if is_member {
        return Err(membership::cluster_data_dir_error(config));
    }
    result.and_then(|()| replay.finish()).map_err(ControlError::Inconsistent)?;
    Ok((log, image))
}

/// The control plane, opened but not yet serving.
#[derive(Debug)]
pub struct ControlPlane {
    client: ControlClient,
    image: Arc<MetadataImage>,
    previous_shards: u32,
    updates: Vec<Option<Receiver<ImageUpdate>>>,
    controller: Controller,
    in_cluster: Option<Box<ClusterState>>,
    requests: Receiver<Proposal>,
    publications: watch::Receiver<PublishedState>,
}

/// Logs the dynamic broker settings, so that an operator who edits the configuration file knows why that has
/// no effect.
fn log_dynamic_settings(image: &MetadataImage, node: NodeId) {
    let changed = [Some(node), None].into_iter().filter_map(|scope| image.broker_overrides(scope));
    let names: BTreeSet<&str> = changed.flat_map(|overrides| overrides.keys().map(String::as_str)).collect();
    if !names.is_empty() {
        let settings = names.into_iter().collect::<Vec<_>>().join(", ");
        info!(%settings, "dynamic broker settings override the static configuration");
    }
}

impl ControlPlane {
    /// Persists the records that this startup adds.
    ///
    /// # Errors
    /// Fails if the metadata log cannot be written.
    pub fn open(loaded: LoadedMetadata) -> Result<Self, ControlError> {
        let LoadedMetadata { config, mut log, image, previous_shards, startup_records } = loaded;
        if !startup_records.is_empty() {
            log.append(&[startup_records]).map_err(ControlError::Log)?;
        }
        let shards = image.shards();
        Ok(Self { previous_shards, ..Self::new(config, log, Arc::new(image), shards) })
    }

    fn new(config: Arc<BrokerConfig>, log: MetadataLog, image: Arc<MetadataImage>, shard_count: u32) -> Self {
        info!(
            cluster = image.cluster_id().as_str(),
            version = image.version(),
            topics = image.topic_count(),
            partitions = image.partition_count(),
            "metadata loaded"
        );
        log_dynamic_settings(&image, NodeId(config.server.node_id));
        let (shards, updates): (Vec<_>, Vec<_>) =
            (0..shard_count).map(|_| async_channel::bounded(UPDATES_MAX.count())).unzip();
        let (client, requests) = async_channel::bounded(REQUESTS_MAX);
        let (published, publications) = watch::channel(PublishedState {
            config: Arc::clone(&config),
            image: Arc::clone(&image),
            log_failed: false,
        });
        let controller = Controller {
            config,
            log,
            image: Arc::clone(&image),
            shards,
            published,
            pending: PendingResponses::default(),
        };
        Self {
            in_cluster: None,
            client: ControlClient {
                requests: client,
                client_key: ClientKey::UNKNOWN,
                session: Session::INTERNAL,
                mutation_quota: None,
            },
            image,
            previous_shards: shard_count,
            updates: updates.into_iter().map(Some).collect(),
            controller,
            requests,
            publications,
        }
    }

    /// Returns the image that shards start with. Updates follow from there.
    pub fn image(&self) -> &Arc<MetadataImage> {
        &self.image
    }

    /// Returns the shard count of the previous run, or 0 on the first startup. If it differs from the current
    /// count, partitions have moved between shards.
    pub fn previous_shards(&self) -> u32 {
        self.previous_shards
    }

    /// Returns the current shard count.
    pub fn shards(&self) -> u32 {
        self.updates.len() as u32
    }

    /// Returns a client, which can be cloned and used on any thread.
    pub fn client(&self) -> ControlClient {
        self.client.clone()
    }

    /// Takes the receiver of a shard's image updates. Returns `None` if it was already taken or the shard
    /// does not exist.
    pub fn subscribe(&mut self, shard: ShardId) -> Option<Receiver<ImageUpdate>> {
        self.updates.get_mut(shard.index()).and_then(Option::take)
    }

    /// Returns a receiver of the controller's latest state. It is closed when the control plane stops.
    pub fn published_state(&self) -> watch::Receiver<PublishedState> {
        self.publications.clone()
    }

    /// Serves requests until [`ControlClient::close`], then waits until the shards have applied their images
    /// or dropped their receivers.
    ///
    /// The future runs on any executor, but blocks its thread while syncing the metadata log.
    pub fn serve(self) -> impl Future<Output = ()> + Send + 'static {
        match self.in_cluster {
            None => Either::Left(self.controller.run(self.requests)),
            Some(in_cluster) => Either::Right(in_cluster.run(self.controller, self.requests)),
        }
    }
}

/// The control plane running on its own thread with a tokio runtime.
#[derive(Debug)]
pub struct ControlThread {
    client: ControlClient,
    thread: JoinHandle<()>,
}

impl ControlThread {
    /// Starts the control thread.
    ///
    /// # Errors
    /// Fails if the thread or its runtime cannot be created.
    pub fn start(control: ControlPlane) -> Result<Self, ControlError> {
        let client = control.client();
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(ControlError::Io)?;
        let thread = std::thread::Builder::new()
            .name("control".to_owned())
            .spawn(move || {
                // In a cluster, failovers wait for this thread, and the node is fenced if it falls behind.
                if control.in_cluster.is_none() {
                    reactor::process::lower_thread_priority();
                }
                runtime.spawn(audit::flush_periodically(tokio::time::sleep, tokio::task::yield_now));
                runtime.block_on(control.serve());
                runtime.block_on(audit::flush_period(tokio::task::yield_now));
            })
            .map_err(ControlError::Io)?;
        Ok(Self { client, thread })
    }

    /// Returns a client, which can be cloned and used on any thread.
    pub fn client(&self) -> ControlClient {
        self.client.clone()
    }

    /// Completes the pending requests and joins the thread. Shards must keep applying images or drop their
    /// receivers.
    pub fn stop(self) {
        self.client.close();
        if self.thread.join().is_err() {
            warn!(thread = "control", "the control thread panicked");
        }
    }
}

/// A handle for submitting commands to the control plane from any thread or executor.
#[derive(Debug, Clone)]
pub struct ControlClient {
    requests: Sender<Proposal>,
    client_key: ClientKey,
    session: Session,
    mutation_quota: Option<Arc<MutationQuota>>,
}

impl ControlClient {
    /// Returns a client whose commands are authorized and fairly scheduled on behalf of this Kafka client. By
    /// default, commands are the broker's own.
    #[must_use]
    pub fn on_behalf_of(&self, client_key: ClientKey, session: &Session) -> ControlClient {
        ControlClient {
            requests: self.requests.clone(),
            client_key,
            session: session.clone(),
            mutation_quota: None,
        }
    }

    /// Returns a client whose partition creations and deletions are subject to `quota`.
    #[must_use]
    pub fn with_mutation_quota(self, quota: Option<Arc<MutationQuota>>) -> ControlClient {
        ControlClient { mutation_quota: quota, ..self }
    }

    /// Executes commands in order. Returns the outcome of each once the changes are committed and applied by
    /// every shard.
    ///
    /// # Errors
    /// Fails if the control plane is stopping.
    pub async fn propose<C: Command>(
        &self,
        commands: Vec<C>,
        mode: Mode,
    ) -> Result<Outcomes<C::Response>, CommandError> {
        let stopping = || {
            CommandError::new(
                ErrorCode::BrokerNotAvailable,
                "The broker is shutting down and accepts no more changes.",
            )
        };
        let (proposal, response) =
            Proposal::new(commands, mode, self.client_key, self.session.clone(), self.mutation_quota.clone());
        self.requests.send(proposal).await.map_err(|_| stopping())?;
        response.recv().await.map_err(|_| stopping())
    }

    /// Stops accepting commands from all clones of this client. Commands that were already submitted still
    /// complete.
    pub fn close(&self) {
        self.requests.close();
    }
}

/// Applies this startup's records. Returns the image, the previous shard count and those records.
fn initial_image(
    options: &ControlOptions,
    mut image: MetadataImage,
) -> Result<(MetadataImage, u32, Vec<Record>), ControlError> {
    let node = NodeId(options.config.server.node_id);
    if image.nodes().len() > 0 && image.node(node).is_none() {
        let found = image.nodes().next().map_or(node, |other| other.id);
        return Err(ControlError::OtherNode { found, started: node });
    }
    let previous_shards = image.shards();
    let wanted = options.shards;
    let mut startup_records = node_records(&options.config, &image)?;
    if previous_shards != wanted {
        if previous_shards != 0 {
            warn!(before = previous_shards, now = wanted, "shard count changed; redistributing partitions");
        }
        if options.config.disk_count() == 1 {
            startup_records.extend(placement::reshard_records(&image, wanted));
        } else {
            // Renumbering the slots would assign replicas to other disks.
            startup_records.push(Record::Shards { node: node.0, count: wanted });
        }
    }
    if !startup_records.iter().any(|record| matches!(record, Record::Slot { .. })) {
        startup_records.extend(placement::direct_listener_records(&image, &options.config));
    }
    startup_records.extend(placement::rebalance_records(&image, options.config.disk_count()));
    startup_records.extend(disks::startup_record(&options.config, &image));
    if image.topics_unordered().any(|topic| topic.config.is_in_memory()) {
        // As in the registration of a cluster node, this record gives the memory partitions new offsets.
        startup_records.push(Record::Liveness { node: node.0, is_live: true });
    }
    startup_records.extend(commands::messaging::transient_removals(&image));
    if !startup_records.is_empty() {
        image = image.apply(&startup_records).map_err(ControlError::Inconsistent)?.image;
    }
    // Refresh the topics once, however often the broker configuration changed during replay.
    let image = image.refresh_topic_configs(usize::MAX).image;
    Ok((image, previous_shards, startup_records))
}

/// Returns the records that bring the image up to date with the node's startup configuration.
fn node_records(config: &BrokerConfig, image: &MetadataImage) -> Result<Vec<Record>, ControlError> {
    // A standalone node has no peers to wait for.
    let version = config.server.supported_version();
    let mut startup_records =
        Vec::from_iter((image.cluster_version() < version).then_some(Record::Version { version }));
    if image.cluster_id().is_empty() {
        let id = random::uuid().map_err(ControlError::Io)?;
        startup_records.push(Record::Cluster { id: id.to_string() });
    }
    let endpoints: Vec<_> = config
        .kafka_listeners()
        .iter()
        .map(|listener| EndpointRecord {
            listener: listener.name.clone(),
            host: listener.advertised_host.clone(),
            port: listener.advertised_port,
        })
        .collect();
    let node = NodeId(config.server.node_id);
    let rack = config.server.rack.clone();
    let is_unchanged = image.node(node).is_some_and(|existing| {
        existing.rack.as_ref().map(Str::as_str) == rack.as_deref() && existing.endpoints == endpoints
    });
    if !is_unchanged {
        startup_records.push(Record::Node { node: node.0, rack, endpoints });
    }
    startup_records.extend(bootstrap_user::records(config, image).map_err(ControlError::Io)?);
    startup_records.extend(bootstrap_user::migration_records(config, image));
    Ok(startup_records)
}
