//! Compaction by offset, for a log whose user knows which records it still needs.
//!
//! Without it, one record that a queue or an MQTT session has not finished would keep all later segments on disk.

use std::rc::Rc;

use crate::log_state::cleaner_state::{CleaningStatus, Needed, NeededOffsets};
use crate::log_state::live_records::LiveRecords;
use crate::shard_state::handle::Log;
use crate::types::Offset;

impl Log {
    /// Lets the cleaner remove all other committed records from closed segments, once fewer than a quarter of their
    /// records are needed. The segments before the first needed record are left to [`Self::delete_records`].
    ///
    /// This has no effect on a log that is compacted by key or has flagged batches. It is not durable, and ends with
    /// the next [fence](Self::fence) or truncation, after which the offsets may have other records.
    pub fn set_needed_offsets(&self, mut needed: NeededOffsets) {
        needed.end = needed.end.min(self.high_watermark().0);
        self.cell.core.borrow_mut().cleaner_mut().needed = Some(Rc::new(Needed::Offsets(needed)));
        self.wake_cleaner_if_due();
    }

    /// Lets the cleaner remove the committed records that are not live from each closed segment of which less than half
    /// is live, or less than seven eighths while disk space is low. [`Self::poll_cleaning`] reports the progress.
    ///
    /// It replaces the previous live records, and ends like [`Self::set_needed_offsets`]. It also has no effect on a log
    /// with transactions, whose readers assume that no aborted record is left below [`Self::cleaned_up_to`].
    pub fn set_live_records(&self, mut live: LiveRecords) {
        assert!(live.words.is_sorted_by(|left, right| left.first < right.first));
        if self.has_had_transactions() {
            return;
        }
        live.window.end = live.window.end.min(self.high_watermark().0);
        if live.window.start <= self.start_offset().0 {
            // The first segment may begin with deleted records.
            live.window.start = 0;
        }
        self.cell.core.borrow_mut().cleaner_mut().needed = Some(Rc::new(Needed::Live(live)));
        self.wake_cleaner_if_due();
    }

    /// Returns the progress since [`Self::set_live_records`]. The live records are freed once it is `Done`.
    pub fn poll_cleaning(&self) -> CleaningStatus {
        let (is_due, cleaner) = (self.wake_cleaner_if_due(), &self.store.cleaner);
        let mut core = self.cell.core.borrow_mut();
        let may_run = cleaner.config.get().is_some() && cleaner.has_config_lease();
        if core.live_records().is_none() || core.compaction_backoff().is_some() || (is_due && !may_run) {
            CleaningStatus::Postponed
        } else if is_due || !core.cleaner_mut().pending_outputs.is_empty() {
            CleaningStatus::InProgress
        } else {
            core.forget_needed();
            CleaningStatus::Done
        }
    }

    /// Returns the base offset of the last segment that begins at or below `offset`, or else of the first segment.
    pub fn segment_base(&self, offset: Offset) -> Offset {
        let segments = &self.cell.core.borrow().segments;
        segments[segments.partition_point(|segment| segment.id.offset() <= offset).saturating_sub(1)]
            .id
            .offset()
    }

    fn wake_cleaner_if_due(&self) -> bool {
        let is_due = super::eligibility::evaluate(&self.cell.core.borrow(), &self.store).is_some();
        if is_due {
            self.store.cleaner.logs.borrow_mut().insert(self.cell.id);
            self.store.cleaner.wake.notify_one();
        }
        is_due
    }
}
