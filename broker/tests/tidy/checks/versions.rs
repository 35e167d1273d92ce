//! Checks that every cluster version belongs to a release, and that only gates depend on it.
//!
//! The compiler checks the remaining step: a gate's version is above `OLDEST`, and at most `NEWEST`.

use broker_config::node_roles::{NEWEST, OLDEST};

use crate::{code_lines, crate_sources, is_source, path_matcher, read};

/// The first release and its cluster version. Its formats are frozen, even while it is a candidate.
const FIRST_RELEASE: (&str, u8) = ("0.1.0", 27);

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
        let is_unreleased = ["unreleased", "candidate"].iter().any(|word| heading.contains(word));
        if !versions.is_empty() && is_unreleased && !heading.starts_with(FIRST_RELEASE.0) {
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
    if versions.last() != Some(&FIRST_RELEASE.1) {
        return Err(format!(
            "the cluster version of {} is frozen: add a section and a gate",
            FIRST_RELEASE.0
        ));
    }
    if !versions.contains(&oldest) {
        return Err(format!("no release has cluster version {oldest}"));
    }
    if let Some(previous) = versions.get(1).filter(|previous| **previous < oldest) {
        return Err(format!("a rolling upgrade needs cluster version {previous} of the previous release"));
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
    let first = ("0.1.0 (release candidate)", 27);
    assert_eq!(check(&[("Unreleased", 28), ("0.1.1", 27), first], 27, 28), Ok(()));
    for (result, reason) in [
        (check(&[first], 27, 28), "must name cluster version 28"),
        (check(&[first], 26, 27), "no release has cluster version 26"),
        (check(&[(first.0, 28)], 28, 28), "is frozen"),
        (check(&[("Unreleased", 28), first], 28, 28), "needs cluster version 27"),
        (check(&[("Unreleased", 28), ("0.2.0 (release candidate)", 28), first], 27, 28), "never released"),
        (check(&[("Unreleased", 29), first], 27, 29), "at most one"),
    ] {
        assert!(result.as_ref().is_err_and(|error| error.contains(reason)), "{reason}: {result:?}");
    }
}

#[test]
fn comparison_of_the_cluster_version_is_found() {
    assert!(version_use("fn is_new() -> bool {\n    image.cluster_version() >= 21\n}").is_some());
}
