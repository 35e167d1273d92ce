//! Starts and stops a broker: its data directory, its control thread, and one shard per core.
//!
//! Startup reserves the ports, locks the data directory, loads the metadata and recovers every shard. The listeners open only
//! after all shards have recovered, so clients never see a partly started broker ([`bring_up()`]).
//!
//! Shutdown closes the listeners, finishes in-flight requests, completes writeback and a checkpoint, and
//! stops the control thread. The process may also exit at any time without these steps; recovery then replays
//! the commit log.

mod async_marker;
mod background_rates;
mod backups;
mod balancer;
mod bring_up;
mod check;
mod directories;
pub mod disk_commands;
mod disk_watchdog;
pub mod error;
pub(crate) mod io_backend;
mod joining;
mod known_data;
mod layout;
mod log_exchange;
mod moves;
mod object_storage;
mod observe;
mod offset_reservations;
mod pooled_budgets;
mod producer_expiry;
mod replicas;
mod shard_counts;
mod shard_lifecycle;
#[cfg(feature = "simulator")]
pub mod simulated;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use broker_admin::{AdminPort, AdminThread, Console, ConsoleClient, Phase};
use broker_bucket::OpenBucket;
use broker_config::BrokerConfig;
use broker_config::broker_ids::IDS_PER_NODE;
use broker_config::listener::{Addresses, Listener, ListenerId, Service, find_conflict};
use broker_config::server::ListenMode;
use broker_controller::{ControlPlane, ControlThread};
use broker_management::StartupDefinitions;
use broker_metrics::SnapshotRequest;
use broker_security::auth::listener_security::ListenerSecurity;
use reactor::{Builder, JoinHandle, Priority};
use storage::Disk;

use crate::limits;
use crate::machine::{Machine, ShardAffinity, shard_count, usable_cores};
use bring_up::{Spawner, Started, bring_up, load_security};
use disk_watchdog::Heartbeat;
use error::StartError;
pub use shard_lifecycle::ShardRecovery;
use shard_lifecycle::ShardSetup;

/// A running broker. Dropping it without calling [`Broker::stop`] is equivalent to a crash.
pub struct Broker {
    started: Started,
    threads: SystemThreads,
    /// The bound addresses of each listener.
    pub addresses: Vec<Addresses>,
    /// The bound address of the admin port, or `None` if it is disabled.
    pub admin_address: Option<SocketAddr>,
    /// Whether the data directory was initialized by this start.
    pub is_new: bool,
}

impl Broker {
    /// Adapts the configuration to the kernel and the file systems, and returns warnings about settings that exceed
    /// this machine's resources or that secure listeners less than the operator may expect. It changes no files.
    ///
    /// # Errors
    /// Fails if the I/O backend, a directory or a security setting is unusable.
    pub fn prepare(config: &mut BrokerConfig) -> Result<Vec<String>, StartError> {
        reactor::process::set_shard_count(shard_count(config));
        let mut warnings = Vec::from_iter(io_backend::select(config)?);
        warnings.extend(directories::prepare_all(config)?);
        warnings.extend(check::warnings(config, shard_count(config)));
        let security = ListenerSecurity::for_all_listeners(config).map_err(StartError::Security)?;
        warnings.extend(security.iter().flat_map(|listener| listener.warnings.clone()));
        Ok(warnings)
    }

    /// Starts the broker with a [prepared](Self::prepare) configuration, and returns once clients can connect.
    pub fn start(config: BrokerConfig, open_bucket: OpenBucket) -> Result<Broker, StartError> {
        // Wait for a port only if a killed predecessor may still hold it. A new data directory has no
        // predecessor, unless it replaces the disk of a cluster node.
        let used_before = config.data_dir().join("format").exists();
        let timeout = Duration::from_secs(if used_before || config.cluster.is_some() {
            limits::ADDRESS_WAIT_SECONDS
        } else {
            0
        });
        let shards = shard_count(&config);
        let mut addresses = all_addresses(&config, shards)?;
        // The reservations last until this function returns, when the shards listen on all addresses.
        let _reservations = check::reserve_addresses(&config, &mut addresses, timeout)?;
        let admin =
            config.admin_address.map(|address| check::wait_for_admin(address, timeout)).transpose()?;
        let security = load_security(&config)?;
        let admin = admin.map(|port| port.with_tls(security.get(config.listeners.len()).cloned()));
        let console = Console::new(&config, &addresses, &security).map_err(StartError::Security)?;
        let mut admin = admin.map(|port| port.with_console(console).with_series_limits(&config.operation));
        let (dirs, is_standalone) = (config.data_dirs(), config.cluster.is_none());
        if let Some(port) = admin.as_mut().filter(|_| !is_standalone) {
            port.serve_while_joining()
                .map_err(|error| StartError::Admin { address: port.address(), error })?;
        }
        let reserve_bytes = config.store.free_bytes_min;
        let admin_address = admin.as_ref().map(AdminPort::address);
        let spin = Duration::from_micros(config.server.idle_spin_us);
        let cpus = Machine::detect().affinities(&config);
        let mut threads = SystemThreads {
            cpus,
            spin,
            shards: Vec::new(),
            console: admin.as_ref().and_then(AdminPort::console_client),
            admin_port: admin,
            admin: None,
            control: None,
            backups: Vec::new(),
            heartbeats: Vec::new(),
        };
        let result = Builder::new("start").run(move || async move {
            let up = bring_up(config, addresses.clone(), security, shards, open_bucket, &mut threads).await?;
            threads.set_phase(Phase::Serving);
            backups::listen(
                dirs,
                reserve_bytes,
                Some(std::mem::take(&mut threads.backups)).filter(|_| is_standalone),
            );
            Ok(Broker { started: up, threads, addresses, admin_address, is_new: !used_before })
        });
        result.map_err(StartError::Reactor)?
    }

