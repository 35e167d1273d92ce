//! Reads a metadata log that another process may be writing to, without modifying or repairing it.

use std::path::Path;

use super::{LogContents, MetadataLog, MetadataLogError, list_bases, path_of, read_log, read_snapshot};

impl MetadataLog {
    /// Returns the current contents of the log in `dir`.
    ///
    /// # Errors
    /// Fails on I/O errors and corruption. Either can also mean that the files were replaced during the read.
    pub fn inspect(dir: &Path) -> Result<LogContents, MetadataLogError> {
        let mut contents = LogContents::default();
        let (snapshots, logs) = (list_bases(dir, "snapshot")?, list_bases(dir, "log")?);
        let base = snapshots.last().copied().unwrap_or(0);
        if !snapshots.is_empty() {
            read_snapshot(&path_of(dir, base, "snapshot"), base, &mut |item| contents.add(item))?;
        }
        if logs.contains(&base) {
            read_log(&path_of(dir, base, "log"), base, &mut |item| contents.add(item))?;
        }
        Ok(contents)
    }
}
