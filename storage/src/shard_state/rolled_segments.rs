//! Limits time-based segment rolls to the rate at which their files are created.
//!
//! Each rolled segment needs three files, however small it is, and a checkpoint frees nothing until they all
//! exist. A shard therefore allows only [`ROLLED_UNWRITTEN_MAX`] rolled segments without files, and creates
//! those files in the background.
//!
//! A segment that is due to roll while the limit is reached stays active and is queued to be rolled later.
//! Otherwise, logs that always come late in a burst would never roll, and retention would never delete their
//! data.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::disk_claims::DiskClaims;
use crate::limits::ROLLED_UNWRITTEN_MAX;
use crate::log_state::{Health, LogCell};
use crate::shard_state::StoreInner;
use crate::types::{LogId, SegmentId};

/// Counts a shard's rolled segments without files, and queues the overdue rolls.
pub(crate) struct RolledSegments {
    /// The totals of all shards.
    claims: Arc<DiskClaims>,
    /// The number of segments rolled since rolled segments were last written out.
    unwritten: Cell<u64>,
    /// The segments that are overdue for a roll, in FIFO order, with at most one per log.
    overdue: RefCell<VecDeque<(LogId, SegmentId)>>,
    overdue_logs: RefCell<BTreeSet<LogId>>,
}

impl Drop for RolledSegments {
    fn drop(&mut self) {
        self.remove(self.unwritten());
    }
}

impl RolledSegments {
    pub(crate) fn new(claims: &Arc<DiskClaims>) -> Self {
        let (overdue, overdue_logs) = Default::default();
        Self { claims: Arc::clone(claims), unwritten: Cell::new(0), overdue, overdue_logs }
    }

    /// Returns whether another time-based roll is allowed.
    pub(crate) fn can_roll(&self) -> bool {
        self.unwritten.get() < ROLLED_UNWRITTEN_MAX.get()
    }

    pub(crate) fn unwritten(&self) -> u64 {
        self.unwritten.get()
    }

    /// Counts a newly rolled segment.
    pub(crate) fn add(&self) {
        self.unwritten.set(self.unwritten.get() + 1);
        self.claims.rolled_segments.fetch_add(1, Ordering::Relaxed);
    }

    /// Records that `count` rolled segments now have their files.
    pub(crate) fn remove(&self, count: u64) {
        assert!(count <= self.unwritten.get());
        self.unwritten.set(self.unwritten.get() - count);
        self.claims.rolled_segments.fetch_sub(count, Ordering::Relaxed);
    }

    /// Queues a segment whose time-based roll was deferred.
    pub(crate) fn add_overdue(&self, log: LogId, segment_id: SegmentId) {
        if self.overdue_logs.borrow_mut().insert(log) {
            self.overdue.borrow_mut().push_back((log, segment_id));
        }
    }

    pub(crate) fn next_overdue(&self) -> Option<(LogId, SegmentId)> {
        let (log, segment_id) = self.overdue.borrow_mut().pop_front()?;
        self.overdue_logs.borrow_mut().remove(&log);
        Some((log, segment_id))
    }
}

/// Rolls `segment_id` if it is still the active segment. If the log is busy, this does nothing, and the next
/// append finds the segment overdue again.
pub(crate) fn roll(inner: &StoreInner, cell: &Rc<LogCell>, segment_id: SegmentId) {
    let is_staging = inner.commit.is_staging_large(cell);
    let mut core = cell.core.borrow_mut();
    let is_open = core.active().id == segment_id && core.active().bytes > 0;
    if is_staging || !is_open || core.health != Health::Serving || core.truncation.is_some() {
        return;
    }
    core.roll();
    // All records of the rolled segment may already be deleted.
    let released = core.remove_segments_below_start();
    drop(core);
    inner.rolled.add();
    inner.mark_dirty(cell);
    inner.commit.release_dirty(released);
    inner.schedule_deletion(cell);
    inner.add_segment();
}