    /// Runs the checks of [`Broker::start`] that need no changes on disk, and returns any warnings. It does
    /// not disturb a running broker that uses the same directories and addresses.
    pub fn check(config: &BrokerConfig, open_bucket: OpenBucket) -> Result<Vec<String>, StartError> {
        let addresses = all_addresses(config, shard_count(config))?;
        let taken = check::addresses_in_use(config, &addresses)?;
        let security = ListenerSecurity::for_all_listeners(config).map_err(StartError::Security)?;
        Console::new(config, &addresses, &security).map_err(StartError::Security)?;
        StartupDefinitions::read(config).map_err(StartError::Definitions)?;
        let inspect = || check::check_contents(Arc::new(config.clone()));
        let check::Contents { holder, mut warnings } =
            Builder::new("check").run(inspect).map_err(StartError::Reactor)??;
        object_storage::open(config, 1, open_bucket)?;
        let taken: Vec<String> = taken.iter().map(ToString::to_string).collect();
        match holder {
            Some(holder) => {
                let dir = config.data_dir().display();
                warnings.push(format!(
                    "{dir} is in use by {holder}, which can keep running; its log files and whether the ports are \
                     free were not checked"
                ));
            }
            None if !taken.is_empty() => warnings.push(format!(
                "another process is listening on {}; unless this broker is to replace it, choose another address",
                taken.join(" and ")
            )),
            None => {}
        }
        Ok(warnings)
    }

    /// Returns each shard's recovery report and sync method.
    pub fn recovered(&self) -> &[ShardRecovery] {
        &self.started.recovered
    }

    /// Returns a storage directory whose path now resolves to a different directory, because it was moved or
    /// mounted over. The broker keeps using the original, but a restart would not find it. This covers the first
    /// disk. Any other disk goes offline instead.
    pub fn displaced_dir(&self) -> Option<&Path> {
        self.started.displaced_dir()
    }

    /// On a node with several disks, returns the data directory of a shard that has not run for `timeout`. Time is
    /// counted in calls, one per `interval`, so that a paused process does not blame its disks.
    pub fn blocked_dir(&self, interval: Duration, timeout: Duration) -> Option<&Path> {
        let blocked =
            self.threads.heartbeats.iter().find(|(heartbeat, _)| interval * heartbeat.check() > timeout);
        blocked.map(|(_, disk)| disk.path.as_path())
    }

    /// Finishes in-flight requests, completes writeback and a checkpoint, and waits for all threads to exit.
    /// Returns `false` if a cluster node could not finish its handover.
    pub fn stop(self) -> bool {
        self.threads.set_phase(Phase::Stopping);
        self.started.stop_shards();
        for shard in self.threads.shards {
            if let Err(error) = shard.join() {
                tracing::error!(%error, "shard did not shut down cleanly");
            }
        }
        if let Some(control) = self.threads.control {
            control.stop();
        }
        if let Some(admin) = self.threads.admin {
            admin.join();
        }
        !self.started.has_failed_handover.load(std::sync::atomic::Ordering::SeqCst)
    }
}

