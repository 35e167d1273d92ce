//! Keeps import cycles between the top-level modules of a crate from appearing or growing.
//!
//! Files within one top-level module may import each other. Between crates, Cargo rejects cycles.

use std::collections::BTreeSet;

use crate::imports::top_level_module;
use crate::{crate_dirs, crate_sources, imports_of, read};

const KNOWN_CYCLES: &str = "broker/tests/tidy/known_cycles.txt";

#[test]
fn import_cycles_between_modules_are_exactly_the_known_ones() {
    let mut all = crate_sources();
    all.retain(|(path, _)| !path.contains("/tests"));
    let mut found = BTreeSet::new();
    for dir in crate_dirs(&all) {
        for cycle in imports_of(dir, &all).cycles() {
            let modules: BTreeSet<&str> = cycle.into_iter().map(top_level_module).collect();
            if modules.len() > 1 {
                found.insert(format!("{dir}: {}", Vec::from_iter(modules).join(" ")));
            }
        }
    }
    let known: BTreeSet<String> =
        read(KNOWN_CYCLES).lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect();
    assert!(
        found == known,
        "break a cycle that is new or has grown; update {KNOWN_CYCLES} for one that has shrunk\n\
         only in the code: {:#?}\nonly in the list: {:#?}",
        &found - &known,
        &known - &found
    );
}
