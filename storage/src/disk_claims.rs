//! Tracks the disk space and inodes that the shards on one disk will need soon.
//!
//! These *claims* no longer count as free, so that new appends cannot take what writeback and checkpoints
//! need for the data that was already accepted.

use std::sync::atomic::{AtomicU64, Ordering};

/// The pending demand of all shards on the file system that they share.
#[derive(Debug, Default)]
pub struct DiskClaims {
    /// The number of logs that have work for the next checkpoint and may need new files for it.
    pub(crate) dirty_logs: AtomicU64,
    /// The number of rolled segments whose files may not exist yet.
    pub(crate) rolled_segments: AtomicU64,
    /// The bytes that still have to be preallocated for checkpoint files.
    pub(crate) checkpoint_deficit_bytes: AtomicU64,
    /// The bytes that are not written to segments yet, as of each shard's last query of the free space.
    pub(crate) dirty_bytes: AtomicU64,
    /// The bytes that are promised to copies of pending records, as of the same queries.
    pub(crate) promised_bytes: AtomicU64,
    /// The number of I/O errors that took a log offline. The next file system sync of every shard may report them too.
    pub(crate) file_errors: AtomicU64,
}

impl DiskClaims {
    pub(crate) fn add_dirty_log(&self) {
        self.dirty_logs.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn remove_dirty_log(&self) {
        self.dirty_logs.fetch_sub(1, Ordering::Relaxed);
    }
}
