//! The machines, clusters and bucket of a run.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use broker_bucket::SimulatedStore;
use broker_config::{BrokerConfig, Settings};
use broker_ledger::budgets::{PARKED_BYTES_MAX, SESSION_BYTES_MAX};
use broker_node::start::simulated::{self, Broker};
use reactor::sim::{MachineId, Options, Random, Simulation};
use storage::limits::{SEGMENT_OPEN_MS_MIN, SEGMENT_ROLL_BYTES_MIN};
use tracing_subscriber::EnvFilter;

use super::invariants::Observed;
use super::ledger::Ledger;
use crate::checkers::ownership;
use crate::history::Counts;
use crate::mover::{self, Moves};

pub(crate) const SECOND: Duration = Duration::from_secs(1);
/// The time allowed for a step that must finish because there are no faults.
const STEP_TIMEOUT: Duration = Duration::from_secs(90);
/// The interval at which the invariants are checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

const SETTINGS: [(&str, &str); 16] = [
    ("log.dirs", "/data"),
    ("admin.listener", "none"),
    ("auto.create.topics.enable", "false"),
    ("offsets.topic.num.partitions", "1"),
    ("transaction.state.log.num.partitions", "2"),
    ("cluster.replace.lost.disk", "true"),
    ("replica.lag.time.max.ms", "1500"),
    ("leader.imbalance.check.interval.seconds", "2"),
    ("log.retention.check.interval.ms", "300"),
    ("link.sync.interval.ms", "500"),
    ("remote.log.storage.system.enable", "true"),
    ("remote.log.storage.url", "sim://bucket"),
    ("remote.log.object.bytes", "2048"),
    ("remote.log.manager.task.interval.ms", "150"),
    ("remote.log.claim.interval.ms", "400"),
    ("remote.log.delete.delay.ms", "300"),
];

pub(crate) struct World {
    pub(crate) seed: u64,
    pub(crate) random: Random,
    pub(crate) store: SimulatedStore,
    moves: Moves,
    clusters: RefCell<Vec<Rc<Cluster>>>,
    /// The machine of the clients and the bucket, which never fails.
    client: MachineId,
    pub(crate) sim: Simulation,
}

