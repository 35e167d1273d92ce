//! Reads a metadata log that another process may be writing to, without modifying or repairing it.

use std::path::Path;

use broker_metadata::records::Record;
use broker_metadata::records::remote::RemoteRecord;

use super::{
    LogContents, LogItem, MetadataLog, MetadataLogError, list_bases, path_of, read_log, read_snapshot,
};

impl MetadataLog {
    /// Returns the current contents of the log in `dir`.
    ///
    /// # Errors
    /// Fails on I/O errors and corruption. Either can also mean that the files were replaced during the read.
    pub fn inspect(dir: &Path) -> Result<LogContents, MetadataLogError> {
        let mut contents = LogContents::default();
        Self::visit(dir, &mut |item| contents.add(item))?;
        Ok(contents)
    }

    /// Returns whether the log of a standalone node refers to records in a bucket. It fails like [`Self::inspect`].
    pub fn has_tiered_records(dir: &Path) -> Result<bool, MetadataLogError> {
        let is_tiered = |record: &Record| {
            let Record::Remote(record) = record else { return false };
            matches!(&**record, RemoteRecord::Pointer { pointer: Some(pointer), .. } if !pointer.is_empty())
        };
        let mut found = false;
        Self::visit(dir, &mut |item| {
            if let LogItem::Snapshot(batch) | LogItem::Batch(batch) = item {
                found |= batch.iter().any(is_tiered);
            }
        })?;
        Ok(found)
    }

    /// Passes the current contents of the log to `visit`. A log that does not exist yet is empty.
    pub(crate) fn visit(dir: &Path, visit: &mut dyn FnMut(LogItem)) -> Result<(), MetadataLogError> {
        if reactor::fs::read_dir(dir).is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound) {
            return Ok(());
        }
        let LatestSnapshot { base, has_log, .. } = read_latest_snapshot(dir, visit)?;
        if has_log {
            read_log(&path_of(dir, base, "log"), base, visit)?;
        }
        Ok(())
    }
}

/// The snapshot with the highest base. The base and the size are 0 if there is none.
pub(super) struct LatestSnapshot {
    pub(super) base: u64,
    pub(super) snapshot_bytes: u64,
    /// Whether the log that follows it exists.
    pub(super) has_log: bool,
}

/// Checks that no file in `dir` is missing, and passes the contents of the latest snapshot to `visit`.
pub(super) fn read_latest_snapshot(
    dir: &Path,
    visit: &mut dyn FnMut(LogItem),
) -> Result<LatestSnapshot, MetadataLogError> {
    let (snapshots, logs) = (list_bases(dir, "snapshot")?, list_bases(dir, "log")?);
    let base = snapshots.last().copied().unwrap_or(0);
    if let Some(orphan) = logs.iter().find(|log| **log > base) {
        let path = path_of(dir, *orphan, "log");
        return Err(MetadataLogError::Corrupt(path, "its snapshot is missing".to_owned()));
    }
    if logs.is_empty() && !snapshots.is_empty() {
        // The old log is removed only after the new one exists, so there must always be one.
        let path = path_of(dir, base, "snapshot");
        return Err(MetadataLogError::Corrupt(path, "the log that follows it is missing".to_owned()));
    }
    let mut snapshot_bytes = 0;
    if !snapshots.is_empty() {
        snapshot_bytes = read_snapshot(&path_of(dir, base, "snapshot"), base, visit)?;
    }
    Ok(LatestSnapshot { base, snapshot_bytes, has_log: logs.contains(&base) })
}
