//! The operations on the [flagged batches](crate::log_state::flagged) of a log.

use std::ops::Range;

use crate::shard_state::handle::Log;
use crate::types::Offset;

impl Log {
    /// Returns a range that contains all flagged batches, including staged ones, or `None` if there are none. It
    /// may start below the log start offset.
    pub fn flagged_offsets(&self) -> Option<Range<Offset>> {
        self.cell.core.borrow().flagged.as_ref().map(|flagged| flagged.offsets.clone())
    }

    /// Returns the first offset that retention must keep because of hidden records, or [`Offset::MAX`] if the log has
    /// no flagged batches. Until [`Self::set_retention_limit`] is called, it is that of the first flagged batch.
    pub fn retention_limit(&self) -> Offset {
        self.cell.core.borrow().retention_limit()
    }

    /// Declares that committed records have delivered, canceled or relocated every hidden record below `offset`. This
    /// must be declared again after the log is reopened.
    pub fn set_retention_limit(&self, offset: Offset) {
        if let Some(flagged) = &mut self.cell.core.borrow_mut().flagged {
            flagged.retention_limit = offset.max(flagged.offsets.start);
        }
    }

    /// Returns the offsets and the size in bytes of each closed segment that ends within `offsets`, oldest first.
    pub fn closed_segments(&self, offsets: Range<Offset>) -> Vec<(Range<Offset>, u64)> {
        let core = self.cell.core.borrow();
        let closed = core.segments.iter().take(core.segments.len() - 1);
        closed
            .skip_while(|segment| segment.next_offset <= offsets.start)
            .take_while(|segment| segment.next_offset <= offsets.end)
            .map(|segment| (Offset(segment.id.base.0)..segment.next_offset, segment.bytes))
            .collect()
    }

    /// Returns the size of the segments that retention would delete now if there were no [retention
    /// limit](Self::retention_limit).
    pub fn pinned_bytes(&self) -> u64 {
        crate::retention::pinned_bytes(&self.cell.core.borrow(), self.store.age_clock.now_for_records())
    }
}
