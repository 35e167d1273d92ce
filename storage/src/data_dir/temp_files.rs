//! Temporary names for files that are replaced atomically.
//!
//! Such a file is written under a temporary name, synced, and then renamed. A crash can leave the temporary
//! file behind; it is never read, but may be large. All temporary names are created here so that startup can
//! find and remove them. The metadata log does the same for its own files.

use std::path::{Path, PathBuf};

use crate::error::StorageError;

const TEMP_SUFFIX: &str = ".new";

/// The suffix of a [`reactor::blocking::BackupLink`], which a kill can also leave behind.
const BACKUP_SUFFIX: &str = ".old";

/// The names of the files that are written this way. An entry that ends in a dash is a prefix.
const KNOWN_NAMES: [&str; 10] = [
    "format",
    "shards",
    "topics-apart",
    "clock",
    "id",
    "owner",
    "ring-",
    "salvage-",
    "checkpoint-",
    "handover-",
];

/// Returns the temporary path for `path`.
pub(crate) fn temp_path(path: &Path) -> PathBuf {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(TEMP_SUFFIX);
    assert!(
        name.to_str().is_some_and(|name| is_known_name(name, TEMP_SUFFIX)),
        "startup would not clean up temporary file {}",
        name.display()
    );
    path.with_file_name(name)
}

fn is_known_name(name: &str, suffix: &str) -> bool {
    let matches =
        |target: &str, known: &str| target == known || known.ends_with('-') && target.starts_with(known);
    name.strip_suffix(suffix).is_some_and(|target| KNOWN_NAMES.iter().any(|known| matches(target, known)))
}

/// Removes leftover temporary files and backup links from a directory that only this broker uses.
pub(crate) async fn remove_temp_files(dir: &Path) -> Result<(), StorageError> {
    let entries = reactor::fs::read_dir(dir).map_err(StorageError::io("read directory", dir))?;
    for name in entries.iter().filter(|entry| !entry.is_dir).filter_map(|entry| entry.name.to_str()) {
        if is_known_name(name, BACKUP_SUFFIX) {
            // The rename or removal that the link protects may not be durable yet.
            reactor::fs::sync_dir(dir).await.map_err(StorageError::io("sync", dir))?;
        } else if !is_known_name(name, TEMP_SUFFIX) {
            continue;
        }
        let path = dir.join(name);
        reactor::fs::remove_file(&path).await.map_err(StorageError::io("remove", path))?;
    }
    Ok(())
}
