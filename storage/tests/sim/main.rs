//! Deterministic simulation of the storage layer under power loss, kills, and full or failing disks.
//!
//! * `SEED=<n> cargo sim` runs one seed and prints the last events if it fails.
//! * `SIM_SEEDS=<n> cargo sim` runs that many new seeds.
//! * `SIM_MOVES=1` makes all new seeds move logs between shards, instead of two in five.
//! * `SIM_POWER_CUTS=<n> cargo sim` runs new seeds until that many power cuts have occurred.
//!
//! The seed determines the settings, durations and faults of a run (`plan`). The expected state is tracked in
//! a reference model (`model`).

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "test code")]

mod checks;
mod commit_log_growth;
mod compaction;
mod coverage;
mod crash_point;
mod directories;
mod fd_exhaustion;
mod injected_bugs;
mod missing_files;
mod model;
mod moves;
mod obsolete_files;
mod page_cache;
mod plan;
mod replica;
mod run;
mod shutdown;
mod unsynced;
mod workload;
mod zero_fill;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

use coverage::{COVERAGE_EVENTS, Coverage};
use run::run;

/// Seeds that found bugs in the past, each with a description of the bug.
const REGRESSION_SEEDS: [u64; 25] = [
    2,                     // A multi-piece append completed during writeback and was carried forward as a block.
    62,  // A checkpoint between staging and committing DeleteRecords lost the acknowledged log start.
    59,  // A truncation started inside a batch, below the log start.
    90,  // Salvaged bytes were left behind when a partition moved to another shard.
    12,  // Like seed 90, with a power cut during the move.
    121, // Like seed 90, with the disk failure during the move.
    31_890_169_254_949, // Recovery missed salvaged bytes that began at a later segment's durable end.
    32_481_785_358_040, // A truncated segment's max timestamp lay beyond its end; its record was rejected.
    34_422_563_373_823, // A closed store's commit log kept growing while its shard directory was removed.
    34_916_132_150_425, // Close waited for maintenance, which waited for a truncation of a closed log.
    35_259_084_192_006, // A queued checkpoint was written after the final one, without the logs.
    35_653_313_063_904, // Pieces of a torn append were still in the commit log at the next power cut.
    35_978_419_305_335, // A read missed bytes that writeback moved from memory to the file meanwhile.
    36_482_381_724_304, // A second salvage replaced the first, whose bytes were not yet checkpointed.
    36_777_467_310_706, // An append admitted to a small commit log waited forever for the active file.
    81_292_413_406_718, // Power cut after truncation to the last segment's start: startup failed.
    51_718_816_022_699, // Startup relied on a file name that a killed startup had never synced.
    87_846_351_372_067, // The simulated disk restored overwritten data on a later sync.
    105_398_167_247_763, // A bulk-created file already existed, with blocks whose sync had failed.
    106_146_431_733_887, // The model treated a log start set by retention as durable too early.
    109_767_912_652_205, // The first commit got the previous incarnation's I/O error, and startup failed.
    109_120_965_719_346, // Records used the space that checkpoints needed, so they could not be deleted.
    111_244_360_354_243, // Like the previous seed, on one of two shards.
    123_116_706_584_601, // A spill truncated a segment that a reference to the next segment covered.
    1_347_926_890_365_659, // A handover file was copied into a temporary file whose sync had failed.
];

/// The number of new seeds per test run, unless `SIM_SEEDS` is set.
const FRESH_SEEDS: u64 = 3;
/// The number of new seeds from which every common event must have been covered.
const SEEDS_FOR_COVERAGE: u64 = 20;
/// Coverage counters for rare events. They must be non-zero only in runs of at least `SEEDS_FOR_RARE` seeds.
const RARE_EVENTS: [&str; 18] = [
    "blocks bypassed for bandwidth",
    "startups on a full disk",
    "failed moves",
    "replays with references and writeback",
    "compaction passes",
    "windows of cleaned logs",
    "records compacted away",
    "compactions without space",
    "rejected for lack of space",
    "resumed after full disk",
    "space freed by deletion",
    "failed startups",
    "poisoned",
    "failed writebacks",
    "truncated",
    "log resets",
    "crashes during recovery",
    "crashes at a checkpoint",
];
const SEEDS_FOR_RARE: u64 = 250;

