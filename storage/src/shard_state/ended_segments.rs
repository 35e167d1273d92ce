//! Segments end for their age no faster than their files are made.
//!
//! Each is three files for some bytes, and a checkpoint frees nothing before all are there. So a shard has few that have ended and may
//! lack their files ([`ENDED_UNWRITTEN_MAX`]), and makes these behind the scenes. A segment that is too old meanwhile goes on, and is
//! ended from here in its turn: else those that always come late in a burst would never end, and retention never get them.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::disk_claims::DiskClaims;
use crate::limits::ENDED_UNWRITTEN_MAX;
use crate::log_state::{Health, LogCell};
use crate::shard_state::StoreInner;
use crate::types::{LogId, SegmentId};

/// See the module.
pub(crate) struct EndedSegments {
    /// Of all shards.
    claims: Arc<DiskClaims>,
    /// Since their files were last made.
    unwritten: Cell<u64>,
    /// Segments that are too old, in the order in which they were found so, and their logs: one of each.
    overdue: RefCell<VecDeque<(LogId, SegmentId)>>,
    overdue_logs: RefCell<BTreeSet<LogId>>,
}

impl Drop for EndedSegments {
    fn drop(&mut self) {
        self.remove(self.unwritten());
    }
}

impl EndedSegments {
    pub(crate) fn new(claims: &Arc<DiskClaims>) -> Self {
        let (overdue, overdue_logs) = Default::default();
        Self { claims: Arc::clone(claims), unwritten: Cell::new(0), overdue, overdue_logs }
    }

    /// Whether another one may end for its age.
    pub(crate) fn has_room(&self) -> bool {
        self.unwritten.get() < ENDED_UNWRITTEN_MAX.get()
    }

    pub(crate) fn unwritten(&self) -> u64 {
        self.unwritten.get()
    }

    /// One more has ended.
    pub(crate) fn add(&self) {
        self.unwritten.set(self.unwritten.get() + 1);
        self.claims.ended_segments.fetch_add(1, Ordering::Relaxed);
    }

    /// So many have their files.
    pub(crate) fn remove(&self, count: u64) {
        assert!(count <= self.unwritten.get());
        self.unwritten.set(self.unwritten.get() - count);
        self.claims.ended_segments.fetch_sub(count, Ordering::Relaxed);
    }

    /// This one would have, if there had been room.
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

/// Ends the segment that begins at `base`, unless it has ended, or its log is busy: then the next append finds it too old again.
pub(crate) fn end(inner: &StoreInner, cell: &Rc<LogCell>, segment_id: SegmentId) {
    let is_staging = inner.commit.is_staging(cell);
    let mut core = cell.core.borrow_mut();
    let is_open = core.active().id == segment_id && core.active().bytes > 0;
    if is_staging || !is_open || core.health != Health::Serving || core.cutting.is_some() {
        return;
    }
    core.roll();
    // All of it may have been deleted.
    let handled = core.doom_dead();
    drop(core);
    inner.ended.add();
    inner.list(cell);
    inner.commit.handled(handled);
    inner.note_doomed(cell);
    inner.add_segment();
}
