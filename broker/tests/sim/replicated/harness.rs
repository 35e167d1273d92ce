//! The scaffolding that the workloads for queues, hidden records, AMQP, MQTT, RocketMQ and asynchronous topics share.
//!
//! Each of them runs its clients on one node or on three, while a script injects faults. It then heals the faults,
//! waits until the clients have finished, and verifies their history.

use std::cell::RefCell;
use std::fmt::Debug;
use std::rc::Rc;
use std::time::Duration;

use broker_ledger::budgets::{PARKED_BYTES_MAX, SESSION_BYTES_MAX};
use reactor::injected_bugs::InjectedBug;
use reactor::sim::Simulation;

use super::clients::{RoutingClient, Shared};
use super::fault_injector::{FaultProfile, Faults};
use super::faults::{NodeOptions, address};
use super::inspect;
use super::test_cluster::{SECOND, TestCluster, spawn_all};
use crate::checkers::Verdict;
use crate::history::Counts;
use crate::mover::{self, Moves};
use crate::{env_number, run_batch, seed_range};

/// Time allowed for each step at the start and at the end of a run, when there are no faults.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// The topic settings under which a replica that lacks records may be elected.
pub(super) const UNCLEAN_CONFIGS: [(&str, &str); 2] =
    [("unclean.leader.election.enable", "true"), ("min.insync.replicas", "1")];
/// The size of a memory pool that has room for all consumers of a run.
const POOL_BYTES_MIN: u64 = 64 << 10;

/// Runs a seed, possibly with an injected bug, and returns its event counters.
pub(crate) type Scenario = fn(u64, Option<InjectedBug>) -> Counts;

/// The parameters of a run.
pub(super) trait RunPlan: Debug + 'static {
    /// What the clients have done and seen.
    type History;

    fn seed(&self) -> u64;

    fn nodes(&self) -> usize;

    fn moves(&self) -> Moves;

    fn new_history(&self) -> Self::History;

    fn fault_profile(&self) -> FaultProfile;

    /// Describes how far the run has come, for the report of a timeout.
    fn describe_progress(history: &Self::History) -> String;
}

/// The state that all clients of a run share.
pub(super) struct Workload<P: RunPlan> {
    pub(super) plan: P,
    pub(super) shared: Shared,
    pub(super) history: RefCell<P::History>,
}

/// Returns the number of nodes in a random run: one for an odd seed, and three for an even one.
pub(super) fn node_count(seed: u64) -> usize {
    if seed.is_multiple_of(2) { 3 } else { 1 }
}

/// Starts the nodes of `plan`, runs `body`, and returns the event counters. `prepare` sets knobs and options first.
pub(super) fn run<P: RunPlan>(
    plan: P,
    injected: Option<InjectedBug>,
    prepare: impl FnOnce(&Simulation, &mut NodeOptions),
    body: impl AsyncFnOnce(&Rc<Workload<P>>, &mut Faults) + 'static,
) -> Counts {
    let (seed, nodes, moves) = (plan.seed(), plan.nodes(), plan.moves());
    let prepare = |sim: &Simulation, options: &mut NodeOptions| {
        injected.inspect(|bug| sim.inject_bug(*bug));
        // In the smallest pools, the consumers that come first would exclude all others for the whole run.
        for pool in [&PARKED_BYTES_MAX, &SESSION_BYTES_MAX] {
            sim.set_knob(pool, pool.get().max(POOL_BYTES_MIN));
        }
        options.is_packed = moves.is_packed;
        prepare(sim, options);
    };
    TestCluster::run_prepared(seed, nodes, prepare, 600 * SECOND, async move |cluster| {
        tracing::info!(?plan, "starting");
        let addresses = (0..nodes).map(address).collect();
        let shared = Shared { seed, addresses, data_nodes: nodes, ledger: Rc::default() };
        shared.ledger.borrow_mut().crashes = Rc::clone(&cluster.crashes);
        let workload = Rc::new(Workload { history: RefCell::new(plan.new_history()), plan, shared });
        let mut faults = Faults::new(cluster, &workload.shared, workload.plan.fault_profile(), moves);
        let _mover = spawn_all(workload.shared.mover(moves));
        body(&workload, &mut faults).await;
        mover::with_outcomes(workload.shared.ledger.borrow().counts.clone())
    })
}

impl<P: RunPlan> Workload<P> {
    pub(super) fn client(&self, partition: i32, name: &str) -> RoutingClient {
        RoutingClient::new(&self.shared, partition, name)
    }

    /// Heals all faults for good, which makes the writing clients stop.
    pub(super) async fn start_draining(&self, faults: &mut Faults) {
        faults.heal().await;
        self.shared.ledger.borrow_mut().is_draining = true;
    }

    pub(super) fn is_draining(&self) -> bool {
        self.shared.ledger.borrow().is_draining
    }

    pub(super) fn count(&self, what: &'static str, count: usize) {
        self.shared.ledger.borrow_mut().counts.add(what, count as u64);
    }

    pub(super) fn verify(&self, verdict: Verdict) {
        if let Err(reason) = verdict {
            self.fail(&reason);
        }
    }

    pub(super) fn fail(&self, reason: &str) -> ! {
        panic!("seed {}: {reason}\n{:?}", self.plan.seed(), self.plan);
    }

    /// Runs a step that must finish because there are no faults.
    pub(super) async fn within<T>(&self, what: &str, step: impl Future<Output = T>) -> T {
        reactor::timeout(STEP_TIMEOUT, step).await.unwrap_or_else(|_| {
            let progress = P::describe_progress(&self.history.borrow());
            self.fail(&format!("timed out waiting for {what}\n{progress}\n{}", inspect::describe()))
        })
    }
}

/// Runs as many seeds as the environment variable `variable` says, and asserts that each required event occurs.
pub(super) fn sweep(variable: &str, run: Scenario, required_events: &[&str]) {
    run_batch(seed_range(variable, 24), required_events, |seed| run(seed, None));
}

/// Runs the seed in `SEED`, if it is set.
pub(super) fn replay(run: Scenario) {
    if let Some(seed) = env_number("SEED") {
        println!("seed {seed}: {:?}", run(seed, None).0);
    }
}

/// Runs each scenario with as many seeds as `variable` says. `SCENARIO` selects one by its index.
pub(super) fn run_scenarios(variable: &str, scenarios: &[(Scenario, &[InjectedBug])]) {
    let (first, count) = seed_range(variable, 1);
    let is_selected = |index| env_number("SCENARIO").is_none_or(|selected| selected == index);
    for (index, (scenario, _)) in (0..).zip(scenarios).filter(|(index, _)| is_selected(*index)) {
        for seed in first..first + count {
            println!("scenario {index}, seed {seed}: {:?}", scenario(seed, None).0);
        }
    }
}
