//! The two files of a shard's checkpoints, as the data folder has them.

use std::path::{Path, PathBuf};

use crate::types::Timestamp;

/// The file of a slot.
pub(crate) fn slot_path(dir: &Path, slot: usize) -> PathBuf {
    dir.join(format!("checkpoint-{slot}"))
}

/// When a shard has last written a checkpoint, by the wall clock of then; `None` for a new one.
pub(crate) async fn last_written(dir: &Path) -> Option<Timestamp> {
    let mut last = None;
    for slot in 0..2 {
        let file = reactor::fs::metadata(&slot_path(dir, slot)).await;
        last = last.max(file.ok().map(|file| Timestamp(file.modified_ms)));
    }
    last
}