/// Returns `length` bytes that repeat `salt`.
pub(crate) fn filler(salt: u64, length: usize) -> Vec<u8> {
    let mut bytes = salt.to_le_bytes().repeat(length.div_ceil(8));
    bytes.truncate(length);
    bytes
}

pub(crate) fn has_extension(path: &str, extension: &str) -> bool {
    std::path::Path::new(path).extension().is_some_and(|found| found == extension)
}

pub(crate) fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}

/// Returns a new seed derived from the current time.
pub(crate) fn fresh_seed() -> u64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
    now.as_nanos() as u64 & 0xFFFF_FFFF_FFFF
}

/// Runs one seed, and on failure prints the command that reproduces it.
fn run_seed(seed: u64) -> run::Outcome {
    catch_unwind(AssertUnwindSafe(|| run(seed, None))).unwrap_or_else(|cause| {
        let text = cause.downcast_ref::<String>().map(String::as_str);
        let text = text.or(cause.downcast_ref::<&str>().copied()).unwrap_or("no message");
        eprintln!("seed {seed} failed: {text}");
        panic!("seed {seed} failed; repeat it with: SEED={seed} cargo sim -p storage")
    })
}

#[test]
fn nothing_acknowledged_is_lost_and_nothing_unflushed_is_shown() {
    if std::env::var_os("SIM_VERBOSE").is_some() {
        let _ = tracing_subscriber::fmt().without_time().with_writer(std::io::stderr).try_init();
    }
    if let Some(seed) = env_number("SEED") {
        let outcome = run_seed(seed);
        println!("seed {seed}: {}, trace {:016x}", outcome.coverage, outcome.hash);
        return;
    }
    let power_cuts = env_number("SIM_POWER_CUTS").unwrap_or(0);
    let min_seeds = env_number("SIM_SEEDS").unwrap_or(FRESH_SEEDS);
    let first = fresh_seed();
    let started = Instant::now();
    let mut total: Option<Coverage> = None;
    let mut count = 0;
    let fresh =
        (first..).map(|seed| if seed.is_multiple_of(3) { seed | run::WITHOUT_FALLOCATE } else { seed });
    let fresh =
        fresh.map(|seed| if seed.is_multiple_of(4) { seed | compaction::WITH_LIVE_RECORDS } else { seed });
    let all_move = std::env::var_os("SIM_MOVES").is_some();
    let fresh = fresh.map(|seed| if all_move || seed % 5 < 2 { seed | moves::WITH_MOVES } else { seed });
    for seed in REGRESSION_SEEDS.into_iter().chain(fresh) {
        let coverage = run_seed(seed).coverage;
        match &mut total {
            Some(total) => total.add_all(&coverage),
            None => total = Some(coverage),
        }
        count += u64::from(seed >= first);
        let cuts = total.as_ref().map_or(0, |total| total.get("power cuts"));
        if count >= min_seeds && cuts >= power_cuts {
            break;
        }
    }
    let total = total.expect("at least one seed should have run");
    println!("{count} seeds from {first} in {:.1} s: {total}", started.elapsed().as_secs_f64());
    for event in COVERAGE_EVENTS {
        let rare = RARE_EVENTS.contains(&event) && count < SEEDS_FOR_RARE;
        assert!(total.get(event) > 0 || rare || count < SEEDS_FOR_COVERAGE, "no run covered: {event}");
    }
}

#[test]
fn same_seed_gives_same_trace() {
    for seed in (1..6).chain([1 | moves::WITH_MOVES]) {
        assert_eq!(run(seed, None).hash, run(seed, None).hash, "seed {seed}");
    }
    assert_ne!(run(1, None).hash, run(2, None).hash);
}
