//! Keeps records in place while a cluster backup copies them.
//!
//! While a store is *held*, retention and compaction remove nothing. Explicit deletions still work, because a follower
//! must obey its leader, so the caller checks [`Log::is_held`] first. A hold is not durable.

use std::collections::BTreeSet;

use crate::shard_state::handle::Log;
use crate::store::Store;
use crate::types::Offset;

impl Store {
    /// Begins or ends a hold on all logs.
    pub fn set_held(&self, is_held: bool) {
        let cleaner = &self.inner().cleaner;
        cleaner.hold.replace(is_held.then(BTreeSet::new));
        cleaner.wake.notify_one();
    }

    /// Returns whether a backup holds the store.
    pub fn is_held(&self) -> bool {
        self.inner().cleaner.hold.borrow().is_some()
    }
}

impl Log {
    /// Returns whether a backup may still need the records of this log.
    pub fn is_held(&self) -> bool {
        self.store.cleaner.hold.borrow().as_ref().is_some_and(|released| !released.contains(&self.id()))
    }

    /// Allows explicit deletions in this log again, although the store is still held.
    pub fn release_hold(&self) {
        if let Some(released) = &mut *self.store.cleaner.hold.borrow_mut() {
            released.insert(self.id());
        }
    }

    /// Returns the log start offset that applies once the deletions in progress are durable.
    pub fn staged_start_offset(&self) -> Offset {
        let core = self.cell.core.borrow();
        core.start.max(core.start_staged)
    }
}
