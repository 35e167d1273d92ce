//! What only a checkpoint says: starts of logs that the commit log had no room to note, and what compaction does.

use std::cell::Cell;

/// Which checkpoints were written, counted since the store was opened.
#[derive(Default)]
pub(crate) struct Recorded {
    /// The last one that was begun, and the last that is durable.
    begun: Cell<u64>,
    durable: Cell<u64>,
    /// The first that says every such change.
    with_changes: Cell<u64>,
}

impl Recorded {
    /// One begins: it says all that has changed by now.
    pub(crate) fn begin(&self) -> u64 {
        self.begun.set(self.begun.get() + 1);
        self.begun.get()
    }

    /// It is durable.
    pub(crate) fn end(&self, checkpoint: u64) {
        assert!(
            self.durable.get() < checkpoint && checkpoint == self.begun.get(),
            "one is written at a time"
        );
        self.durable.set(checkpoint);
    }

    /// The last one that is durable.
    pub(crate) fn durable(&self) -> u64 {
        self.durable.get()
    }

    /// The first that says every such change.
    pub(crate) fn wanted(&self) -> u64 {
        self.with_changes.get()
    }

    /// A log has changed in memory only.
    pub(crate) fn note_change(&self) {
        self.with_changes.set(self.begun.get() + 1);
    }
}
