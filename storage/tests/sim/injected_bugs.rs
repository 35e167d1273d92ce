//! Checks that the simulator can fail: each injected bug must be detected within a bounded number of seeds.
//!
//! Run it with `cargo test --profile sim -p storage --test storage_sim injected_bugs::`. Set
//! `INJECTED_BUGS=<name>` to search for a single bug.

use std::panic::{AssertUnwindSafe, catch_unwind};

use reactor::injected_bugs::InjectedBug;

use crate::{compaction, moves, run};

/// Each injected bug must be detected within this many seeds.
const INJECTED_BUG_SEEDS: u64 = 2000;

#[test]
fn every_injected_bug_is_found() {
    // The injected bugs are expected to cause panics, so do not print them.
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(|_| {}));
    let mut found = Vec::new();
    let selected = std::env::var("INJECTED_BUGS").ok();
    let is_selected =
        |bug: &InjectedBug| selected.as_ref().is_none_or(|selected| *selected == format!("{bug:?}"));
    let bugs = InjectedBug::STORAGE.into_iter().chain(InjectedBug::COMPACTION).chain(InjectedBug::HANDOVER);
    for bug in bugs.filter(is_selected) {
        let seed = (1..=INJECTED_BUG_SEEDS)
            .map(|seed| if InjectedBug::HANDOVER.contains(&bug) { seed | moves::WITH_MOVES } else { seed })
            .filter(|seed| {
                !InjectedBug::COMPACTION.contains(&bug)
                    || compaction::CompactionPlan::from_seed(*seed).is_some()
            })
            .find(|seed| catch_unwind(AssertUnwindSafe(|| run::run(*seed, Some(bug)))).is_err());
        found.push((bug, seed));
    }
    std::panic::set_hook(hook);
    for (bug, seed) in &found {
        println!("{bug:?}: found by seed {seed:?}");
    }
    let missed: Vec<&InjectedBug> =
        found.iter().filter(|(_, seed)| seed.is_none()).map(|(bug, _)| bug).collect();
    assert!(missed.is_empty(), "not found within {INJECTED_BUG_SEEDS} seeds: {missed:?}");
}
