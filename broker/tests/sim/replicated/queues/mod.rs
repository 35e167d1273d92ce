//! Runs share groups on one node and on three, under faults.
//!
//! Producers write keyed and prioritized records, some in transactions. Consumers accept, release, reject and
//! renew them, and sometimes hang or vanish. An operator resets and deletes groups and makes the dead-letter
//! topic unwritable. At the end all faults are healed, the queues must drain, and [`checks`] verifies the
//! history.
//!
//! * `QUEUE_SEEDS=500 cargo test --profile sim -p broker --test sim queues_of_many` runs that many seeds,
//!   starting at `SIM_FROM` or at a seed derived from the clock. Odd seeds have one node, and even seeds three.
//! * `SEED=7 cargo test --profile sim -p broker --test sim one_queue_seed` runs one seed. Add `RUST_LOG=info`
//!   to see the faults, the deliveries and the brokers' logs.

mod checks;
pub(super) mod consumer;
mod faults;
mod history;
mod operator;
mod owners;
mod plan;
mod producer;
pub(crate) mod scenarios;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use broker::start::simulated;
use broker_shard::limits::{PARKED_BYTES_MAX, SESSION_BYTES_MAX};
use reactor::Priority;
use reactor::injected_bugs::InjectedBug;
use reactor::sim::Simulation;

use super::clients::{RoutingClient, Shared};
use super::fault_injector::Faults;
use super::faults::{NodeOptions, address};
use super::inspect;
use super::test_cluster::{POLL_INTERVAL, SECOND, TestCluster, spawn_all, until};
use crate::checkers::{Verdict, budgets};
use crate::history::Counts;
use crate::{env_number, seed_range};
use history::History;
use plan::Plan;

const DEAD_LETTER_TOPIC: &str = "dlq.orders";
/// Time allowed for each step at the start and at the end of a run, when there are no faults.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// The size of a memory pool that has room for all consumers of a run.
pub(super) const POOL_BYTES_MIN: u64 = 64 << 10;
/// Events that must occur at least once in a batch of runs.
const REQUIRED_EVENTS: [&str; 15] = [
    "accepts confirmed",
    "renewals confirmed",
    "acknowledgements refused",
    "redeliveries",
    "owner changes",
    "dead letters after a rejection",
    "dead letters at the limit",
    "dead letters after expiry",
    "dead-letter outages",
    "transactions aborted",
    "order changes",
    "groups reset",
    "groups deleted",
    "consumed records deleted",
    "state logs trimmed",
];

/// The state that all clients of a run share.
struct Workload {
    plan: Plan,
    shared: Shared,
    history: RefCell<History>,
}

/// Runs one seed with random faults, and returns its event counters.
pub(crate) fn run(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_plan(Plan::random(seed), injected, async |_, faults| faults.inject_random().await)
}

/// Runs the clients of `plan` while `script` injects faults, and then verifies the history.
fn run_plan(
    plan: Plan,
    injected: Option<InjectedBug>,
    script: impl AsyncFnOnce(&Rc<Workload>, &mut Faults) + 'static,
) -> Counts {
    let (seed, nodes, is_placed) = (plan.seed, plan.nodes, !plan.placement.is_empty());
    let prepare = |sim: &Simulation, options: &mut NodeOptions| {
        injected.inspect(|bug| sim.inject_bug(*bug));
        // In the smallest pools, the consumers that come first would exclude all others for the whole run.
        for pool in [&PARKED_BYTES_MAX, &SESSION_BYTES_MAX] {
            sim.set_knob(pool, pool.get().max(POOL_BYTES_MIN));
        }
        if is_placed {
            // Otherwise the controller adds replicas.
            options.settings = &[("share.coordinator.state.topic.replication.factor", "1")];
        }
    };
    TestCluster::run_prepared(seed, nodes, prepare, 600 * SECOND, async move |cluster| {
        tracing::info!(?plan, "starting");
        let addresses = (0..nodes).map(address).collect();
        let shared = Shared { seed, addresses, data_nodes: nodes, ledger: Rc::default() };
        let workload = Rc::new(Workload { history: RefCell::new(History::new(&plan)), plan, shared });
        let mut faults = Faults::new(cluster, &workload.shared, faults::profile(&workload.plan));
        workload.within("the topics to be created", operator::set_up(&workload)).await;
        let consumers = spawn_all(consumer::all(&workload));
        // Otherwise `retention.consumed` would delete records before the last group has a queue.
        workload.within("the queues to be created", operator::await_drained(&workload)).await;
        let sampler = reactor::spawn(Priority::Latency, "sampler", owners::sample_logs(Rc::clone(&workload)));
        let writers = spawn_all(producer::all(&workload).into_iter().chain(operator::all(&workload)));

        script(&workload, &mut faults).await;

        faults.heal().await;
        workload.shared.ledger.borrow_mut().is_draining = true;
        workload.within("the producers and the operator to finish", writers).await;
        workload.within("the queues to drain", operator::await_drained(&workload)).await;
        workload.history.borrow_mut().is_finished = true;
        workload.within("the consumers to leave", consumers).await;
        sampler.await;
        workload.within("the results to be read", operator::read_results(&workload)).await;
        workload.verify(checks::check(&workload.plan, &workload.history.borrow()));
        workload.clean_up().await;
        workload.shared.ledger.borrow().counts.clone()
    })
}

