//! The storage of a broker in the simulator: power cuts, kills, full and failing disks, and what must hold after them.
//!
//! * `SEED=<n> cargo sim` runs one seed, and prints the last events when it fails.
//! * `SIM_SEEDS=<n> cargo sim` runs that many fresh seeds, `SIM_POWER_CUTS=<n> cargo sim` as many as make that many power
//!   cuts.
//! * `PLANTED=<name> cargo sim every_planted` looks for one planted bug only.
//!
//! The lengths, settings and troubles of a run come from its seed (`plan`); what it should find, from a model (`model`).

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test")]

mod checks;
mod folders;
mod growth;
mod left_behind;
mod lost_files;
mod model;
mod moment;
mod plan;
mod replica;
mod run;
mod shortage;
mod stop;
mod tables;
mod unsynced;
mod work;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

use reactor::planted::Planted;
use run::{COUNTED, Seen, run};

/// Seeds that found bugs, and what they found.
const KEPT: [u64; 23] = [
    2,   // an append of several pieces became whole while writeback ran, and was carried forward as a block
    62, // a checkpoint between the staging of DeleteRecords and its commit lost the log start that was answered
    59, // a truncation began inside a batch, below a log start
    90, // salvaged bytes of a partition were left behind when it moved to another shard
    12, // the same, with a cut in the middle of the move
    121, // the same, with the failure during the move itself
    31_890_169_254_949, // salvaged bytes of a later segment began where its file was safe, and recovery missed the rest
    32_481_785_358_040, // a truncated segment remembered a largest timestamp behind its end, and its record was refused
    34_422_563_373_823, // the ring of a closed store still grew while the folder of its shard was removed
    34_916_132_150_425, // closing waited for maintenance, which waited for a truncation that went on in a closed log
    35_259_084_192_006, // a checkpoint that waited for its turn was written after the last one, without the logs
    35_653_313_063_904, // pieces of an append that a cut had torn were in the ring still when the next cut came
    35_978_419_305_335, // a reader missed bytes that writeback took from memory to the file while it read that file
    36_482_381_724_304, // a second salvage replaced the first, whose bytes were in segments that no checkpoint knew
    36_777_467_310_706, // an append that a small ring promised to take waited for ever for the file being filled
    81_292_413_406_718, // a log was truncated to the start of its last segment, and the power cut before the checkpoint: the start was refused
    51_718_816_022_699, // a start relied on a name that a killed one had given, and that the next power cut took back
    87_846_351_372_067, // the simulated disk brought back, with a later sync, what a durable write had overwritten
    105_398_167_247_763, // a file that was made with many others was there before, with blocks whose sync had failed
    106_146_431_733_887, // the model took a start by retention for durable that waited for a checkpoint
    109_767_912_652_205, // the first commit of a life was told of a failure of the life before, and the start refused
    109_120_965_719_346, // records took the room that checkpoints never had, and then none could be written to delete them
    111_244_360_354_243, // the same, of one shard of two
];

/// Fresh seeds of one run of the tests, unless the environment says otherwise.
const FRESH_SEEDS: u64 = 20;
/// What not every few seeds do, and how many do it for certain.
const RARE: [&str; 12] = [
    "passes of compaction",
    "records compacted away",
    "compactions without room",
    "refused for space",
    "resumed after full",
    "made room by deletion",
    "refused to start",
    "poisoned",
    "truncated",
    "begun anew",
    "cuts in recovery",
    "ends at a checkpoint",
];
const SEEDS_FOR_RARE: u64 = 250;
/// Seeds within which each planted bug must be found.
const PLANTED_SEEDS: u64 = 2000;

fn has_extension(path: &str, extension: &str) -> bool {
    std::path::Path::new(path).extension().is_some_and(|found| found == extension)
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name} is a number")))
}

/// A seed that was not run before.
fn fresh() -> u64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
    now.as_nanos() as u64 & 0xFFFF_FFFF_FFFF
}

fn run_named(seed: u64) -> run::Outcome {
    catch_unwind(AssertUnwindSafe(|| run(seed, None))).unwrap_or_else(|cause| {
        // Not left to the panic hook: the test of planted bugs, beside this one, silences it.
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
    if let Some(seed) = number("SEED") {
        let outcome = run_named(seed);
        println!("seed {seed}: {}, trace {:016x}", outcome.seen, outcome.hash);
        return;
    }
    let power_cuts = number("SIM_POWER_CUTS").unwrap_or(0);
    let least = number("SIM_SEEDS").unwrap_or(FRESH_SEEDS);
    let first = fresh();
    let begun = Instant::now();
    let mut all: Option<Seen> = None;
    let mut count = 0;
    for seed in KEPT.into_iter().chain(first..) {
        let seen = run_named(seed).seen;
        match &mut all {
            Some(all) => all.add_all(&seen),
            None => all = Some(seen),
        }
        count += u64::from(seed >= first);
        let cuts = all.as_ref().map_or(0, |all| all.get("power cuts"));
        if count >= least && cuts >= power_cuts {
            break;
        }
    }
    let all = all.expect("some runs");
    println!("{count} seeds from {first} in {:.1} s: {all}", begun.elapsed().as_secs_f64());
    for what in COUNTED {
        let rare = RARE.contains(&what) && count < SEEDS_FOR_RARE;
        assert!(all.get(what) > 0 || rare || count < FRESH_SEEDS, "no run has ever: {what}");
    }
}

#[test]
fn one_seed_gives_one_trace() {
    for seed in 1..6 {
        assert_eq!(run(seed, None).hash, run(seed, None).hash, "seed {seed}");
    }
    assert_ne!(run(1, None).hash, run(2, None).hash);
}

#[test]
#[ignore = "takes minutes without optimisation: cargo sim"]
fn every_planted_bug_is_found() {
    // What the planted bugs break is no news.
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(|_| {}));
    let mut found = Vec::new();
    let wanted = std::env::var("PLANTED").ok();
    let is_wanted = |bug: &Planted| wanted.as_ref().is_none_or(|wanted| *wanted == format!("{bug:?}"));
    for bug in Planted::ALL.into_iter().chain(Planted::OF_COMPACTION).filter(is_wanted) {
        let seed = (1..=PLANTED_SEEDS)
            .filter(|seed| !Planted::OF_COMPACTION.contains(&bug) || tables::Tables::draw(*seed).is_some())
            .find(|seed| catch_unwind(AssertUnwindSafe(|| run(*seed, Some(bug)))).is_err());
        found.push((bug, seed));
    }
    std::panic::set_hook(hook);
    for (bug, seed) in &found {
        println!("{bug:?}: found by seed {seed:?}");
    }
    let missed: Vec<&Planted> = found.iter().filter(|(_, seed)| seed.is_none()).map(|(bug, _)| bug).collect();
    assert!(missed.is_empty(), "not found within {PLANTED_SEEDS} seeds: {missed:?}");
}
