//! A cluster in the simulator: two to five whole brokers, any of which is killed, cut off, paused, stopped or loses its power, while clients
//! that follow the leaders produce, consume, delete records, keep a compacted table, commit positions, make topics and, with even seeds, run transactions. Partitions are moved; nodes come, go, lose their disks
//! and get a newer program. Then all heals.
//!
//! * `CLUSTER_SEEDS=500 cargo test -p broker --test sim clusters_of_many`: so many, from `SIM_FROM` or from the clock.
//! * `SEED=7 cargo test -p broker --test sim one_cluster`: one; with `RUST_LOG=info` also what the brokers log.

mod cases;
mod clients;
mod committed;
mod damage;
mod inside;
mod ledger;
mod operator;
mod stage;
mod stale;
mod transactions;
mod troubles;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use reactor::planted::Planted;

use crate::history::Counts;
use crate::{first_and_count, log_if_asked, number};
use troubles::World;

/// Seeds of an ordinary test run.
const SEEDS: u64 = 4;
/// Within which a planted bug must be found.
const SEEDS_FOR_THE_PLANTED: u64 = 2_000;
/// When all has healed, everything is served within this time,
const SERVED_WITHIN: Duration = Duration::from_secs(10);
/// and every replica is in sync and the preferred ones lead within this.
const AT_REST_WITHIN: Duration = Duration::from_secs(40);
/// What a batch must have done at least once.
const MUST_HAPPEN: [&str; 9] = [
    "compacted away",
    "moves",
    "acknowledged",
    "consumed",
    "elections",
    "changes of sets",
    "positions",
    "records deleted",
    "topics made",
];

/// The hash of its trace, and what has happened.
fn run(seed: u64, planted: Option<Planted>) -> (u64, Counts) {
    let mut world = World::new(seed, planted);
    world.run_until(SERVED_WITHIN, "the topic is made", |world| world.ledger.borrow().is_made);
    for _ in 0..world.random.range(8..30) {
        world.next_trouble();
    }
    world.heal();
    world.ledger.borrow_mut().is_draining = true;
    world.run_until(SERVED_WITHIN, "all clients are served", |world| world.ledger.borrow().clients == 0);
    world.run_until(AT_REST_WITHIN, "all transactions end", |world| !world.ledger.borrow().is_copying);
    world.run_until(AT_REST_WITHIN, "all replicas are alike", World::are_alike);
    world.restart_an_idle_node();
    world.run_until(AT_REST_WITHIN, "all replicas are alike again", World::are_alike);
    world.read_all();
    let (version, state) = (inside::version(), inside::state());
    world.run_for(Duration::from_secs(2));
    assert!(
        inside::version() == version && world.are_alike(),
        "seed {seed}: metadata change while nothing happens: {:?}",
        inside::state().iter().find(|record| !state.contains(record))
    );
    if world.random.one_in(4) {
        world.lose_the_quorum();
    }
    let counts = world.ledger.borrow().counts.clone();
    (world.sim.trace_hash(), counts)
}

#[test]
fn clusters_of_many_seeds_break_no_rule() {
    let ((first, count), mut all) = (first_and_count("CLUSTER_SEEDS", SEEDS), Counts::default());
    for seed in first..first + count {
        run(seed, None).1.0.into_iter().for_each(|(what, times)| all.add(what, times));
    }
    println!("{count} seeds from {first}: {:?}", all.0);
    let missing: Vec<_> =
        MUST_HAPPEN.into_iter().filter(|what| all.0.get(what).is_none_or(|times| *times == 0)).collect();
    assert!(missing.is_empty(), "seeds from {first} on, {count} of them, never had: {missing:?}");
}

#[test]
fn one_cluster() {
    if let Some(seed) = number("SEED") {
        log_if_asked();
        println!("seed {seed}: {:?}", run(seed, None));
    }
}

#[test]
fn a_cluster_gives_one_trace_for_one_seed() {
    assert_eq!(run(2, None).0, run(2, None).0);
}

const PLANTED: [Planted; 35] = [
    Planted::CutMarkerEnds,
    Planted::CompleteBeforeMarkers,
    Planted::BeginsAnywhere,
    Planted::AnyMemberLeads,
    Planted::AcceptsAfterAnswer,
    Planted::AnswerBeforeClosing,
    Planted::SameEpochAfterRestart,
    Planted::HandOverWithoutClosing,
    Planted::CountsWithoutMark,
    Planted::LostDiskDropped,
    Planted::EmptyDiskInSync,
    Planted::MovedInSync,
    Planted::SetUnchecked,
    Planted::RequestForgotten,
    Planted::NewSetAlone,
    Planted::SetBelowMark,
    Planted::MarkFirst,
    Planted::CutTooDeep,
    Planted::MarkCutAway,
    Planted::UnknownEpochStays,
    Planted::VoteForgotten,
    Planted::VoteBeforeSync,
    Planted::ShownBeforeCommit,
    Planted::SyncedBeforeSync,
    Planted::OlderOpeningCounts,
    Planted::FollowerRetention,
    Planted::StartOfLeaderAlone,
    Planted::WaitsOverCut,
    Planted::FilledWithoutProducers,
    Planted::ClosingForgotten,
    Planted::SyncedBeforeRefusal,
    Planted::ServesBeforeCommit,
    Planted::ObserverKeepsLeader,
    Planted::ReplicaForgetsAlone,
    Planted::StreamOutlivesNode,
];

/// `PLANTED=MarkFirst,CutTooDeep`: only these. `PLANTED_SEEDS=50`: within so many.
#[test]
#[ignore = "takes minutes"]
fn what_a_cluster_must_not_do_is_found() {
    let named = std::env::var("PLANTED").ok();
    let is_named = |bug: &Planted| {
        named.as_ref().is_none_or(|all| all.split(',').any(|name| name == format!("{bug:?}")))
    };
    assert_found(PLANTED.into_iter().filter(is_named), run);
}

fn assert_found<T>(bugs: impl IntoIterator<Item = Planted>, run: fn(u64, Option<Planted>) -> T) {
    let is_missed = |bug: &Planted| {
        let found = (1..=number("PLANTED_SEEDS").unwrap_or(SEEDS_FOR_THE_PLANTED))
            .find(|seed| catch_unwind(AssertUnwindSafe(|| run(*seed, Some(*bug)))).is_err());
        println!("{bug:?} found with seed {found:?}");
        // Else it is not the bug that was found.
        found.inspect(|seed| drop(run(*seed, None))).is_none()
    };
    let missed: Vec<Planted> = bugs.into_iter().filter(is_missed).collect();
    assert!(missed.is_empty(), "{missed:?} are not found");
}
