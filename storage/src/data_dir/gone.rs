//! Folders of shards that are no more.
//!
//! The kernel removes a folder in many steps, and what a crash leaves of a shard's looks like a damaged one. So it first gets a
//! name that nobody reads, durably, and is emptied under that; the next start goes on with it.
//!
//! One on which a disk is mounted cannot get another name. It stays, and is emptied durably before a start reads it again.

use std::io::ErrorKind;
use std::path::Path;

use reactor::fs::{self, DirEntry};

use crate::error::StorageError;

const GONE: &str = "gone-";

/// The number in the name of a shard's folder.
pub(crate) fn shard_number(name: &str) -> Option<u32> {
    name.strip_prefix("shard-")?.parse().ok()
}

/// Removes the folders of shards from `count` on, and what is left of others that were removed.
///
/// # Errors
/// The system's; [`StorageError::NotOurs`] for a folder that has others in it.
pub(crate) async fn remove_shards(above: &Path, count: u32) -> Result<(), StorageError> {
    let entries = fs::read_dir(above).map_err(StorageError::io("read folder", above))?;
    let folders = || entries.iter().filter(|entry| entry.is_dir).filter_map(|entry| entry.name.to_str());
    for name in folders().filter(|name| name.strip_prefix(GONE).and_then(shard_number).is_some()) {
        remove_all(&above.join(name)).await?;
    }
    for name in folders().filter(|name| shard_number(name).is_some_and(|number| number >= count)) {
        remove(above, name).await?;
    }
    Ok(())
}

/// Removes the folder of one shard, which is there.
pub(crate) async fn remove(above: &Path, name: &str) -> Result<(), StorageError> {
    let (dir, gone) = (above.join(name), above.join(format!("{GONE}{name}")));
    let entries = fs::read_dir(&dir).map_err(StorageError::io("read folder", &dir))?;
    refuse_folders(&dir, &entries)?;
    if entries.iter().any(|entry| entry.is_dir) {
        return empty(&dir, &entries).await;
    }
    match fs::rename(&dir, &gone).await {
        Err(error) if error.kind() == ErrorKind::ResourceBusy => return empty(&dir, &entries).await,
        renamed => renamed.map_err(StorageError::io("rename", &dir))?,
    }
    fs::sync_dir(above).await.map_err(StorageError::io("sync", above))?;
    remove_all(&gone).await
}

async fn empty(dir: &Path, entries: &[DirEntry]) -> Result<(), StorageError> {
    for path in entries.iter().filter(|entry| !entry.is_dir).map(|entry| dir.join(&entry.name)) {
        fs::remove_file(&path).await.map_err(StorageError::io("remove", &path))?;
    }
    fs::sync_dir(dir).await.map_err(StorageError::io("sync", dir))
}

async fn remove_all(dir: &Path) -> Result<(), StorageError> {
    fs::remove_dir_all(dir).await.map_err(StorageError::io("remove folder", dir))
}

/// A shard's folder has none in it but that of its file system: what is there is somebody else's.
fn refuse_folders(dir: &Path, entries: &[DirEntry]) -> Result<(), StorageError> {
    match entries.iter().find(|entry| entry.is_dir && entry.name != "lost+found") {
        Some(entry) => {
            let what = format!(
                "the broker removes it, but made no folder {} in it; move that",
                entry.name.display()
            );
            Err(StorageError::not_ours(dir, what))
        }
        None => Ok(()),
    }
}
