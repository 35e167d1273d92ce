//! Remembers what a leadership has committed, for the requests that look at their result only after it has ended.
//!
//! A Produce request waits for its batches one by one, and a handover can hold up one of them for long enough.

use std::cell::Cell;

use storage::types::{LeaderEpoch, Offset};

use super::{AppendHandle, Leadership, Partition, Role};

/// The epoch and the final high watermark of the last leadership that has ended.
#[derive(Default)]
pub(super) struct FinalCommit(Cell<Option<(LeaderEpoch, Offset)>>);

impl Partition {
    /// Must be called when the leadership changes, before the log can be truncated.
    pub(super) fn record_final_commit(&self, old: Leadership, new: Leadership) {
        if old.role == Role::Leader && new.role != Role::Removed && self.log.is_replicated() {
            self.final_commit.0.set(Some((old.epoch, self.log.high_watermark())));
        }
    }

    /// Returns whether the leadership that staged a batch has ended after committing it.
    pub fn was_committed_before_handover(&self, appended: AppendHandle) -> bool {
        self.final_commit
            .0
            .get()
            .is_some_and(|(epoch, end)| epoch == appended.epoch && end > appended.last_offset)
    }
}
