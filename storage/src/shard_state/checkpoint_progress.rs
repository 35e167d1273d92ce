//! Tracks the changes that only a checkpoint makes durable: log start offsets for which the commit log had no
//! space, and the results of compaction.

use std::cell::Cell;

/// The progress of checkpoints, which are numbered from the opening of the store.
#[derive(Default)]
pub(crate) struct CheckpointProgress {
    /// The number of the latest checkpoint that was started. `durable` is that of the latest one completed.
    started: Cell<u64>,
    durable: Cell<u64>,
    /// The number of the first checkpoint that includes all such changes so far.
    required: Cell<u64>,
}

impl CheckpointProgress {
    /// Starts a checkpoint, which includes all changes so far, and returns its number.
    pub(crate) fn begin(&self) -> u64 {
        self.started.set(self.started.get() + 1);
        self.started.get()
    }

    /// Records that a checkpoint is durable.
    pub(crate) fn end(&self, checkpoint: u64) {
        assert!(
            self.durable.get() < checkpoint && checkpoint == self.started.get(),
            "only one checkpoint may be in progress"
        );
        self.durable.set(checkpoint);
    }

    /// Returns the number of the latest durable checkpoint.
    pub(crate) fn durable(&self) -> u64 {
        self.durable.get()
    }

    /// Returns the number of the first checkpoint that includes all pending changes.
    pub(crate) fn required(&self) -> u64 {
        self.required.get()
    }

    /// Records an in-memory change that the next checkpoint has to make durable.
    pub(crate) fn require_checkpoint(&self) {
        self.required.set(self.started.get() + 1);
    }
}
