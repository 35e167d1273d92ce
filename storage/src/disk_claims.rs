//! What the shards of a node are yet to take of the file system, which they share.

use std::sync::atomic::{AtomicU64, Ordering};

/// What all shards are yet to take of the file system, which they share.
#[derive(Debug, Default)]
pub struct DiskClaims {
    /// Logs that have something for the next checkpoint, and may need files for it.
    pub(crate) undrained_logs: AtomicU64,
    /// Segments that have ended and may lack their files.
    pub(crate) ended_segments: AtomicU64,
    /// Bytes that files for checkpoints should have more.
    pub(crate) lacking_bytes: AtomicU64,
}

impl DiskClaims {
    pub(crate) fn add_undrained(&self) {
        self.undrained_logs.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn remove_undrained(&self) {
        self.undrained_logs.fetch_sub(1, Ordering::Relaxed);
    }
}
