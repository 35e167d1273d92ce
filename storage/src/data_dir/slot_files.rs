//! Paths and modification times of a shard's two checkpoint files.

use std::path::{Path, PathBuf};

use crate::types::Timestamp;

/// Returns the path of a checkpoint slot.
pub(crate) fn slot_path(dir: &Path, slot: usize) -> PathBuf {
    dir.join(format!("checkpoint-{slot}"))
}

/// Returns when a shard last wrote a checkpoint, by the wall clock at that time, or `None` for a new shard.
pub(crate) async fn last_written(dir: &Path) -> Option<Timestamp> {
    let mut last = None;
    for slot in 0..2 {
        let file = reactor::fs::metadata(&slot_path(dir, slot)).await;
        last = last.max(file.ok().map(|file| Timestamp(file.modified_ms)));
    }
    last
}
