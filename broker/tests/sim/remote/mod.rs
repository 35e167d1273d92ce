//! Simulates tiered storage, backups and links, with several clusters and one unreliable bucket.
//!
//! Clusters have one node for an odd seed, and three for an even one. `REMOTE_SEEDS` sets the number of seeds,
//! `SIM_FROM` the first one, and `SEED` selects a single one. `RUST_LOG=info` shows the brokers' logs.

mod faults;
mod invariants;
mod ledger;
mod scenarios;
mod workload;
mod world;

use std::panic::catch_unwind;

use reactor::injected_bugs::InjectedBug;

use crate::mover::without_moves;
use world::World;

type Scenario = fn(&World);

/// The number of seeds within which an injected bug must be detected.
const SEEDS_PER_BUG_MAX: u64 = 100;

/// Runs all selected seeds, even if some of them fail.
fn run_seeds(scenario: Scenario, default_count: u64) {
    let variable = |name| std::env::var(name).ok().map(|value| value.parse::<u64>().unwrap());
    let (first, count) =
        (variable("SIM_FROM").unwrap_or(1), variable("REMOTE_SEEDS").unwrap_or(default_count));
    let seeds = variable("SEED").map_or(first..first + count, |seed| seed..seed + 1);
    let run = |seed| {
        let world = World::new(seed);
        scenario(&world);
        world.check_moves();
    };
    let failed: Vec<u64> = seeds.filter(|seed| catch_unwind(|| run(*seed)).is_err()).collect();
    assert!(failed.is_empty(), "the seeds {failed:?} failed");
}

/// Asserts that `bug` fails a seed with a message that contains `violation`, and that the seed passes without it.
fn assert_detected(bug: InjectedBug, scenario: Scenario, violation: &str) {
    let detects = |seed: &u64| {
        let outcome = catch_unwind(|| {
            let world = without_moves(|| World::new(*seed));
            world.sim.inject_bug(bug);
            scenario(&world);
        });
        outcome
            .is_err_and(|panic| panic.downcast_ref::<String>().is_some_and(|text| text.contains(violation)))
    };
    let seed = (1..=SEEDS_PER_BUG_MAX).find(detects).unwrap_or_else(|| panic!("{bug:?} was not detected"));
    println!("{bug:?} found with seed {seed}");
    scenario(&without_moves(|| World::new(seed)));
}

#[test]
fn tiered_records_survive_faults() {
    run_seeds(scenarios::tiering, 2);
}

#[test]
fn clone_at_another_address_deletes_nothing() {
    run_seeds(scenarios::moved_clone, 1);
}

#[test]
fn indistinguishable_clone_is_fenced_by_claims() {
    run_seeds(scenarios::identical_clone, 1);
}

#[test]
fn adoption_after_a_rollback_recovers_claimed_records() {
    run_seeds(scenarios::rollback, 1);
}

#[test]
fn restored_transactions_are_atomic() {
    run_seeds(scenarios::backup, 1);
}

#[test]
fn mirror_has_the_committed_records_at_their_offsets() {
    run_seeds(scenarios::link, 1);
}

#[test]
#[ignore = "slow; .ci/long runs it"]
fn trace_is_determined_by_seed() {
    for scenario in [scenarios::tiering, scenarios::backup, scenarios::link] {
        let [first, again] = [2, 2].map(|seed| {
            let world = World::new(seed);
            scenario(&world);
            world.sim.trace_hash()
        });
        assert_eq!(first, again);
    }
}

#[test]
#[ignore = "slow; .ci/long runs it"]
fn detects_injected_tiering_bugs() {
    assert_detected(InjectedBug::TrimsBeforeClaim, scenarios::tiering, "before they were claimed");
    assert_detected(InjectedBug::FailedUploadCounts, scenarios::tiering, "referenced but missing");
    assert_detected(InjectedBug::CollectsUploadInFlight, scenarios::tiering, "referenced but missing");
    assert_detected(InjectedBug::RemoteErrorIsOutOfRange, scenarios::tiering, "a consumer would skip");
    assert_detected(InjectedBug::ForeignClaimAccepted, scenarios::identical_clone, "referenced but missing");
}

#[test]
#[ignore = "slow; .ci/long runs it"]
fn detects_injected_backup_and_link_bugs() {
    assert_detected(InjectedBug::MirrorsAbortedBatches, scenarios::link, "the mirror differs");
    assert_detected(InjectedBug::CommitsDuringBackupCut, scenarios::backup, "in only one partition");
}
