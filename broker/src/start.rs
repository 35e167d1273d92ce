//! Composes a broker: data folder, control thread, one pinned shard per core, and their end.
//!
//! Order at start: lock the data folder; load metadata; recover every shard; only when all have recovered do the
//! listeners open, so no client meets half a broker ([`bring_up`]). Order at stop: close the listeners; answer what is
//! in flight; write back and checkpoint; stop the control thread. Leaving without all this is allowed at any moment:
//! recovery then replays the commit log.

mod backups;
mod bring_up;
mod check;
pub mod error;
mod joining;
mod layout;
mod observe;
mod on_shard;
mod producer_expiry;
mod replicas;
#[cfg(feature = "simulator")]
pub mod simulated;

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use reactor::{Builder, JoinHandle};

use crate::auth::gate::Gate;
use crate::config::BrokerConfig;
use crate::config::broker_ids::IDS_PER_NODE;
use crate::config::listener::{Addresses, Listener, ListenerId, overlap};
use crate::config::server::ListenMode;
use crate::control::admin::{AdminPort, Console, Phase};
use crate::control::{Control, ControlThread};
use crate::limits;
use crate::net::listener;
use bring_up::{Threads, Up, bring_up};
use error::StartError;
pub use on_shard::Recovered;
use on_shard::ShardSetup;

/// A running broker. Dropping it without [`Broker::stop`] leaves as a crash would.
pub struct Broker {
    up: Up,
    threads: SystemThreads,
    /// Where clients connect, by listener.
    pub addresses: Vec<Addresses>,
    /// Where metrics and health are served, if anywhere.
    pub admin_address: Option<SocketAddr>,
    /// The data folder was empty.
    pub is_new: bool,
}

impl Broker {
    /// Starts everything and returns when clients can connect.
    pub fn start(config: BrokerConfig) -> Result<Broker, StartError> {
        // Nobody was killed on a new folder, unless it replaces that of a node: whoever has the port is somebody else.
        let used_before = config.data_dir().join("format").exists();
        let patience = Duration::from_secs(if used_before || config.cluster.is_some() {
            limits::ADDRESS_WAIT_SECONDS
        } else {
            0
        });
        let shards = shards(&config);
        let addresses = all_addresses(&config, shards)?;
        check::folders(&config)?;
        let addresses = listener::reserve(&addresses, patience)
            .map_err(|(address, error)| StartError::Listen { address, error })?;
        let admin =
            config.admin_address.map(|address| check::wait_for_admin(address, patience)).transpose()?;
        let console = Console::new(&config, &addresses).map_err(StartError::Security)?;
        let mut admin = admin.map(|port| port.showing(console, config.operation.lag_series_max as usize));
        let (folder, is_alone) = (config.data_dir().to_path_buf(), config.cluster.is_none());
        if let Some(port) = admin.as_mut().filter(|_| !is_alone) {
            port.tell_of_joining().map_err(|error| StartError::Admin { address: port.address(), error })?;
        }
        let reserve_bytes = config.store.free_bytes_min;
        let admin_address = admin.as_ref().map(AdminPort::address);
        let (pin, spin) = (config.server.pin_cores, Duration::from_micros(config.server.idle_spin_us));
        let cpus = if pin { reactor::allowed_cpus() } else { Vec::new() };
        let mut threads =
            SystemThreads { cpus, spin, shards: Vec::new(), admin, control: None, backups: Vec::new() };
        let started = Builder::new("start").run(move || async move {
            let up = bring_up(config, addresses.clone(), shards, &mut threads).await?;
            threads.set_phase(Phase::Serving);
            backups::listen(
                &folder,
                reserve_bytes,
                Some(std::mem::take(&mut threads.backups)).filter(|_| is_alone),
            );
            Ok(Broker { up, threads, addresses, admin_address, is_new: !used_before })
        });
        started.map_err(StartError::Reactor)?
    }

    /// What [`Broker::start`] would be refused for, as far as that can be known without changing anything; else what somebody
    /// should hear before it, one sentence each. A broker that uses the same folders and addresses goes on.
    pub fn check(config: &BrokerConfig) -> Result<Vec<String>, StartError> {
        let addresses = all_addresses(config, shards(config))?;
        check::folders(config)?;
        Gate::all(config).map_err(StartError::Security)?;
        let mut remarks = Self::doubts(config);
        let copy = config.clone();
        let look = move || async move {
            Ok::<_, StartError>((
                check::contents(&copy).await?,
                storage::has_older_format(copy.data_dir()).await?,
            ))
        };
        let (holder, is_older) = Builder::new("check").run(look).map_err(StartError::Reactor)??;
        if is_older {
            let (folder, format) = (config.data_dir().display(), storage::FORMAT_VERSION);
            remarks.push(format!("a start gives {folder} data format {format}, which the version before refuses: make a backup first"));
        }
        Console::new(config, &addresses).map_err(StartError::Security)?;
        let taken = check::addresses(&addresses, config.admin_address)?;
        let taken: Vec<String> = taken.iter().map(ToString::to_string).collect();
        match holder {
            Some(holder) => {
                let folder = config.data_dir().display();
                remarks.push(format!("{holder} uses {folder} now: end it before this broker starts"));
            }
            None if !taken.is_empty() => remarks.push(format!(
                "another process has {} now: end it before this broker starts, or choose another address",
                taken.join(" and ")
            )),
            None => {}
        }
        Ok(remarks)
    }