/// A standalone node or a cluster, with the history of its topic.
#[derive(Default)]
pub(crate) struct Cluster {
    pub(crate) machines: Vec<MachineId>,
    pub(crate) addresses: Vec<SocketAddr>,
    /// The address that a standalone node advertises instead of its own.
    pub(crate) advertised: Cell<Option<SocketAddr>>,
    pub(crate) running: RefCell<BTreeSet<usize>>,
    /// Whether the invariants of tiered storage apply. They do not hold for a fenced copy.
    pub(crate) owns_objects: Cell<bool>,
    pub(crate) observed: RefCell<Observed>,
    pub(crate) ledger: RefCell<Ledger>,
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        println!("seed {seed}");
        if let Ok(filter) = EnvFilter::try_from_default_env() {
            let _ =
                tracing_subscriber::fmt().with_env_filter(filter).without_time().with_ansi(false).try_init();
        }
        let sim = Simulation::new(Options::new(seed));
        simulated::reset_votes();
        // Only whole segments are deleted locally, so they must roll often.
        sim.set_knob(&SEGMENT_OPEN_MS_MIN, 200);
        sim.set_knob(&SEGMENT_ROLL_BYTES_MIN, 1);
        for pool in [&PARKED_BYTES_MAX, &SESSION_BYTES_MAX] {
            sim.set_knob(pool, pool.default_value());
        }
        let (client, store) = (sim.machine(1 << 20, None), SimulatedStore::default());
        sim.set_address(client, [10, 1, 0, 1].into());
        let served = store.clone();
        sim.start(client, move || async move {
            served.register("bucket");
            std::future::pending::<()>().await;
        });
        sim.run_for(CHECK_INTERVAL);
        let moves = Moves::random(seed);
        Self {
            seed,
            random: Random::new(seed, "remote"),
            store,
            moves,
            clusters: RefCell::default(),
            client,
            sim,
        }
    }

    /// Prints the outcomes of the run's moves, and asserts that one has completed if the run has a mover.
    pub(crate) fn check_moves(&self) {
        let counts = mover::with_outcomes(Counts::default()).0;
        println!("seed {}: {counts:?}", self.seed);
        assert!(!self.moves.is_on() || counts[mover::COMPLETED] > 0, "seed {}: nothing has moved", self.seed);
    }

    pub(crate) fn node_count(&self) -> usize {
        if self.seed.is_multiple_of(2) { 3 } else { 1 }
    }

    /// Adds machines with empty disks, without starting their nodes. Their partitions may move for the rest of the run.
    pub(crate) fn add_cluster(&self, nodes: usize) -> Rc<Cluster> {
        let (subnet, mut cluster) = (self.clusters.borrow().len() as u8, Cluster::default());
        for host in 1..=nodes as u8 {
            let (machine, address) =
                (self.sim.machine(4 << 30, None), SocketAddr::from(([10, 0, subnet, host], 9092)));
            self.sim.set_address(machine, address.ip());
            cluster.machines.push(machine);
            cluster.addresses.push(address);
        }
        if self.moves.is_on() {
            self.spawn(self.moves.run(cluster.addresses.clone(), || false));
        }
        let cluster = Rc::new(cluster);
        self.clusters.borrow_mut().push(Rc::clone(&cluster));
        cluster
    }

    /// Starts the nodes that are down, each with one or two shards.
    pub(crate) fn start(&self, cluster: &Cluster) {
        for (node, machine) in cluster.machines.iter().enumerate() {
            if cluster.running.borrow_mut().insert(node) {
                let (config, address) = (cluster.config(node, self.moves), cluster.addresses[node]);
                let shards = self.moves.shards(self.random.range(1..3) as u32);
                self.spawn_on(*machine, async move {
                    let _broker = Broker::start(config, address, shards).await.unwrap();
                    std::future::pending::<()>().await;
                });
            }
        }
    }

    pub(crate) fn spawn_on(&self, machine: MachineId, task: impl Future<Output = ()> + 'static) {
        let task = Box::pin(task);
        self.sim.start(machine, move || task);
    }

    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.spawn_on(self.client, task);
    }

    /// Runs a client's task to its end.
    #[track_caller]
    pub(crate) fn finish<T: 'static>(&self, task: impl Future<Output = T> + 'static) -> T {
        let outcome = Rc::new(RefCell::new(None));
        let slot = Rc::clone(&outcome);
        self.spawn(async move { drop(slot.replace(Some(task.await))) });
        self.run_until("a client has finished", || outcome.borrow().is_some());
        outcome.take().unwrap()
    }

    pub(crate) fn run_for(&self, duration: Duration) {
        let end = reactor::now() + duration;
        self.run_until("the time is up", || reactor::now() >= end);
    }

    /// Runs the simulation, and checks the invariants, until `condition` holds.
    #[track_caller]
    pub(crate) fn run_until(&self, what: &str, mut condition: impl FnMut() -> bool) {
        let deadline = reactor::now() + STEP_TIMEOUT;
        while !condition() {
            let clusters = self.clusters.borrow();
            let describe =
                || clusters.iter().map(|cluster| cluster.describe()).collect::<Vec<_>>().join("\n");
            assert!(reactor::now() < deadline, "seed {}: timed out until {what}\n{}", self.seed, describe());
            self.sim.run_for(CHECK_INTERVAL);
            clusters.iter().for_each(|cluster| cluster.check_invariants(&self.store));
            assert_eq!(ownership::check_single_owners(), Ok(()), "seed {}", self.seed);
        }
    }
}

impl Cluster {
    fn config(&self, node: usize, moves: Moves) -> BrokerConfig {
        let (mut settings, address) = (Settings::default(), self.addresses[node]);
        let mut set = |name, value: &str| settings.set(name, value, None).unwrap();
        for (name, value) in SETTINGS.into_iter().chain([mover::placement_setting(moves.is_packed)]) {
            set(name, value);
        }
        set("listeners", &format!("PLAINTEXT://{address}"));
        set("advertised.listeners", &format!("PLAINTEXT://{}", self.advertised.get().unwrap_or(address)));
        if self.addresses.len() > 1 {
            set("cluster", &self.bootstrap());
        }
        let mut config = BrokerConfig::new(settings).unwrap();
        config.store.commit_log_bytes = 1 << 20;
        config
    }

    pub(crate) fn bootstrap(&self) -> String {
        self.addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
    }
}
