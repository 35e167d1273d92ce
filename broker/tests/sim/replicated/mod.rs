//! Simulates a cluster of two to five complete brokers.
//!
//! Any broker may be killed, partitioned, paused or stopped, or may lose power. Meanwhile, clients follow the
//! leaders and produce, consume, delete records, maintain a compacted table, commit offsets, create topics
//! and, for even seeds, run transactions. Partitions move and are reassigned, and nodes join, leave, lose their disks
//! and are upgraded. In some runs the main topic has `durability=async`. At the end all faults are healed.
//!
//! * `CLUSTER_SEEDS=500 cargo test -p broker --test sim clusters_of_many` runs that many seeds, starting at
//!   `SIM_FROM` or at a seed derived from the clock.
//! * `SEED=7 cargo test -p broker --test sim one_cluster` runs one seed. Add `RUST_LOG=info` to see the
//!   brokers' logs.

pub(crate) mod amqp;
pub(crate) mod async_topics;
mod cases;
mod clients;
mod committed;
pub(crate) mod corruption;
mod crashes;
pub(crate) mod fault_free;
mod fault_injector;
mod faults;
mod harness;
pub(crate) mod hidden_records;
mod inspect;
mod ledger;
pub(crate) mod mqtt;
mod operator;
pub(crate) mod queues;
mod rocketmq;
mod stale;
mod test_cluster;
mod transactional_producer;
pub(crate) mod transactions;

use std::time::Duration;

use reactor::injected_bugs::InjectedBug;
use reactor::sim::Random;

use crate::history::Counts;
use crate::{env_number, init_logging, mover, run_batch, seed_range};
use faults::World;

/// Number of seeds in a default test run.
const SEEDS: u64 = 4;
/// Time allowed, after all faults are healed, until every client is served.
const AVAILABILITY_TIMEOUT: Duration = Duration::from_secs(10);
/// Time allowed, after all faults are healed, until every replica is in sync and the preferred replicas lead.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(40);
/// Events that must occur at least once in a batch of runs.
const REQUIRED_EVENTS: [&str; 9] = [
    "compacted away",
    "reassignments",
    "acknowledged",
    "consumed",
    "elections",
    "ISR changes",
    "offset commits",
    "records deleted",
    "topics created",
];

/// Returns whether a run of the cluster or AMQP workload uses `durability=async`. `ASYNC=1` selects all seeds.
fn is_async(seed: u64) -> bool {
    env_number("ASYNC").map_or_else(|| Random::new(seed, "durability").one_in(4), |value| value > 0)
}

/// Runs one seed. Returns its trace hash and event counters.
pub(crate) fn run(seed: u64, injected: Option<InjectedBug>) -> (u64, Counts) {
    let mut world = World::new(seed, injected);
    world
        .run_until(AVAILABILITY_TIMEOUT, "the topic to be created", |world| world.ledger.borrow().is_created);
    for _ in 0..world.random.range(8..30) {
        world.inject_next_fault();
        world.maybe_interrupt_move();
    }
    world.heal();
    world.ledger.borrow_mut().is_draining = true;
    // A shutdown without a quorum can use its whole grace period, and the node restarts only after that.
    world.run_until(CONVERGENCE_TIMEOUT, "all shutdowns to end", |world| !world.has_stopping_node());
    world.run_until(AVAILABILITY_TIMEOUT, "all clients to be served", |world| {
        world.ledger.borrow().clients == 0
    });
    world.run_until(CONVERGENCE_TIMEOUT, "all transactions to end", |world| {
        !world.ledger.borrow().transactions_active
    });
    world.run_until(CONVERGENCE_TIMEOUT, "all replicas to converge", World::has_converged);
    world.maybe_restart_idle_node();
    world.run_until(CONVERGENCE_TIMEOUT, "all replicas to converge again", World::has_converged);
    world.read_all();
    let (version, state) = (inspect::version(), inspect::state());
    world.run_for(Duration::from_secs(2));
    assert!(
        inspect::version() == version && world.has_converged(),
        "seed {seed}: metadata changed in an idle cluster: {:?}",
        inspect::state().iter().find(|record| !state.contains(record))
    );
    if world.random.one_in(4) {
        world.lose_quorum();
    } else {
        world.restart_majority();
    }
    let counts = mover::with_outcomes(world.ledger.borrow().counts.clone());
    (world.sim.trace_hash(), counts)
}

#[test]
fn clusters_of_many_seeds_hold_invariants() {
    run_batch(seed_range("CLUSTER_SEEDS", SEEDS), &REQUIRED_EVENTS, |seed| run(seed, None).1);
}

#[test]
fn one_cluster() {
    if let Some(seed) = env_number("SEED") {
        init_logging();
        println!("seed {seed}: {:?}", run(seed, None));
    }
}

#[test]
fn cluster_trace_is_determined_by_seed() {
    assert_eq!(run(2, None).0, run(2, None).0);
}
