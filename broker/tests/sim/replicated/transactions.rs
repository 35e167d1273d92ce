//! Transactions on one node, which is killed and loses its power between any two steps, and comes back with any number of shards.
//!
//! * `TRANSACTION_SEEDS=500 cargo test -p broker --test sim transactions_of_many`: so many, from `SIM_FROM` or from the clock.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use broker::coordinator::limits::SNAPSHOT_APPENDED_MIN;
use broker::start::simulated::Broker;
use reactor::planted::Planted;
use reactor::sim::{Options, Random, Simulation};

use super::clients::{Shared, copiers};
use super::ledger::Ledger;
use super::troubles::{Program, address, config};
use super::{AT_REST_WITHIN, assert_found};
use crate::history::Counts;
use crate::{first_and_count, log_if_asked};

fn run(seed: u64, planted: Option<Planted>) -> Counts {
    let (sim, random) = (Simulation::new(Options::new(seed)), Random::new(seed, "lone"));
    planted.inspect(|bug| sim.plant(*bug));
    // The log of groups is shortened several times within one transaction.
    let is_busy = seed.is_multiple_of(3);
    if is_busy {
        sim.set_knob(&SNAPSHOT_APPENDED_MIN, 1);
    }
    let (node, clients, ledger) =
        (sim.machine(4 << 30, None), sim.machine(1 << 20, None), Rc::new(RefCell::new(Ledger::default())));
    sim.set_address(node, address(0).ip());
    sim.set_address(clients, [10, 0, 1, 1].into());
    let shared = Shared { seed, addresses: vec![address(0)], holders: 1, ledger: Rc::clone(&ledger) };
    if is_busy {
        let shared = shared.clone();
        sim.start(clients, move || copiers::commit_beside(shared));
    }
    sim.start(clients, move || copiers::run(shared));
    for lives_left in (0..random.range(6..16)).rev() {
        let (mut config, shards) = (config(seed, (0, 2), Program::default()), random.range(1..4) as u32);
        config.cluster = None;
        sim.start(node, move || async move {
            let _broker = Broker::start(config, address(0), shards).await.unwrap();
            std::future::pending::<()>().await;
        });
        sim.run_for(Duration::from_micros(random.below(3_000_000)));
        if lives_left > 0 {
            sim.slow_disks(random.range(1..100));
            sim.run_for(Duration::from_micros(random.below(500_000)));
            random.pick(&[Simulation::kill, Simulation::power_cut, Simulation::power_cut])(&sim, node);
            sim.slow_disks(1);
        }
    }
    ledger.borrow_mut().is_draining = true;
    let ends = sim.run_until(reactor::now() + AT_REST_WITHIN, || !ledger.borrow().is_copying);
    let Ledger { broken, counts, .. } = ledger.take();
    assert!(ends && broken.is_none(), "seed {seed}: {broken:?}, ends: {ends}\n{}", super::inside::describe());
    counts
}

#[test]
fn transactions_of_many_seeds_are_all_or_nothing_and_nothing_comes_twice() {
    let ((first, count), mut all) = (first_and_count("TRANSACTION_SEEDS", 4), Counts::default());
    log_if_asked();
    for seed in first..first + count {
        run(seed, None).0.into_iter().for_each(|(what, times)| all.add(what, times));
    }
    println!("{count} seeds from {first}: {:?}", all.0);
    assert!(all.0["transactions committed"] > 0 && all.0["aborted records passed"] > 0);
}

#[test]
#[ignore = "takes minutes"]
fn what_transactions_must_not_do_is_found() {
    let bugs = [
        Planted::MarkersBeforePrepare,
        Planted::BeginsUnasked,
        Planted::StartPassesTransaction,
        Planted::EpochWraps,
        Planted::AbortedKeyCounts,
    ];
    assert_found(bugs, run);
}
