//! Folders of partitions that are no more: a deletion that was cut short leaves them, and no checkpoint names a log that is gone.
//!
//! A start compares the folder of segments with the catalog and removes what is proven deleted: an id that was issued and is not
//! live. It does so behind a store that serves already, one file after the other, and touches nothing that this program would not
//! have made.

use std::ffi::OsStr;
use std::path::Path;
use std::rc::Rc;

use reactor::planted::{Planted, planted};

use crate::deletion::remove_dir;
use crate::error::StorageError;
use crate::options::{Catalog, StoreOptions};
use crate::shard_state::StoreInner;
use crate::types::LogId;

/// The shard that does it, for all.
const SWEEPER: u32 = 0;

/// The log that a folder of segments is of; `None`: it is no such folder.
pub(crate) fn log_of(folder: &str) -> Option<LogId> {
    let id = folder.rsplit_once('-')?.1;
    let is_id = id.len() == 16 && id.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    is_id.then(|| u64::from_str_radix(id, 16).ok().map(LogId)).flatten()
}

/// Of these folders of segments, those of deleted logs that this store is to remove.
pub(crate) fn leftovers(
    options: &StoreOptions,
    catalog: &Catalog,
    folders: &[(String, LogId)],
) -> Vec<String> {
    if options.shard != SWEEPER || planted(Planted::NoSweep) {
        return Vec::new();
    }
    let is_deleted = |id: &LogId| *id <= catalog.issued_max && !catalog.live.contains_key(id);
    folders.iter().filter(|(_, id)| is_deleted(id)).map(|(name, _)| name.clone()).collect()
}

/// Removes them, until the store is closed.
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
            Err(error) => tracing::warn!(%error, "a folder of a deleted partition stays"),
        }
        inner.counters.leftovers.set(inner.counters.leftovers.get() - 1);
        reactor::give_way().await;
    }
    if count > 0 {
        tracing::info!(removed, "folders of deleted partitions, left by an earlier life, are removed");
    }
}

async fn remove_leftover(dir: &Path) -> Result<(), StorageError> {
    let is_other = |name: &OsStr, is_dir| is_dir || !name.to_str().is_some_and(is_ours);
    let others = match reactor::fs::find_names(dir, 1, is_other).await {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        others => others.map_err(StorageError::io("read folder", dir))?,
    };
    match others.first() {
        Some(name) => {
            let what = format!("{} in it is not of the broker", name.display());
            Err(StorageError::not_ours(dir, what))
        }
        None => remove_dir(dir).await,
    }
}

/// Whether this program gives a file of a segment such a name.
fn is_ours(name: &str) -> bool {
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
    fn only_names_that_this_program_makes_are_of_logs() {
        assert_eq!(log_of("orders-3-00000000000000ff"), Some(LogId(255)));
        assert_eq!(log_of("gone-00000000000000ff"), Some(LogId(255)));
        for other in
            ["shard-0", "orders-3", "lost+found", "orders-3-00000000000000FF", "orders-3-+0000000000000ff"]
        {
            assert_eq!(log_of(other), None, "{other}");
        }
        for generation in [0, 1, 40] {
            assert!(is_ours(&format!("{}.index", crate::types::SegmentId::new(7, generation).file_stem())));
        }
        assert!(!is_ours("00000000000000000007-.log") && !is_ours("00000000000000000007-old.log"));
    }
}
