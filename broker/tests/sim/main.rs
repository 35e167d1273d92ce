//! Deterministic simulation of the whole broker.
//!
//! The real shards, connections, coordinator, control plane and file formats run on simulated reactors, with
//! clients on a second machine. The seed determines when power failures, kills, full disks and disk errors
//! occur, and checkers verify everything that the clients observe.
//!
//! * `cargo test --profile sim -p broker --test sim -- --skip injected_bugs::` runs a few seeds of every
//!   workload and checks their coverage.
//! * `SIM_SEEDS=2000 cargo test --profile sim -p broker --test sim many` runs that many seeds, starting at `SIM_FROM` or at
//!   a seed derived from the clock.
//! * `SEED=7 cargo test --profile sim -p broker --test sim one_seed` runs one seed and prints the last events if it fails.
//!   Add `RUST_LOG=info` to see the broker's log.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests should panic on unexpected errors")]

mod checkers;
mod client;
mod cluster;
mod history;
mod injected_bugs;
mod model_check;
mod mover;
mod multi_disk;
mod nodes;
mod other_protocol;
mod plan;
mod regression_seeds;
mod remote;
mod replicated;
mod run;
mod scenarios;
mod workload;

use std::time::SystemTime;

use tracing_subscriber::EnvFilter;

use history::Counts;
use run::run;

/// Number of seeds in a default test run.
const SEEDS: u64 = 12;
/// One in this many seeds also runs scenarios that random runs almost never reach.
const SEEDS_PER_SCENARIO: u64 = 25;
/// The number of seeds within which every required event must occur.
const COVERAGE_SEEDS_MAX: u64 = 200;
/// Events that must occur at least once in a batch of runs, to guard against silently losing coverage.
const REQUIRED_EVENTS: [&str; 29] = [
    "acknowledged",
    "timestamp lookups",
    "batches resent",
    "batches too large",
    "blocks carried forward",
    "checkpoints",
    "commits replayed",
    "connections cut",
    "consumed",
    "core-count changes",
    "power cuts during recovery",
    "spoofed producer ids rejected",
    "kills",
    "tampering attempts",
    "partitions added",
    "offset commits",
    "offset commits by topic name",
    "power cuts",
    "producers rejected",
    "records deleted",
    "retries",
    "commit log wraps",
    "rolled partitions",
    "settings altered",
    "tables restored after compaction",
    "topics deleted",
    "topics recreated",
    "full-disk samples",
    "skewed clocks",
];

pub(crate) fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name}={text}")))
}

/// Returns the first seed and the number of seeds. If `variable` is set, it gives the count, and seeds start
/// at `SIM_FROM` or are derived from the clock. Otherwise the seeds are 1 to `default_count`.
pub(crate) fn seed_range(variable: &str, default_count: u64) -> (u64, u64) {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap();
    env_number(variable)
        .map_or((1, default_count), |count| (env_number("SIM_FROM").unwrap_or(now.as_secs() * 1000), count))
}

/// Runs a range of seeds, and asserts that each required event occurs. A small batch of random seeds can miss a rare
/// event by chance, so it continues until it has seen all of them or has run [`COVERAGE_SEEDS_MAX`] seeds.
pub(crate) fn run_batch(
    (first, count_min): (u64, u64),
    required_events: &[&str],
    run: impl Fn(u64) -> Counts,
) {
    let (mut all, mut missing, mut count) = (Counts::default(), mover::required_events(required_events), 0);
    while count < count_min || (!missing.is_empty() && count < COVERAGE_SEEDS_MAX) {
        run(first + count).0.into_iter().for_each(|(what, times)| all.add(what, times));
        missing.retain(|what| all.0.get(*what).is_none_or(|times| *times == 0));
        count += 1;
    }
    println!("{count} seeds from {first}: {:?}", all.0);
    assert!(missing.is_empty(), "{count} seeds from {first} never covered {missing:?}");
}

pub(crate) fn init_logging() {
    if let Ok(filter) = EnvFilter::try_from_default_env() {
        // This fails harmlessly if logging is already initialized.
        let _ = tracing_subscriber::fmt().with_env_filter(filter).without_time().with_ansi(false).try_init();
    }
}

#[test]
fn many_seeds_break_no_rule() {
    run_batch(seed_range("SIM_SEEDS", SEEDS), &REQUIRED_EVENTS, |seed| {
        if seed.is_multiple_of(SEEDS_PER_SCENARIO) {
            println!("scenarios with seed {seed}");
            scenarios::disk_fills_and_frees(seed, None);
            nodes::run_every_fault(seed);
        }
        run(seed, None).counts
    });
}

#[test]
fn one_seed() {
    if let Some(seed) = env_number("SEED") {
        init_logging();
        let outcome = run(seed, None);
        println!("seed {seed}: trace {:016x}, {:#?}", outcome.trace_hash, outcome.counts.0);
    }
}

#[test]
fn trace_is_determined_by_seed() {
    let (first, again, other) = (run(3, None), run(3, None), run(4, None));
    assert_eq!(first.trace_hash, again.trace_hash);
    assert_ne!(first.trace_hash, other.trace_hash);
}

#[test]
fn trace_is_identical_across_processes() {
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
            .expect("the output should contain a trace hash")
    };
    let [first, second] = [0, 1].map(hash);
    assert_eq!(first, second);
}
