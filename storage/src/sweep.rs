//! Removes the directories that interrupted deletions have left behind. No checkpoint refers to them.
//!
//! Startup compares the topics directory with the catalog. A log is known to be deleted if its id was issued
//! but is not live. Its directory is removed in the background, one file at a time, and only if it contains
//! nothing that the broker did not create.

use std::ffi::OsStr;
use std::path::Path;
use std::rc::Rc;

use reactor::injected_bugs::{InjectedBug, is_injected};

use crate::cache_files::is_cache_file_name;
use crate::deletion::remove_dir;
use crate::error::StorageError;
use crate::options::{Catalog, StoreOptions};
use crate::segments::aborted_file;
use crate::shard_state::StoreInner;
use crate::types::LogId;

/// The shard that sweeps on behalf of all shards.
const SWEEPING_SHARD: u32 = 0;

/// Parses the log id from a partition directory's name. Returns `None` for any other name.
pub(crate) fn parse_log_id(dir: &str) -> Option<LogId> {
    let id = dir.rsplit_once('-')?.1;
    let is_id = id.len() == 16 && id.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    is_id.then(|| u64::from_str_radix(id, 16).ok().map(LogId)).flatten()
}

/// Returns the directories of deleted logs that this store should remove.
pub(crate) fn leftovers(options: &StoreOptions, catalog: &Catalog, dirs: &[(String, LogId)]) -> Vec<String> {
    if options.shard != SWEEPING_SHARD || is_injected(InjectedBug::NoSweep) {
        return Vec::new();
    }
    let is_deleted = |id: &LogId| *id <= catalog.issued_max && !catalog.live.contains(*id);
    dirs.iter().filter(|(_, id)| is_deleted(id)).map(|(name, _)| name.clone()).collect()
}

/// Removes the leftover directories, stopping early if the store is closed.
pub(crate) async fn run(inner: Rc<StoreInner>, leftovers: Vec<String>) {
    let topics = inner.options.topics_dir();
    let (mut removed, count) = (0_usize, leftovers.len());
    for name in leftovers {
        if inner.is_closed() {
            break;
        }
        let dir = topics.join(name);
        match remove_leftover(&dir).await {
            Ok(()) => removed += 1,
            Err(error) => tracing::warn!(%error, "failed to remove the directory of a deleted partition"),
        }
        inner.counters.leftovers.set(inner.counters.leftovers.get() - 1);
        reactor::yield_if_needed().await;
    }
    if count > 0 {
        tracing::info!(removed, "removed leftover directories of deleted partitions");
    }
}

async fn remove_leftover(dir: &Path) -> Result<(), StorageError> {
    let is_own = |name: &str| {
        is_segment_file_name(name) || aborted_file::is_file_name(name) || is_cache_file_name(name)
    };
    let is_foreign = move |name: &OsStr, is_dir| is_dir || !name.to_str().is_some_and(is_own);
    let foreign = match reactor::fs::find_entries(dir, 1, is_foreign).await {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        foreign => foreign.map_err(StorageError::io("read directory", dir))?,
    };
    match foreign.first() {
        Some(name) => {
            let reason = format!("it contains {}, which the broker did not create", name.display());
            Err(StorageError::foreign_dir(dir, reason))
        }
        None => remove_dir(dir).await,
    }
}

/// Returns whether `name` is a name that the broker uses for a segment or index file.
fn is_segment_file_name(name: &str) -> bool {
    let digits = name
        .trim_end_matches(".new")
        .split_once('.')
        .filter(|(_, kind)| matches!(*kind, "log" | "index" | "timeindex"));
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    digits.is_some_and(|(stem, _)| {
        let (base, generation) = stem.split_once('-').unwrap_or((stem, "0"));
        base.len() == 20 && is_number(base) && is_number(generation)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_broker_created_names_are_recognized() {
        assert_eq!(parse_log_id("orders-3-00000000000000ff"), Some(LogId(255)));
        assert_eq!(parse_log_id("gone-00000000000000ff"), Some(LogId(255)));
        for other in
            ["shard-0", "orders-3", "lost+found", "orders-3-00000000000000FF", "orders-3-+0000000000000ff"]
        {
            assert_eq!(parse_log_id(other), None, "{other}");
        }
        for generation in [0, 1, 40] {
            assert!(is_segment_file_name(&format!(
                "{}.index",
                crate::types::SegmentId::new(7, generation).file_stem()
            )));
        }
        assert!(
            !is_segment_file_name("00000000000000000007-.log")
                && !is_segment_file_name("00000000000000000007-old.log")
        );
    }
}
