//! Compaction by offset, for a log whose user knows which records it still needs.
//!
//! Without it, one record that a queue has not finished would keep all later segments on disk.

use std::rc::Rc;

use crate::log_state::cleaner_state::NeededOffsets;
use crate::shard_state::handle::Log;

impl Log {
    /// Lets the cleaner remove all other committed records from closed segments, once fewer than a quarter of their
    /// records are needed. The segments before the first needed record are left to [`Self::delete_records`].
    ///
    /// This has no effect on a log that is compacted by key or has flagged batches. It is not durable, and ends with
    /// the next [fence](Self::fence) or truncation, after which the offsets may have other records.
    pub fn set_needed_offsets(&self, mut needed: NeededOffsets) {
        needed.end = needed.end.min(self.high_watermark().0);
        let mut core = self.cell.core.borrow_mut();
        core.cleaner_mut().needed = Some(Rc::new(needed));
        if super::eligibility::evaluate(&core, &self.store.age_clock).is_some() {
            self.store.cleaner.logs.borrow_mut().insert(self.cell.id);
            self.store.cleaner.wake.notify_one();
        }
    }
}
