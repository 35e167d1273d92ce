//! Runs AMQP clients on one node and on three, under faults.
//!
//! The clients speak the real protocol to any node, and reconnect when they are closed. Publishers send to the queues
//! of [`topology`] with confirms. Consumers acknowledge, requeue and reject, and sometimes leave or vanish. At the end
//! all faults are healed, the queues must drain, every consumer must be served again, and [`checks`] verifies the
//! history. The runs of [`transfers`] have other queues and clients, which work in transactions.
//!
//! * `AMQP_SEEDS=500 cargo test --profile sim -p broker --test sim amqp_runs_of_many` runs that many seeds, starting at
//!   `SIM_FROM` or at a seed derived from the clock. Odd seeds have one node, and even seeds three.
//! * `SEED=7 cargo test --profile sim -p broker --test sim one_amqp_seed` runs one seed. Add `RUST_LOG=info` to see the
//!   faults and the brokers' logs, or `RUST_LOG=info,sim::replicated::amqp=debug` to see every message too.

mod checks;
pub(super) mod connection;
mod consumer;
mod exclusive;
mod groups;
mod history;
mod logs;
mod plan;
mod prompt;
mod publisher;
pub(crate) mod scenarios;
mod single_active;
mod topology;
pub(crate) mod transfers;

use std::rc::Rc;
use std::time::Duration;

use broker_node::start::simulated;
use reactor::injected_bugs::InjectedBug;
use reactor::sim::Simulation;
use reactor::sleep;

use super::fault_injector::{FaultProfile, Faults};
use super::faults::NodeOptions;
use super::harness::{self, RunPlan, STEP_TIMEOUT};
use super::inspect::partition_id;
use super::operator::reassign_partitions;
use super::test_cluster::{spawn_all, until};
use crate::checkers::{Verdict, budgets};
use crate::history::Counts;
use crate::mover::Moves;
use history::History;
use plan::Plan;
use topology::Queue;

/// An outage of this length makes the broker nack the messages that wait for it.
const NACK_DELAY: Duration = Duration::from_secs(33);
/// The topics whose leaders are attacked.
const TARGETS: [&str; 8] = [
    Queue::Orders.name(),
    Queue::Orders.name(),
    Queue::Backlog.name(),
    Queue::Expiring.name(),
    Queue::Pinned.name(),
    Queue::Reminders.name(),
    Queue::DeadLetters.name(),
    "__share_group_state",
];
/// Events that must occur at least once in a batch of runs.
const REQUIRED_EVENTS: [&str; 16] = [
    "messages confirmed",
    "publishers disconnected",
    "records read from topics",
    "redeliveries",
    "messages selected",
    "acknowledgements committed",
    "commits failed",
    "channels closed by consumers",
    "consumers fallen silent",
    "consumers that outlived a host",
    "dead letters after a rejection",
    "dead letters after expiry",
    "dead letters at the limit",
    "delayed messages delivered",
    "messages to exclusive queues",
    "samples with reclaimed space",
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
        History::default()
    }

    fn fault_profile(&self) -> FaultProfile {
        FaultProfile {
            name: "AMQP faults",
            topics: if self.has_transfers { &transfers::TARGETS } else { &TARGETS },
            allows_unclean: false,
            special_fault: |faults, node| Box::pin(stall_disk(faults, node)),
        }
    }

    fn describe_progress(history: &History) -> String {
        let unfinished: Vec<_> = history.unfinished().take(10).collect();
        let (topics, starved) = (logs::nonempty_topics(), &history.starved);
        format!("unfinished: {unfinished:?}\ntopics with records: {topics:?}\nstarved consumers: {starved:?}")
    }
}

/// Runs one seed with random faults, and returns its event counters.
pub(crate) fn run(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_plan(Plan::random(seed), injected, async |_, faults| faults.inject_random().await)
}

/// Runs one seed in which moves are the only disturbance.
pub(super) fn run_fault_free(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let plan = Plan {
        moves: Moves::constant(seed),
        has_churn: false,
        has_reassignments: false,
        has_single_active_consumer: true,
        keeps_consumers: true,
        is_fault_free: true,
        ..Plan::random(seed)
    };
    run_plan(plan, injected, async |workload, _| {
        Box::pin(prompt::run_during(workload, workload.shared.run_without_faults())).await;
    })
}

