//! The log cleaner's state for one shard: its configuration, the compacted logs, and the replaced segments
//! that are still open.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};

use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::sync::Notify;
use reactor::{Instant, SharedFile};

use crate::limits::REPLACED_SEGMENTS_MAX;
use crate::options::{CleanerConfig, LogConfig};
use crate::types::{LogId, SegmentId, Timestamp};

/// The compaction state shared by a shard's logs and its cleaner task.
#[derive(Default)]
pub(crate) struct Cleaner {
    /// The cleaner's configuration. `None` disables compaction.
    pub(crate) config: Cell<Option<CleanerConfig>>,
    /// The compacted logs. It may include logs that have since been deleted or reconfigured. The task stays
    /// idle while it is empty.
    pub(crate) logs: RefCell<BTreeSet<LogId>>,
    /// Wakes the cleaner task for the first compacted log, a configuration change or shutdown.
    pub(crate) wake: Notify,
    /// See [`Store::set_config_lease`](crate::Store::set_config_lease).
    pub(crate) config_lease: Cell<Option<(Instant, Timestamp)>>,
    /// While a backup [holds](crate::hold) the store, the logs that it has already copied.
    pub(crate) hold: RefCell<Option<BTreeSet<LogId>>>,
    /// The replaced segments that are still open, oldest first.
    replaced: RefCell<VecDeque<ReplacedSegment>>,
}

/// A segment replaced by compaction, kept open for in-flight fetch responses. The file may already be unlinked.
#[derive(Clone)]
pub(crate) struct ReplacedSegment {
    pub(crate) log: LogId,
    pub(crate) segment: SegmentId,
    pub(crate) file: SharedFile,
    pub(crate) bytes: u64,
    pub(crate) until: Instant,
}

impl Cleaner {
    /// Returns whether the configuration lease is valid and no backup holds the store, so that retention and
    /// compaction may remove records.
    pub(crate) fn has_config_lease(&self) -> bool {
        if self.hold.borrow().is_some() {
            return false;
        }
        self.config_lease.get().is_none_or(|(monotonic, wall)| {
            reactor::now() < monotonic
                && (reactor::wall_clock_ms() < wall.0 || is_injected(InjectedBug::LeaseOutlivesJump))
        })
    }

    pub(crate) fn keep_replaced(&self, new: ReplacedSegment) {
        let mut replaced = self.replaced.borrow_mut();
        if replaced.len() == REPLACED_SEGMENTS_MAX {
            replaced.pop_front();
        }
        replaced.push_back(new);
    }

    pub(crate) fn replaced(&self, log: LogId, segment: SegmentId) -> Option<ReplacedSegment> {
        self.replaced.borrow().iter().find(|entry| (entry.log, entry.segment) == (log, segment)).cloned()
    }

    /// Returns the disk space held by replaced segments.
    pub(crate) fn replaced_bytes(&self) -> u64 {
        self.replaced.borrow().iter().map(|entry| entry.bytes).sum()
    }

    /// Closes the replaced segments that match `should_close`, which frees their space.
    pub(crate) fn close_replaced(&self, should_close: impl Fn(&ReplacedSegment) -> bool) {
        self.replaced.borrow_mut().retain(|entry| !should_close(entry));
    }

    /// Registers a log with the cleaner if its new configuration enables compaction.
    pub(crate) fn register(&self, id: LogId, config: &LogConfig) {
        let mut logs = self.logs.borrow_mut();
        if config.compaction.is_some() && logs.insert(id) && logs.len() == 1 {
            self.wake.notify_one();
        }
    }
}