/// Computes the addresses of all listeners, and checks that they conflict neither with each other nor with
/// the admin port.
fn all_addresses(config: &BrokerConfig, shards: u32) -> Result<Vec<Addresses>, StartError> {
    let addresses_for = |listener: &Listener| listener_addresses(config, listener, listener.address, shards);
    let mut all = config.listeners.iter().map(addresses_for).collect::<Result<Vec<_>, _>>()?;
    let admin = config.admin_address.map(|shared| Addresses { shared, per_shard: Vec::new() });
    all.extend(admin);
    if let Some((one, other, address)) = find_conflict(&all) {
        let listener = |id: ListenerId| config.listeners.get(id.0);
        let name =
            |id| listener(id).map_or_else(|| "admin.listener".to_owned(), |listener| listener.name.clone());
        return Err(StartError::AddressConflict { listeners: [name(one), name(other)], address });
    }
    all.truncate(config.listeners.len());
    Ok(all)
}

/// Computes the per-shard addresses of a listener whose shared address is `shared`.
fn listener_addresses(
    config: &BrokerConfig,
    listener: &Listener,
    shared: SocketAddr,
    shards: u32,
) -> Result<Addresses, StartError> {
    // Only Kafka clients can be directed to the port of a shard.
    let is_kafka = listener.protocol.service() == Service::Kafka;
    let mode = if is_kafka { config.server.listen } else { ListenMode::Shared };
    let no_port = || StartError::NoPorts { shared, shards };
    let advertised = SocketAddr::new(shared.ip(), listener.advertised_port);
    Addresses::new(advertised, mode, shards).ok_or_else(no_port)?;
    if mode == ListenMode::Direct && shards > IDS_PER_NODE {
        return Err(no_port());
    }
    Addresses::new(shared, mode, shards).ok_or_else(no_port)
}

/// Runs the broker's components on operating system threads.
struct SystemThreads {
    /// The CPUs that shards are pinned to, assigned round-robin. Empty if pinning is disabled.
    cpus: Vec<ShardAffinity>,
    /// How long an idle shard busy-polls before it sleeps.
    spin: Duration,
    shards: Vec<JoinHandle<()>>,
    /// The admin port, until its thread starts.
    admin_port: Option<AdminPort>,
    admin: Option<AdminThread>,
    console: Option<ConsoleClient>,
    control: Option<ControlThread>,
    /// The channel for backup requests to each shard.
    backups: Vec<async_channel::Sender<backups::BackupBarrier>>,
    /// The heartbeat and the disk of each shard, if the node has several disks.
    heartbeats: Vec<(Heartbeat, Arc<Disk>)>,
}

impl Spawner for SystemThreads {
    fn confirm_cluster(&self, config: &BrokerConfig, cluster_id: &str) -> Result<(), StartError> {
        known_data::Marker::find(config).map_or(Ok(()), |marker| marker.confirm(cluster_id))
    }

    fn set_phase(&self, phase: Phase) {
        if let Some(admin) = &self.admin {
            admin.set_phase(phase);
        }
    }

    fn start_admin(
        &mut self,
        control: &ControlPlane,
        shards: Vec<async_channel::Sender<SnapshotRequest>>,
    ) -> Result<(), StartError> {
        let started = self.admin_port.take().map(|port| port.start(control, shards));
        self.admin = started.transpose().map_err(StartError::Reactor)?;
        Ok(())
    }

    fn start_control(&mut self, control: ControlPlane) -> Result<(), StartError> {
        self.control = Some(ControlThread::start(control)?);
        Ok(())
    }

    fn start_cluster(&mut self, setup: broker_controller::cluster::ClusterSetup) -> Result<(), StartError> {
        // The thread exits with the control thread and needs no cleanup, so its handle is dropped.
        Builder::new("cluster")
            .spawn(move || broker_controller::cluster::run(setup))
            .map(drop)
            .map_err(StartError::Reactor)
    }

    fn start_shard(&mut self, mut setup: ShardSetup) -> Result<(), StartError> {
        let (sender, receiver) = async_channel::bounded(1);
        self.backups.push(sender);
        setup.backups = Some(receiver);
        setup.console.clone_from(&self.console);
        let index = setup.index.0;
        let ShardAffinity { cpu, worker_cpus } =
            self.cpus.iter().cycle().nth(index as usize).cloned().unwrap_or_default();
        let builder =
            Builder::new(format!("shard-{index}")).spin(self.spin).cpu(cpu).worker_cpus(worker_cpus);
        let heartbeat = (setup.config.disk_count() > 1).then(Heartbeat::default);
        self.heartbeats.extend(heartbeat.clone().map(|heartbeat| (heartbeat, Arc::clone(&setup.disk))));
        let run = move || async move {
            let _heartbeat =
                heartbeat.map(|heartbeat| reactor::spawn(Priority::Latency, "heartbeat", heartbeat.run()));
            Box::pin(shard_lifecycle::run(setup)).await;
        };
        self.shards.push(builder.spawn(run).map_err(StartError::Reactor)?);
        Ok(())
    }
}
