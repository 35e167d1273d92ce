//! The scrubber's state for one shard: its configuration and the corruption that it has found.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use reactor::sync::Notify;

use super::StoreInner;
use crate::options::ScrubberConfig;
use crate::types::{LogId, Offset};

/// The state shared by a store and its [scrubber task](crate::scrub).
#[derive(Default)]
pub(crate) struct Scrubber {
    /// The scrubber's configuration. `None` pauses it.
    pub(crate) config: Cell<Option<ScrubberConfig>>,
    /// Whether the task has been spawned.
    pub(crate) is_started: Cell<bool>,
    /// The last corruption found in each log. It may have been deleted since.
    pub(crate) findings: RefCell<BTreeMap<LogId, Finding>>,
    /// The logs with a finding that [`Store::next_corrupt_log`](crate::Store::next_corrupt_log) has not
    /// returned yet.
    pub(crate) unreported: RefCell<BTreeSet<LogId>>,
    pub(crate) has_unreported: Notify,
}

/// Corruption that the scrubber has found in a log.
pub(crate) struct Finding {
    /// The log start offset must reach at least this offset to remove the corruption.
    pub(crate) below: Offset,
    pub(crate) file: PathBuf,
}

impl StoreInner {
    /// Returns whether the corrupt records of a finding are still in their log.
    pub(crate) fn retains(&self, log: LogId, finding: &Finding) -> bool {
        self.logs.borrow().get(&log).is_some_and(|cell| cell.core.borrow().start < finding.below)
    }

    /// Returns the number of logs that hold corruption which the scrubber has found.
    pub(crate) fn corrupt_log_count(&self) -> usize {
        self.scrubber.findings.borrow().iter().filter(|(log, finding)| self.retains(**log, finding)).count()
    }
}
