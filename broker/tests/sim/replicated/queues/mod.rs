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

use std::rc::Rc;

use broker_node::start::simulated;
use reactor::Priority;
use reactor::injected_bugs::InjectedBug;
use reactor::sim::Simulation;

use super::fault_injector::{FaultProfile, Faults};
use super::faults::NodeOptions;
use super::harness::{self, RunPlan, STEP_TIMEOUT};
use super::test_cluster::{POLL_INTERVAL, spawn_all, until};
use crate::checkers::budgets;
use crate::history::Counts;
use crate::mover::Moves;
use history::History;
use plan::Plan;

const DEAD_LETTER_TOPIC: &str = "dlq.orders";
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

type Workload = harness::Workload<Plan>;

impl RunPlan for Plan {
    type History = History;

    fn seed(&self) -> u64 {
        self.seed
    }

    fn nodes(&self) -> usize {
        self.nodes
    }

    fn moves(&self) -> Moves {
        self.moves
    }

    fn new_history(&self) -> History {
        History::new(self)
    }

    fn fault_profile(&self) -> FaultProfile {
        faults::profile(self)
    }

    fn describe_progress(history: &History) -> String {
        history.last_description.clone()
    }
}

/// Runs one seed with random faults, and returns its event counters.
pub(crate) fn run(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_plan(Plan::random(seed), injected, async |_, faults| faults.inject_random().await)
}

/// Runs one seed in which moves are the only disturbance.
pub(super) fn run_fault_free(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let random = Plan::random(seed);
    let plan = Plan {
        moves: Moves::constant(seed),
        is_fault_free: true,
        ttl: random.ttl,
        has_transactions: random.has_transactions,
        groups: random.groups,
        ..Plan::plain(seed, random.nodes)
    };
    run_plan(plan, injected, async |workload, _| workload.shared.run_without_faults().await)
}

/// Runs the clients of `plan` while `script` injects faults, and then verifies the history.
fn run_plan(
    plan: Plan,
    injected: Option<InjectedBug>,
    script: impl AsyncFnOnce(&Rc<Workload>, &mut Faults) + 'static,
) -> Counts {
    let is_placed = !plan.placement.is_empty();
    let prepare = |_: &Simulation, options: &mut NodeOptions| {
        if is_placed {
            // Otherwise the controller adds replicas.
            options.settings = &[("share.coordinator.state.topic.replication.factor", "1")];
        }
    };
    harness::run(plan, injected, prepare, async move |workload, faults| {
        workload.within("the topics to be created", operator::set_up(workload)).await;
        let consumers = spawn_all(consumer::all(workload));
        // Otherwise `retention.consumed` would delete records before the last group has a queue.
        workload.within("the queues to be created", operator::await_drained(workload)).await;
        let sampler = reactor::spawn(Priority::Latency, "sampler", owners::sample_logs(Rc::clone(workload)));
        let writers = spawn_all(producer::all(workload).into_iter().chain(operator::all(workload)));

        script(workload, faults).await;

        workload.start_draining(faults).await;
        workload.within("the producers and the operator to finish", writers).await;
        workload.within("the queues to drain", operator::await_drained(workload)).await;
        workload.history.borrow_mut().is_finished = true;
        workload.within("the consumers to leave", consumers).await;
        sampler.await;
        workload.within("the results to be read", operator::read_results(workload)).await;
        workload.verify(checks::check(&workload.plan, &workload.history.borrow()));
        workload.clean_up().await;
    })
}

impl Workload {
    /// Checks that consumed records are deleted, and that deleting the queues frees their memory.
    async fn clean_up(&self) {
        if self.plan.deletes_consumed {
            self.within("the consumed records to be deleted", until(owners::are_logs_empty)).await;
        }
        self.count("state logs trimmed", owners::is_state_log_trimmed().into());
        self.count("owner changes", self.history.borrow().owners.replacements());
        self.within("the queues to be deleted", operator::tear_down(self)).await;
        let check = || {
            simulated::features().iter().try_for_each(|features| match features.queues.used_bytes() {
                0 => budgets::check_released(&features.context.shard),
                bytes => Err(format!("deleted queues use {bytes} bytes")),
            })
        };
        let _ = reactor::timeout(STEP_TIMEOUT / 4, until(|| check().is_ok())).await;
        self.verify(check());
    }
}

#[test]
fn queues_of_many_seeds_keep_their_guarantees() {
    harness::sweep("QUEUE_SEEDS", run, &REQUIRED_EVENTS);
}

#[test]
fn one_queue_seed() {
    harness::replay(run);
}

#[test]
fn queue_run_is_determined_by_seed() {
    assert_eq!(run(2, None).0, run(2, None).0);
}
