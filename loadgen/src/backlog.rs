//! Tracks a thread's unacknowledged records, so that the producer can apply backpressure.

use std::cell::Cell;

use reactor::sync::Notify;

/// The number and value bytes of records that a thread has queued or sent but that are not yet acknowledged.
#[derive(Default)]
pub(crate) struct Backlog {
    bytes: Cell<usize>,
    records: Cell<u64>,
    shrunk: Notify,
    failed: Cell<bool>,
}

impl Backlog {
    /// Returns whether fewer than `limit` bytes are unacknowledged, or `None` if a sender has failed.
    pub(crate) fn is_below(&self, limit: usize) -> Option<bool> {
        (!self.failed.get()).then(|| self.bytes.get() < limit)
    }

    /// Waits for the next acknowledgement or failure.
    pub(crate) async fn changed(&self) {
        self.shrunk.notified().await;
    }

    /// Returns whether all records are acknowledged, or `None` if a sender has failed.
    pub(crate) fn is_empty(&self) -> Option<bool> {
        (!self.failed.get()).then(|| self.records.get() == 0)
    }

    pub(crate) fn grow(&self, records: u64, bytes: u64) {
        self.records.set(self.records.get() + records);
        self.bytes.set(self.bytes.get() + bytes as usize);
    }

    pub(crate) fn shrink(&self, records: u64, bytes: u64) {
        self.records.set(self.records.get() - records);
        self.bytes.set(self.bytes.get() - bytes as usize);
        self.shrunk.notify_all();
    }

    /// Marks the run as failed and wakes all waiters.
    pub(crate) fn fail(&self) {
        self.failed.set(true);
        self.shrunk.notify_all();
    }
}
