//! Removes the directories of shards that no longer exist.
//!
//! Removing a directory is not atomic, and a partly removed shard directory looks like a corrupt shard. The
//! directory is therefore durably renamed to a name that is never read, and then deleted. After a crash, the
//! next start finishes the deletion.
//!
//! A mount point cannot be renamed. It stays, and is durably emptied before any start reads it again.

use std::io::ErrorKind;
use std::path::Path;

use reactor::fs::{self, DirEntry};

use crate::error::StorageError;

const REMOVED_PREFIX: &str = "gone-";

/// Parses the shard number from a shard directory's name.
pub(crate) fn shard_number(name: &str) -> Option<u32> {
    name.strip_prefix("shard-")?.parse().ok()
}

/// Removes the directories of shards `count` and above, and finishes interrupted removals.
///
/// # Errors
/// Fails on I/O errors, and with [`StorageError::ForeignDirectory`] if a shard directory contains a
/// subdirectory.
pub(crate) async fn remove_shards(parent: &Path, count: u32) -> Result<(), StorageError> {
    let entries = fs::read_dir(parent).map_err(StorageError::io("read directory", parent))?;
    let dirs = || entries.iter().filter(|entry| entry.is_dir).filter_map(|entry| entry.name.to_str());
    for name in dirs().filter(|name| name.strip_prefix(REMOVED_PREFIX).and_then(shard_number).is_some()) {
        remove_all(&parent.join(name)).await?;
    }
    for name in dirs().filter(|name| shard_number(name).is_some_and(|number| number >= count)) {
        remove(parent, name).await?;
    }
    Ok(())
}

/// Removes one existing shard directory.
async fn remove(parent: &Path, name: &str) -> Result<(), StorageError> {
    let (dir, renamed_dir) = (parent.join(name), parent.join(format!("{REMOVED_PREFIX}{name}")));
    let entries = fs::read_dir(&dir).map_err(StorageError::io("read directory", &dir))?;
    check_no_subdirs(&dir, &entries)?;
    if entries.iter().any(|entry| entry.is_dir) {
        return remove_files_in(&dir, &entries).await;
    }
    match fs::rename(&dir, &renamed_dir).await {
        Err(error) if error.kind() == ErrorKind::ResourceBusy => {
            return remove_files_in(&dir, &entries).await;
        }
        renamed => renamed.map_err(StorageError::io("rename", &dir))?,
    }
    fs::sync_dir(parent).await.map_err(StorageError::io("sync", parent))?;
    remove_all(&renamed_dir).await
}

async fn remove_files_in(dir: &Path, entries: &[DirEntry]) -> Result<(), StorageError> {
    for path in entries.iter().filter(|entry| !entry.is_dir).map(|entry| dir.join(&entry.name)) {
        fs::remove_file(&path).await.map_err(StorageError::io("remove", &path))?;
    }
    fs::sync_dir(dir).await.map_err(StorageError::io("sync", dir))
}

async fn remove_all(dir: &Path) -> Result<(), StorageError> {
    fs::remove_dir_all(dir).await.map_err(StorageError::io("remove directory", dir))
}

/// Fails if a shard directory has a subdirectory other than `lost+found`. The broker never creates one, so it
/// must not delete it.
fn check_no_subdirs(dir: &Path, entries: &[DirEntry]) -> Result<(), StorageError> {
    match entries.iter().find(|entry| entry.is_dir && entry.name != "lost+found") {
        Some(entry) => {
            let reason = format!(
                "the broker needs to remove it, but did not create its subdirectory {}; move that \
                 subdirectory elsewhere",
                entry.name.display()
            );
            Err(StorageError::foreign_dir(dir, reason))
        }
        None => Ok(()),
    }
}
