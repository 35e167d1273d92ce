//! Checks that every cluster version belongs to a release, and that only gates depend on it (decision 0118).
//!
//! The compiler checks the remaining step: a gate's version is above `OLDEST`, and at most `NEWEST`.

use broker_config::node_roles::{NEWEST, OLDEST};

use crate::{code_lines, crate_sources, is_source, path_matcher, read};

/// The code that stores, raises, exchanges or displays the cluster version.
const MECHANISM: &[&str] = &[
    "broker/config/src/server.rs",
    "broker/controller/src/commands/change_cluster.rs",
    "broker/controller/src/controller/in_cluster.rs",
    "broker/controller/src/lib.rs",
    "broker/controller/src/membership.rs",
    "broker/controller/src/reconciler.rs",
    "broker/metadata/src/apply/nodes.rs",
    "broker/metadata/src/image.rs",
    "broker/metadata/src/snapshot.rs",
    "broker/metadata/src/version.rs",
    "broker/protocols/kafka/src/handlers/cluster/features.rs",
    "broker/protocols/kafka/src/handlers/cluster/quorum.rs",
    "broker/tools/cli/src/commands/cluster/state.rs",
];

/// Checks that a binary that supports `oldest..=newest` has no version that the changelog does not justify.
///
/// Each section of the changelog, newest first, names its "cluster version N". Only the first may be unreleased.
fn check_versions(changelog: &str, oldest: u8, newest: u8) -> Result<(), String> {
    let mut versions = Vec::new();
    for section in changelog.split("\n## ").skip(1) {
        let heading = section.lines().next().unwrap_or_default().to_lowercase();
        if !versions.is_empty() && ["unreleased", "candidate"].iter().any(|word| heading.contains(word)) {
            return Err(format!("{heading} was never released, so no compatibility is owed to it"));
        }
        let mut mentions = section.split("cluster version ").skip(1);
        let version =
            mentions.find_map(|rest| rest.split(|c: char| !c.is_ascii_digit()).next()?.parse::<u8>().ok());
        versions.push(version.ok_or(format!("{heading} does not name its cluster version"))?);
    }
    if versions.first() != Some(&newest) {
        return Err(format!("the first section must name cluster version {newest}"));
    }
    if let Some([newer, older]) = versions.windows(2).find(|pair| !(pair[1]..=pair[1] + 1).contains(&pair[0]))
    {
        return Err(format!("a release adds at most one cluster version, but {newer} follows {older}"));
    }
    if !versions.contains(&oldest) {
        return Err(format!("no release has cluster version {oldest}: change the format without a gate"));
    }
    Ok(())
}

/// Returns the first line before a file's tests that reads the cluster version.
fn version_use(source: &str) -> Option<&str> {
    let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    code_lines(code).find(|line| line.contains(".cluster_version") || line.contains("::cluster_version"))
}

#[test]
fn every_cluster_version_belongs_to_a_release() {
    assert_eq!(check_versions(&read("CHANGELOG.md"), OLDEST, NEWEST), Ok(()), "in CHANGELOG.md");
}

#[test]
fn only_gates_depend_on_the_cluster_version() {
    let is_mechanism = path_matcher(MECHANISM);
    for (path, text) in crate_sources() {
        if path.starts_with("broker/") && is_source(&path) && !path.contains("/tests") && !is_mechanism(&path)
        {
            assert_eq!(version_use(&text), None, "{path}: declare a Gate in broker/metadata/src/version.rs");
        }
    }
}

#[test]
fn version_without_a_release_is_rejected() {
    let check = |sections: &[(&str, u8)], oldest, newest| {
        let section =
            |(heading, version): &(&str, u8)| format!("\n## {heading}\nIt has cluster version {version}.");
        check_versions(&sections.iter().map(section).collect::<Vec<_>>().concat(), oldest, newest)
    };
    assert_eq!(check(&[("Unreleased", 22), ("0.1.1", 21), ("0.1.0", 21)], 21, 22), Ok(()));
    for (result, reason) in [
        (check(&[("0.1.0 (release candidate)", 21)], 21, 22), "must name cluster version 22"),
        (check(&[("0.1.0 (release candidate)", 22)], 21, 22), "no release has cluster version 21"),
        (check(&[("Unreleased", 22), ("0.1.0 (release candidate)", 21)], 21, 22), "never released"),
        (check(&[("Unreleased", 23), ("0.1.0", 21)], 21, 23), "at most one"),
    ] {
        assert!(result.as_ref().is_err_and(|error| error.contains(reason)), "{reason}: {result:?}");
    }
}

#[test]
fn comparison_of_the_cluster_version_is_found() {
    assert!(version_use("fn is_new() -> bool {\n    image.cluster_version() >= 21\n}").is_some());
}
