//! Runs the unmodified broker code on the simulated reactors of one machine. Only tests enable the
//! `simulator` feature.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::{Rc, Weak};

use broker_bucket::SimulatedStore;
use broker_controller::ControlPlane;
use broker_features::Features;
use broker_server::context::Context;
use reactor::sync::Notify;

use super::bring_up::{Spawner, Started, bring_up, load_security};
use super::error::StartError;
use super::shard_lifecycle::{self, ShardRecovery, ShardSetup};
use broker_config::BrokerConfig;
pub use broker_controller::cluster::vote_checker::{reset_votes, take_voter};
use broker_shard::shard::Shard;

thread_local! {
    /// All shards that have recovered on this thread, across all simulated brokers.
    static SHARDS: RefCell<Vec<Weak<Context>>> = const { RefCell::new(Vec::new()) };
}

/// Lets tests inspect a shard until this value is dropped. The context of a killed shard can outlive its tasks,
/// because reference cycles that a task would have ended remain.
#[derive(Default)]
pub(super) struct Registration(Weak<Context>);

impl Registration {
    pub(super) fn register(&mut self, context: &Rc<Context>) {
        self.0 = Rc::downgrade(context);
        SHARDS.with_borrow_mut(|shards| shards.push(Rc::downgrade(context)));
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let _ = SHARDS.try_with(|shards| shards.borrow_mut().retain(|shard| !shard.ptr_eq(&self.0)));
    }
}

/// Returns the live shards on this thread, for inspection between two simulation steps. Callers must not
/// modify them or hold them across a step.
pub fn shards() -> Vec<Rc<Shard>> {
    SHARDS.with_borrow(|shards| {
        shards.iter().filter_map(Weak::upgrade).map(|context| context.shard.clone()).collect()
    })
}

/// Returns the contexts of the live shards on this thread, so that a test can start its own tasks on them.
pub fn contexts() -> Vec<Rc<Context>> {
    SHARDS.with_borrow(|shards| shards.iter().filter_map(Weak::upgrade).collect())
}

/// Returns the features of the live shards on this thread.
pub fn features() -> Vec<Rc<Features>> {
    contexts().iter().filter_map(|context| Features::of(context)).collect()
}

/// Returns each shard of a cluster node, with whether it considers its metadata fresh and whether it
/// considers itself partitioned.
pub fn connectivity_states() -> Vec<(Rc<Shard>, bool, bool)> {
    let state = |context: Rc<Context>| {
        let replica_manager = context.replica_manager.as_ref()?;
        Some((context.shard.clone(), replica_manager.is_metadata_current(), replica_manager.is_isolated()))
    };
    SHARDS.with_borrow(|shards| shards.iter().filter_map(Weak::upgrade).filter_map(state).collect())
}

/// Returns whether any group coordinator is serving from a log whose end is not committed.
pub fn serves_uncommitted() -> bool {
    let serves = |context: Rc<Context>| context.groups.all().iter().any(|host| host.serves_uncommitted());
    SHARDS.with_borrow(|shards| shards.iter().filter_map(Weak::upgrade).any(serves))
}

/// Returns whether any shard still holds transaction memory although it coordinates no transactions.
pub fn leaks_transaction_memory() -> bool {
    let leaks = |context: Rc<Context>| {
        context.transactions.leaders.all().is_empty() && context.transactions.used_bytes() > 0
    };
    SHARDS.with_borrow(|shards| shards.iter().filter_map(Weak::upgrade).any(leaks))
}

/// Returns the controller according to the first shard that knows one.
pub fn controller() -> Option<broker_config::ids::NodeId> {
    SHARDS.with_borrow(|shards| {
        shards
            .iter()
            .filter_map(Weak::upgrade)
            .find_map(|context| context.replica_manager.as_ref()?.controller())
    })
}

/// A running simulated broker. It disappears when its machine stops.
pub struct Broker {
    started: Started,
    running: Rc<Running>,
}

/// Counts the reactors that are still running.
#[derive(Default)]
struct Running {
    reactors: Cell<u32>,
    changed: Notify,
}

impl Running {
    async fn watch(self: Rc<Self>, main: impl Future<Output = ()>) {
        main.await;
        self.reactors.set(self.reactors.get() - 1);
        self.changed.notify_all();
    }

    async fn wait_until(&self, remaining: u32) {
        while self.reactors.get() > remaining {
            self.changed.notified().await;
        }
    }
}

struct SimulatedThreads(Rc<Running>);

impl SimulatedThreads {
    fn start<Fut: Future<Output = ()> + 'static>(&self, main: impl FnOnce() -> Fut + 'static) {
        self.0.reactors.set(self.0.reactors.get() + 1);
        let running = self.0.clone();
        reactor::sim::spawn(move || running.watch(main()));
    }
}

impl Spawner for SimulatedThreads {
    fn start_control(&mut self, control: ControlPlane) -> Result<(), StartError> {
        self.start(move || control.serve());
        Ok(())
    }

    fn start_cluster(&mut self, setup: broker_controller::cluster::ClusterSetup) -> Result<(), StartError> {
        // This reactor exits with the control plane.
        reactor::sim::spawn(move || broker_controller::cluster::run(setup));
        Ok(())
    }

    fn start_shard(&mut self, setup: ShardSetup) -> Result<(), StartError> {
        self.start(move || shard_lifecycle::run(setup));
        Ok(())
    }
}

impl Broker {
    /// Starts a broker on the calling reactor's simulated machine, with one reactor for the control plane and
    /// one for each of the `shards` shards. Returns once clients can connect. The first listener binds
    /// `address`, and the others bind their configured ports on the same host.
    ///
    /// # Errors
    /// Fails in the same cases as a real broker's startup.
    pub async fn start(config: BrokerConfig, address: SocketAddr, shards: u32) -> Result<Broker, StartError> {
        let running = Rc::new(Running::default());
        let mut threads = SimulatedThreads(running.clone());
        let mut addresses = vec![super::listener_addresses(&config, &config.listeners[0], address, shards)?];
        for listener in &config.listeners[1..] {
            let shared = SocketAddr::new(address.ip(), listener.address.port());
            addresses.push(super::listener_addresses(&config, listener, shared, shards)?);
        }
        let security = load_security(&config)?;
        let started =
            Box::pin(bring_up(config, addresses, security, shards, SimulatedStore::open, &mut threads))
                .await?;
        Ok(Broker { started, running })
    }

    /// Returns each shard's recovery report and sync method.
    pub fn recovered(&self) -> &[ShardRecovery] {
        &self.started.recovered
    }

    /// Finishes in-flight requests, completes writeback and a checkpoint, and waits for all reactors to exit.
    pub async fn stop(self) {
        self.started.stop_shards();
        self.running.wait_until(1).await;
        self.started.control.close();
        self.running.wait_until(0).await;
    }
}
