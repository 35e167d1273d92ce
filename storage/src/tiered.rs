//! Queries that a broker uses to upload and trim a [tiered](crate::Retention::Tiered) log, and to anticipate retention.

use crate::retention::{load_segment_mtimes, retention_start_below};
use crate::shard_state::handle::Log;
use crate::types::{Offset, Timestamp};

impl Log {
    /// Returns the start offset that the log's retention limits call for if all records from `limit` on are kept, or
    /// `None` if no segment can be deleted.
    pub fn retention_start(&self, now: Timestamp, limit: Offset) -> Option<Offset> {
        self.retention_start_with(now, limit, Offset::MAX)
    }

    /// Like [`Self::retention_start`], but only the size limit applies to records from `expiry_limit` on.
    pub fn retention_start_with(
        &self,
        now: Timestamp,
        limit: Offset,
        expiry_limit: Offset,
    ) -> Option<Offset> {
        retention_start_below(&self.cell.core.borrow(), now, limit, expiry_limit).map(|(start, _)| start)
    }

    /// Determines the age of segments without timestamps, which [`Self::retention_start`] otherwise retains.
    pub async fn load_segment_ages(&self) {
        load_segment_mtimes(self).await;
    }

    /// Returns the base offset of the active segment.
    pub fn active_segment_start(&self) -> Offset {
        Offset(self.cell.core.borrow().active().id.base.0)
    }

    /// Estimates the size of the batches from `offset` on, without I/O. A segment that starts below `offset` is left
    /// out unless its index is in memory.
    pub fn bytes_from(&self, offset: Offset) -> u64 {
        let core = self.cell.core.borrow();
        let segments = core.segments.iter().rev().take_while(|segment| segment.next_offset > offset);
        let sizes = segments.map(|segment| match offset.relative_to(segment.id.base) {
            None | Some(0) => segment.bytes,
            Some(relative) => segment
                .indexes
                .as_ref()
                .map_or(0, |open| segment.bytes.saturating_sub(open.offsets.floor(relative).0)),
        });
        sizes.sum()
    }
}