impl Workload {
    fn client(&self, partition: i32, name: &str) -> RoutingClient {
        RoutingClient::new(&self.shared, partition, name)
    }

    fn is_draining(&self) -> bool {
        self.shared.ledger.borrow().is_draining
    }

    fn count(&self, what: &'static str, count: usize) {
        self.shared.ledger.borrow_mut().counts.add(what, count as u64);
    }

    fn verify(&self, verdict: Verdict) {
        if let Err(reason) = verdict {
            self.fail(&reason);
        }
    }

    fn fail(&self, reason: &str) -> ! {
        panic!("seed {}: {reason}\n{:?}", self.plan.seed, self.plan);
    }

    /// Runs a step that must finish because there are no faults.
    async fn within<T>(&self, what: &str, step: impl Future<Output = T>) -> T {
        reactor::timeout(STEP_TIMEOUT, step).await.unwrap_or_else(|_| {
            let last = self.history.borrow().last_description.clone();
            self.fail(&format!("timed out waiting for {what}\n{last}\n{}", inspect::describe()))
        })
    }

    /// Checks that consumed records are deleted, and that deleting the queues frees their memory.
    async fn clean_up(&self) {
        if self.plan.deletes_consumed {
            self.within("the consumed records to be deleted", until(owners::are_logs_empty)).await;
        }
        self.count("state logs trimmed", owners::is_state_log_trimmed().into());
        self.count("owner changes", self.history.borrow().owners.replacements());
        self.within("the queues to be deleted", operator::tear_down(self)).await;
        let check = || {
            simulated::contexts().iter().try_for_each(|context| match context.queues.used_bytes() {
                0 => budgets::check_released(&context.shard),
                bytes => Err(format!("deleted queues use {bytes} bytes")),
            })
        };
        let _ = reactor::timeout(STEP_TIMEOUT / 4, until(|| check().is_ok())).await;
        self.verify(check());
    }
}

#[test]
fn queues_of_many_seeds_keep_their_guarantees() {
    let ((first, count), mut all) = (seed_range("QUEUE_SEEDS", 24), Counts::default());
    for seed in first..first + count {
        run(seed, None).0.into_iter().for_each(|(what, times)| all.add(what, times));
    }
    println!("{count} seeds from {first}: {:?}", all.0);
    let missing: Vec<_> =
        REQUIRED_EVENTS.into_iter().filter(|what| all.0.get(what).is_none_or(|times| *times == 0)).collect();
    assert!(missing.is_empty(), "{count} seeds from {first} never covered {missing:?}");
}

#[test]
fn one_queue_seed() {
    if let Some(seed) = env_number("SEED") {
        println!("seed {seed}: {:?}", run(seed, None).0);
    }
}

#[test]
fn queue_run_is_determined_by_seed() {
    assert_eq!(run(2, None).0, run(2, None).0);
}
