//! Checks that the disk contains directories only for partitions that still exist.

use std::collections::BTreeSet;

use super::Verdict;

/// Checks the directory paths `dirs` on the broker's disk against the IDs of all `live` logs.
pub(crate) fn check_no_orphans(dirs: &[String], live: &BTreeSet<u64>) -> Verdict {
    let log_dirs = dirs.iter().filter_map(|dir| dir.strip_prefix("/data/topics/"));
    let is_live = |name: &&str| {
        let id = name.rsplit_once('-').and_then(|(_, id)| u64::from_str_radix(id, 16).ok());
        id.is_some_and(|id| live.contains(&id))
    };
    let orphans: Vec<&str> = log_dirs.filter(|name| !is_live(name)).collect();
    if orphans.is_empty() {
        Ok(())
    } else {
        Err(format!("directories of deleted partitions remain: {orphans:?}"))
    }
}
