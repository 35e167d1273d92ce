//! Reads a metadata log that another process may be writing to, without modifying or repairing it.

use std::path::Path;

use broker_model::metadata::records::Record;
use broker_model::metadata::records::remote::RemoteRecord;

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

    fn visit(dir: &Path, visit: &mut dyn FnMut(LogItem)) -> Result<(), MetadataLogError> {
        let (snapshots, logs) = (list_bases(dir, "snapshot")?, list_bases(dir, "log")?);
        let base = snapshots.last().copied().unwrap_or(0);
        if !snapshots.is_empty() {
            read_snapshot(&path_of(dir, base, "snapshot"), base, visit)?;
        }
        if logs.contains(&base) {
            read_log(&path_of(dir, base, "log"), base, visit)?;
        }
        Ok(())
    }
}
