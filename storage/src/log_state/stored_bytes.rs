//! Bytes of a log's segments, which count for its shard too: so that is known without a look at every log.

use std::cell::Cell;
use std::rc::Rc;

/// See the module. Those of a log that is no shard's count for nobody else.
#[derive(Debug, Default)]
pub(crate) struct StoredBytes {
    own: u64,
    of_all: Option<Rc<Cell<u64>>>,
}

impl StoredBytes {
    /// Of this log.
    pub(crate) fn get(&self) -> u64 {
        self.own
    }

    pub(crate) fn add(&mut self, bytes: u64) {
        self.own += bytes;
        if let Some(all) = &self.of_all {
            all.set(all.get() + bytes);
        }
    }

    pub(crate) fn remove(&mut self, bytes: u64) {
        self.own -= bytes;
        if let Some(all) = &self.of_all {
            all.set(all.get() - bytes);
        }
    }

    /// The log is a shard's from now on.
    pub(crate) fn join(&mut self, all: &Rc<Cell<u64>>) {
        assert!(self.of_all.is_none());
        all.set(all.get() + self.own);
        self.of_all = Some(Rc::clone(all));
    }

    /// It is no longer.
    pub(crate) fn leave(&mut self) {
        if let Some(all) = self.of_all.take() {
            all.set(all.get() - self.own);
        }
    }
}