/// Runs the clients of `plan` while `script` injects faults, and then verifies the history.
fn run_plan(
    plan: Plan,
    injected: Option<InjectedBug>,
    script: impl AsyncFnOnce(&Rc<Workload>, &mut Faults) + 'static,
) -> Counts {
    let prepare = |_: &Simulation, options: &mut NodeOptions| options.has_amqp = true;
    harness::run(plan, injected, prepare, async move |workload, faults| {
        if workload.plan.has_transfers {
            return Box::pin(transfers::run_clients(workload, faults, script)).await;
        }
        Box::pin(workload.within("the queues to be declared", topology::declare(workload))).await;
        let readers = spawn_all(consumer::all(workload).into_iter().chain(logs::readers(workload)));
        let mut writers = publisher::all(workload);
        if workload.plan.has_exclusive_queues {
            writers.push(Box::pin(exclusive::run(Rc::clone(workload))));
        }
        if workload.plan.has_single_active_consumer {
            writers.push(Box::pin(single_active::run(Rc::clone(workload))));
        }
        if workload.plan.has_reassignments {
            writers.push(Box::pin(reassign_partitions(workload.shared.clone())));
        }
        let writers = spawn_all(writers);

        if workload.plan.has_single_active_consumer {
            workload.await_active_consumer().await;
        }
        script(workload, faults).await;

        workload.start_draining(faults).await;
        workload.within("the publishers to finish", writers).await;
        workload.await_drained().await;
        workload.history.borrow_mut().starved = consumer::names(&workload.plan).collect();
        workload.within("every consumer to be served", publisher::feed_starved_consumers(workload)).await;
        workload.await_drained().await;
        workload.history.borrow_mut().is_finished = true;
        workload.within("the consumers to leave", readers).await;
        let losses_max =
            |queue: Queue| faults.cluster.crashes.borrow().losses_max(partition_id(queue.name(), 0).unwrap());
        workload.verify(checks::check(&workload.history.borrow(), losses_max));
        workload.count("early confirms lost", workload.history.borrow().unfinished().count());
        workload.history.borrow_mut().abandoned.clear();
        Box::pin(workload.within("the queues to be deleted", topology::delete(workload))).await;
        workload.await_released().await;
    })
}

impl Workload {
    /// Waits until a consumer on a running and connected node is the single active one, and returns that node.
    async fn await_active_consumer(&self) -> usize {
        let active = || {
            let history = self.history.borrow();
            history
                .active_consumer
                .filter(|it| history.is_running(*it) && history.isolated_node != Some(it.node))
        };
        self.within("a single active consumer", until(|| active().is_some())).await;
        active().unwrap().node
    }

    /// Waits until `retention.consumed` has deleted all records, which proves that none is ready or unacknowledged.
    async fn await_drained(&self) {
        self.within("the queues to drain", until(|| logs::nonempty_topics().is_empty())).await;
    }

    /// Checks that closing the connections and deleting the queues has freed their memory.
    async fn await_released(&self) {
        let _ = reactor::timeout(STEP_TIMEOUT / 4, until(|| check_released().is_ok())).await;
        self.verify(check_released());
    }
}

fn check_released() -> Verdict {
    simulated::features().iter().try_for_each(|features| match features.queues.used_bytes() {
        0 => budgets::check_released(&features.context.shard)
            .and_then(|()| budgets::check_messages_released(&features.context.shard)),
        bytes => Err(format!("deleted queues use {bytes} bytes")),
    })
}

/// Stalls a node's disk until outboxes repeat their batches, and sometimes until they give them up.
async fn stall_disk(faults: &Faults, node: usize) {
    let delay = *faults.random.pick(&[NACK_DELAY / 5, NACK_DELAY]);
    faults.delay_disk(node, delay).await;
    sleep(delay).await;
}

#[test]
fn amqp_runs_of_many_seeds_keep_their_guarantees() {
    harness::sweep("AMQP_SEEDS", run, &REQUIRED_EVENTS);
}

#[test]
fn one_amqp_seed() {
    harness::replay(run);
}

#[test]
fn amqp_run_is_determined_by_seed() {
    assert_eq!(run(2, None).0, run(2, None).0);
}
