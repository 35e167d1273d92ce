//! Tracks which part of a log has [flagged batches](wire::kafka::hidden), and keeps retention and compaction away
//! from the hidden records in them that are still to be delivered.
//!
//! Like the transaction state, the range is derived from the batches in log order, in the same way on leaders, on
//! followers and during recovery. A checkpoint stores it as of the log end offset.

use std::ops::Range;

use super::LogCore;
use crate::types::Offset;

/// The state of a log that has flagged batches.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct FlaggedBatches {
    /// The offsets from the first flagged batch to the end of the last one. After a truncation, it may be wider.
    pub(crate) offsets: Range<Offset>,
    /// Retention deletes nothing from this offset on. It is not durable.
    pub(crate) retention_limit: Offset,
}

impl FlaggedBatches {
    fn new(offsets: Range<Offset>) -> Self {
        Self { retention_limit: offsets.start, offsets }
    }

    /// Restores the state from a checkpoint. Returns `None` if it is invalid for a log that ends at `log_end`.
    pub(crate) fn restore(offsets: Range<Offset>, log_end: Offset) -> Option<Self> {
        let is_valid = Offset::ZERO <= offsets.start && !offsets.is_empty() && offsets.end <= log_end;
        is_valid.then(|| Self::new(offsets))
    }
}

impl LogCore {
    /// Records a flagged batch at the end of the log.
    pub(super) fn add_flagged(&mut self, offsets: Range<Offset>) {
        match &mut self.flagged {
            Some(flagged) => flagged.offsets.end = offsets.end,
            None => self.flagged = Some(Box::new(FlaggedBatches::new(offsets))),
        }
    }

    /// Fits the state to the log, after its start offset has advanced or it was truncated.
    pub(super) fn trim_flagged(&mut self) {
        let Some(flagged) = &mut self.flagged else { return };
        flagged.offsets.end = flagged.offsets.end.min(self.end);
        flagged.retention_limit = flagged.retention_limit.min(self.end);
        if flagged.offsets.end <= flagged.offsets.start.max(self.start) {
            self.flagged = None;
        }
    }

    /// See [`Log::retention_limit`](crate::Log::retention_limit).
    pub(crate) fn retention_limit(&self) -> Offset {
        self.flagged.as_ref().map_or(Offset::MAX, |flagged| flagged.retention_limit)
    }
}
