//! A queue for serving logs round-robin.

use std::collections::{BTreeSet, VecDeque};

use storage::types::LogId;

/// A FIFO queue of log ids without duplicates.
#[derive(Default)]
pub(crate) struct UniqueQueue {
    order: VecDeque<LogId>,
    members: BTreeSet<LogId>,
}

impl UniqueQueue {
    pub(crate) fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    /// Adds `log` at the back, unless it is already queued.
    pub(crate) fn push(&mut self, log: LogId) {
        if self.members.insert(log) {
            self.order.push_back(log);
        }
    }

    pub(crate) fn pop(&mut self) -> Option<LogId> {
        let log = self.order.pop_front()?;
        self.members.remove(&log);
        Some(log)
    }
}
