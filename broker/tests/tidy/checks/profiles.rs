//! Checks that the crates which `release` does not optimize slow down neither a node nor `dist`.

use std::collections::BTreeSet;

use super::read;

/// Returns the packages for which a profile sets this optimization level.
fn packages_at(profile: &str, level: u8) -> BTreeSet<String> {
    let (manifest, setting) = (read("Cargo.toml"), format!(".opt-level = {level}"));
    let (_, rest) = manifest.split_once(&format!("[profile.{profile}.package]")).unwrap();
    let table = rest.lines().take_while(|line| !line.starts_with('['));
    table.filter_map(|line| line.strip_suffix(&setting)).map(str::to_owned).collect()
}

/// Returns the direct and indirect dependencies of a package, of any kind and version.
fn dependencies_of(package: &str) -> BTreeSet<String> {
    let lock = read("Cargo.lock");
    let entries: Vec<_> = lock.split("\nname = \"").filter_map(|entry| entry.split_once('"')).collect();
    let (mut found, mut unvisited) = (BTreeSet::new(), vec![package]);
    while let Some(next) = unvisited.pop() {
        let lines = entries.iter().filter(|(name, _)| *name == next).flat_map(|(_, entry)| entry.lines());
        let names = lines.filter_map(|line| line.strip_prefix(" \"")?.split([' ', '"']).next());
        unvisited.extend(names.filter(|name| found.insert((*name).to_owned())));
    }
    found
}

#[test]
fn node_depends_on_no_unoptimized_crate() {
    let unoptimized = packages_at("release", 0);
    assert!(!unoptimized.is_empty() && unoptimized.is_subset(&dependencies_of("broker")));
    let dependencies = dependencies_of("broker-node");
    assert!(dependencies.contains("io-uring"));
    let used: Vec<_> = dependencies.intersection(&unoptimized).collect();
    assert!(used.is_empty(), "the data path would reuse unoptimized generic code from {used:?}");
}

#[test]
fn record_decoders_are_optimized() {
    let unoptimized = packages_at("release", 0);
    for decoder in ["prost-reflect", "serde_avro_fast"] {
        let dependencies = dependencies_of(decoder);
        assert!(!dependencies.is_empty(), "{decoder} is no longer used");
        assert!(!unoptimized.contains(decoder) && unoptimized.is_disjoint(&dependencies), "{decoder}");
    }
}

#[test]
fn dist_optimizes_every_crate() {
    assert_eq!(packages_at("release", 0), packages_at("dist", 3));
}
