//! Runs transactions on a standalone node that is killed or loses power between any two steps, and restarts
//! with a random shard count.
//!
//! * `TRANSACTION_SEEDS=500 cargo test -p broker --test sim transactions_of_many` runs that many seeds,
//!   starting at `SIM_FROM` or at a seed derived from the clock.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use broker_coordinator::limits::SNAPSHOT_APPENDED_MIN;
use broker_node::start::simulated::Broker;
use reactor::injected_bugs::InjectedBug;
use reactor::sim::{Options, Random, Simulation};

use super::CONVERGENCE_TIMEOUT;
use super::clients::{Shared, copiers};
use super::faults::{NodeOptions, address, config};
use super::ledger::Ledger;
use super::test_cluster::SECOND;
use crate::history::Counts;
use crate::mover::{self, Aim, Moves};
use crate::{init_logging, run_batch, seed_range};

pub(crate) fn run(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let (sim, random) = (Simulation::new(Options::new(seed)), Random::new(seed, "lone"));
    injected.inspect(|bug| sim.inject_bug(*bug));
    // For these seeds, the offsets log is snapshotted and trimmed several times within one transaction.
    let is_busy = seed.is_multiple_of(3);
    if is_busy {
        sim.set_knob(&SNAPSHOT_APPENDED_MIN, 1);
    }
    let (node, clients, ledger) =
        (sim.machine(4 << 30, None), sim.machine(1 << 20, None), Rc::new(RefCell::new(Ledger::default())));
    sim.set_address(node, address(0).ip());
    sim.set_address(clients, [10, 0, 1, 1].into());
    let shared = Shared { seed, addresses: vec![address(0)], data_nodes: 1, ledger: Rc::clone(&ledger) };
    if is_busy {
        let shared = shared.clone();
        sim.start(clients, move || copiers::commit_plain_offsets(shared));
    }
    let (moves, aims) = (Moves::random(seed), Random::new(seed, "aims"));
    if let Some(mover) = shared.mover(moves) {
        sim.start(clients, move || mover);
    }
    sim.start(clients, move || copiers::run(shared));
    for restarts_left in (0..random.range(6..16)).rev() {
        let mut options = NodeOptions::default();
        options.is_packed = moves.is_packed;
        let (mut config, shards) = (config(seed, 0, 2, options), random.range(1..4) as u32);
        config.cluster = None;
        sim.start(node, move || async move {
            let _broker = Broker::start(config, address(0), shards).await.unwrap();
            std::future::pending::<()>().await;
        });
        sim.run_for(Duration::from_micros(random.below(3_000_000)));
        if restarts_left > 0 {
            sim.slow_disks(random.range(1..100));
            sim.run_for(Duration::from_micros(random.below(500_000)));
            if moves.is_on() && aims.one_in(2) {
                let aim = Aim::new(&aims);
                sim.run_until(reactor::now() + SECOND, || aim.is_reached());
                sim.run_for(aim.delay);
                aim.count();
            }
            random.pick(&[Simulation::kill, Simulation::power_cut, Simulation::power_cut])(&sim, node);
            sim.slow_disks(1);
        }
    }
    ledger.borrow_mut().is_draining = true;
    let finished =
        sim.run_until(reactor::now() + CONVERGENCE_TIMEOUT, || !ledger.borrow().transactions_active);
    let Ledger { violation, counts, .. } = ledger.take();
    assert!(
        finished && violation.is_none(),
        "seed {seed}: {violation:?}, finished: {finished}\n{}",
        super::inspect::describe()
    );
    mover::with_outcomes(counts)
}

#[test]
fn transactions_of_many_seeds_are_atomic_and_exactly_once() {
    init_logging();
    let required_events = ["transactions committed", "aborted records skipped"];
    run_batch(seed_range("TRANSACTION_SEEDS", 4), &required_events, |seed| run(seed, None));
}
