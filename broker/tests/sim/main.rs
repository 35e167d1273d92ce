//! The whole broker in the simulator: the shards, the connections, the coordinator, the control plane and their files as they
//! are, on simulated reactors; clients on another machine; power cuts, kills, full and failing disks at moments that follow
//! from the seed; and checkers that judge all that clients see.
//!
//! * `cargo test -p broker --test sim`: some seeds, and that the batch did what it is for.
//! * `SIM_SEEDS=2000 cargo test -p broker --test sim many`: so many, from `SIM_FROM` or from the clock.
//! * `SEED=7 cargo test -p broker --test sim one_seed`: one, with the last events when it fails; with `RUST_LOG=info`
//!   before it also what the broker logs.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test stops at the first surprise")]

mod checkers;
mod client;
mod cluster;
mod history;
mod kept;
mod nodes;
mod plan;
mod replicated;
mod run;
mod scenarios;
mod workload;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::SystemTime;

use history::Counts;
use reactor::planted::Planted;
use run::run;
use tracing_subscriber::EnvFilter;

/// Seeds of an ordinary test run.
const SEEDS: u64 = 12;
/// One seed in so many also runs situations that random runs next to never meet.
const SEEDS_A_SCENARIO: u64 = 25;
/// What a batch must have done at least once, or it tested less than it says.
const MUST_HAPPEN: [&str; 29] = [
    "acknowledged",
    "asked by time",
    "batches sent again",
    "batches too large",
    "blocks carried forward",
    "checkpoints",
    "commits replayed",
    "connections cut",
    "consumed",
    "core-count changes",
    "cuts during recovery",
    "ids of others",
    "kills",
    "meddled",
    "partitions added",
    "positions",
    "positions by name",
    "power cuts",
    "producers refused",
    "records deleted",
    "retries",
    "ring wraps",
    "rolled partitions",
    "settings altered",
    "tables restored after compaction",
    "topics deleted",
    "topics made again",
    "looks at a full disk",
    "wrong clocks",
];

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name}={text}")))
}

/// So many seeds as a variable says, from `SIM_FROM` or from the clock; without it the first few.
fn first_and_count(variable: &str, few: u64) -> (u64, u64) {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap();
    number(variable).map_or((1, few), |count| (number("SIM_FROM").unwrap_or(now.as_secs() * 1000), count))
}

fn log_if_asked() {
    if let Ok(filter) = EnvFilter::try_from_default_env() {
        // Unless it logs already.
        let _ = tracing_subscriber::fmt().with_env_filter(filter).without_time().with_ansi(false).try_init();
    }
}

#[test]
fn many_seeds_break_no_rule() {
    let (first, count) = first_and_count("SIM_SEEDS", SEEDS);
    let mut all = Counts::default();
    for seed in first..first + count {
        for (what, times) in run(seed, None).counts.0 {
            all.add(what, times);
        }
        if seed.is_multiple_of(SEEDS_A_SCENARIO) {
            println!("scenarios with seed {seed}");
            scenarios::room_comes_and_goes(seed, None);
            nodes::every_trouble(seed);
        }
    }
    println!("{count} seeds from {first}: {:#?}", all.0);
    let missing: Vec<_> =
        MUST_HAPPEN.into_iter().filter(|what| all.0.get(what).is_none_or(|times| *times == 0)).collect();
    assert!(missing.is_empty(), "seeds from {first} on, {count} of them, never had: {missing:?}; {all:?}");
}

#[test]
fn one_seed() {
    if let Some(seed) = number("SEED") {
        log_if_asked();
        let outcome = run(seed, None);
        println!("seed {seed}: trace {:016x}, {:#?}", outcome.trace_hash, outcome.counts.0);
    }
}

#[test]
fn seeds_that_found_bugs_find_none_again() {
    for (seed, found) in kept::SEEDS {
        println!("seed {seed}: {found}");
        run(seed, None);
    }
}

#[test]
fn one_seed_gives_one_trace_and_another_gives_another() {
    let (first, again, other) = (run(3, None), run(3, None), run(4, None));
    assert_eq!(first.trace_hash, again.trace_hash);
    assert_ne!(first.trace_hash, other.trace_hash);
}

#[test]
fn one_seed_gives_one_trace_in_two_processes() {
    let hash = |_| {
        let program = std::env::current_exe().unwrap();
        let mut command = std::process::Command::new(program);
        command.args(["--exact", "one_seed", "--nocapture"]).env("SEED", "5");
        let output = command.output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        text.split("trace ")
            .nth(1)
            .and_then(|rest| rest.get(..16))
            .map(str::to_owned)
            .expect("a trace's hash")
    };
    let [first, second] = [0, 1].map(hash);
    assert_eq!(first, second);
}

/// Seeds within which a bug must be found.
const SEEDS_FOR_THE_PLANTED: u64 = 200;
/// The same for one that shows in rare moments only.
const SEEDS_FOR_THE_RARE: u64 = 2_000;

fn finds(seed: u64, bug: Planted) -> bool {
    catch_unwind(AssertUnwindSafe(|| run(seed, Some(bug)))).is_err()
}

/// The first seed with which a planted bug is found.
fn found_with(bug: Planted) -> Option<u64> {
    found_within(SEEDS_FOR_THE_PLANTED, bug)
}

fn found_within(seeds: u64, bug: Planted) -> Option<u64> {
    let found = (1..=seeds).find(|seed| finds(*seed, bug));
    println!("{bug:?} found with seed {found:?}");
    found
}

#[test]
#[ignore = "takes minutes"]
fn requests_that_wait_and_keep_their_frames_or_wait_for_nobody_are_found() {
    for bug in Planted::OF_CONNECTIONS {
        assert!(found_with(bug).is_some(), "{bug:?} is not found within {SEEDS_FOR_THE_PLANTED} seeds");
    }
}

#[test]
#[ignore = "takes minutes"]
fn what_clients_can_see_is_found() {
    for bug in [Planted::EarlyDuplicate].into_iter().chain(Planted::SEEN_BY_CLIENTS) {
        assert!(found_with(bug).is_some(), "{bug:?} is not found within {SEEDS_FOR_THE_PLANTED} seeds");
    }
}

/// It needs a kill within the moment between a topic's deletion and that of its positions.
#[test]
#[ignore = "takes minutes"]
fn positions_that_outlive_their_topic_are_found() {
    assert!(found_within(SEEDS_FOR_THE_RARE, Planted::PositionsByName).is_some());
}

/// Storage's simulator finds them sooner; this shows that a client would.
#[test]
#[ignore = "takes minutes"]
fn what_compaction_may_do_to_a_table_is_found() {
    for bug in Planted::OF_COMPACTION.into_iter().filter(|bug| *bug != Planted::ReplicaForgetsAlone) {
        assert!(found_within(SEEDS_FOR_THE_RARE, bug).is_some(), "{bug:?} is not found");
    }
}

#[test]
fn clients_that_meddle_with_the_topic_of_positions_are_found() {
    for bug in Planted::OF_INTERNAL_TOPICS {
        assert!(found_with(bug).is_some(), "{bug:?} is not found within {SEEDS_FOR_THE_PLANTED} seeds");
    }
}
