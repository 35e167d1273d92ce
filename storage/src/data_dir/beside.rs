//! Files that do not have their names yet.
//!
//! What must be there whole or not at all is written beside, synced, and gets its name then. A crash leaves it under the name that it
//! had so far: nobody reads it there, and it may be as large as what it was to be. So all such names are made here, and a start
//! removes those that it finds. The metadata log does the same for its own (`broker/src/control/metadata_log.rs`).

use std::path::{Path, PathBuf};

use crate::error::StorageError;

const ENDING: &str = ".new";

/// What is written so, by its name, or by how that begins if there is a dash behind it.
const KINDS: [&str; 9] =
    ["format", "shards", "topics-apart", "clock", "id", "owner", "ring-", "salvage-", "checkpoint-"];

/// The name that a file has until it is whole.
pub(crate) fn beside(path: &Path) -> PathBuf {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(ENDING);
    assert!(name.to_str().is_some_and(is_unfinished), "no start would remove {}", name.display());
    path.with_file_name(name)
}

fn is_unfinished(name: &str) -> bool {
    let is_of = |whole: &str, kind: &str| whole == kind || kind.ends_with('-') && whole.starts_with(kind);
    name.strip_suffix(ENDING).is_some_and(|whole| KINDS.iter().any(|kind| is_of(whole, kind)))
}

/// Removes what a crash has left of them in a folder that is the broker's alone.
pub(crate) async fn remove_unfinished(dir: &Path) -> Result<(), StorageError> {
    let entries = reactor::fs::read_dir(dir).map_err(StorageError::io("read folder", dir))?;
    for entry in
        entries.iter().filter(|entry| !entry.is_dir && entry.name.to_str().is_some_and(is_unfinished))
    {
        let path = dir.join(&entry.name);
        reactor::fs::remove_file(&path).await.map_err(StorageError::io("remove", path))?;
    }
    Ok(())
}
