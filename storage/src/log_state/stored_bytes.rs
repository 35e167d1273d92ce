//! Tracks the size of a log together with the total of its shard, so that the total is known without visiting
//! every log.

use std::cell::Cell;
use std::rc::Rc;

/// The size of a log's segments. Changes also update the shard's total while the log is attached to one.
#[derive(Debug, Default)]
pub(crate) struct StoredBytes {
    bytes: u64,
    shard_total: Option<Rc<Cell<u64>>>,
}

impl StoredBytes {
    /// Returns the size of this log.
    pub(crate) fn get(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn add(&mut self, bytes: u64) {
        self.bytes += bytes;
        if let Some(total) = &self.shard_total {
            total.set(total.get() + bytes);
        }
    }

    pub(crate) fn remove(&mut self, bytes: u64) {
        self.bytes -= bytes;
        if let Some(total) = &self.shard_total {
            total.set(total.get() - bytes);
        }
    }

    /// Starts counting this log in a shard's total.
    pub(crate) fn attach(&mut self, total: &Rc<Cell<u64>>) {
        assert!(self.shard_total.is_none());
        total.set(total.get() + self.bytes);
        self.shard_total = Some(Rc::clone(total));
    }

    /// Removes this log from its shard's total.
    pub(crate) fn detach(&mut self) {
        if let Some(total) = self.shard_total.take() {
            total.set(total.get() - self.bytes);
        }
    }
}