    /// What somebody should hear who asks more than this machine has, or less of clients than he may think; one sentence each.
    pub fn doubts(config: &BrokerConfig) -> Vec<String> {
        let gates = Gate::all(config).unwrap_or_default();
        check::doubts(config, shards(config))
            .into_iter()
            .chain(gates.iter().flat_map(|gate| gate.doubts.clone()))
            .collect()
    }

    /// What recovery found and how commits are made durable, by shard.
    pub fn recovered(&self) -> &[Recovered] {
        &self.up.recovered
    }

    /// A folder of this broker whose path leads to another one by now: a disk was mounted over it, or it was moved. The broker goes
    /// on in its own, but no start will find that.
    pub fn displaced(&self) -> Option<&Path> {
        self.up.displaced()
    }

    /// Answers what is in flight, writes back, checkpoints, and returns when all threads have ended.
    pub fn stop(self) {
        self.threads.set_phase(Phase::Stopping);
        self.up.stop_shards();
        for shard in self.threads.shards {
            if let Err(error) = shard.join() {
                tracing::error!(%error, "a shard did not end as it should");
            }
        }
        if let Some(control) = self.threads.control {
            control.stop();
        }
    }
}

fn shards(config: &BrokerConfig) -> u32 {
    config.server.cores.unwrap_or_else(available_cores)
}

/// What all listeners of a node need, beside each other and beside the admin port.
fn all_addresses(config: &BrokerConfig, shards: u32) -> Result<Vec<Addresses>, StartError> {
    let of = |listener: &Listener| addresses(config, listener, listener.address, shards);
    let mut all = config.listeners.iter().map(of).collect::<Result<Vec<_>, _>>()?;
    let admin = config.admin_address.map(|shared| Addresses { shared, of_shards: Vec::new() });
    all.extend(admin);
    if let Some((one, other, address)) = overlap(&all) {
        let listener = |id: ListenerId| config.listeners.get(id.0);
        let name =
            |id| listener(id).map_or_else(|| "admin.listener".to_owned(), |listener| listener.name.clone());
        return Err(StartError::Overlap { listeners: [name(one), name(other)], address });
    }
    all.truncate(config.listeners.len());
    Ok(all)
}

/// Where the shards of a node listen when one of its listeners is at `shared`.
fn addresses(
    config: &BrokerConfig,
    listener: &Listener,
    shared: SocketAddr,
    shards: u32,
) -> Result<Addresses, StartError> {
    let mode = config.server.listen;
    let no_port = || StartError::NoPorts { shared, shards };
    let advertised = SocketAddr::new(shared.ip(), listener.advertised_port);
    Addresses::new(advertised, mode, shards).ok_or_else(no_port)?;
    if mode == ListenMode::Direct && shards > IDS_PER_NODE {
        return Err(no_port());
    }
    Addresses::new(shared, mode, shards).ok_or_else(no_port)
}

/// Cores that this process may run on.
fn available_cores() -> u32 {
    std::thread::available_parallelism().map_or(1, |cores| cores.get() as u32)
}

/// The threads of this process.
struct SystemThreads {
    /// The cores that shards are pinned to, in turn; none: they are not.
    cpus: Vec<usize>,
    /// How long an idle shard looks for work before it sleeps.
    spin: Duration,
    shards: Vec<JoinHandle<()>>,
    /// Until the control thread has it.
    admin: Option<AdminPort>,
    control: Option<ControlThread>,
    /// To each shard.
    backups: Vec<async_channel::Sender<backups::Hold>>,
}

impl SystemThreads {
    fn set_phase(&self, phase: Phase) {
        if let Some(control) = &self.control {
            control.phase().set(phase);
        }
    }
}

impl Threads for SystemThreads {
    fn check_free(&self, addresses: &[Addresses]) -> Result<(), StartError> {
        let free = listener::reserve(addresses, Duration::ZERO);
        free.map(drop).map_err(|(address, error)| StartError::Listen { address, error })
    }

    fn start_control(&mut self, control: Control) -> Result<(), StartError> {
        self.control = Some(ControlThread::start(control, self.admin.take())?);
        Ok(())
    }

    fn start_cluster(&mut self, setup: crate::cluster::Setup) -> Result<(), StartError> {
        // It ends with the control thread, and has nothing to finish.
        Builder::new("cluster")
            .spawn(move || crate::cluster::run(setup))
            .map(drop)
            .map_err(StartError::Reactor)
    }

    fn start_shard(&mut self, mut setup: ShardSetup) -> Result<(), StartError> {
        let (wanted, holds) = async_channel::bounded(1);
        self.backups.push(wanted);
        setup.backups = Some(holds);
        let index = setup.index.0;
        let builder = Builder::new(format!("shard-{index}"))
            .spin(self.spin)
            .cpu((!self.cpus.is_empty()).then(|| self.cpus[index as usize % self.cpus.len()]));
        self.shards.push(builder.spawn(move || on_shard::run(setup)).map_err(StartError::Reactor)?);
        Ok(())
    }
}
