//! Which logs of a shard are compacted, and what that may take.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};

use reactor::planted::{Planted, planted};
use reactor::sync::Notify;
use reactor::{Instant, SharedFile};

use crate::limits::REPLACED_KEPT_MAX;
use crate::options::{CleanerConfig, LogConfig};
use crate::types::{LogId, SegmentId, Timestamp};

/// See the module.
#[derive(Default)]
pub(crate) struct Cleaner {
    /// Without one nothing is compacted.
    pub(crate) config: Cell<Option<CleanerConfig>>,
    /// Some may be deleted, or compacted no more. A shard without any never looks.
    pub(crate) logs: RefCell<BTreeSet<LogId>>,
    /// Tells its task of the first log, of other settings, and that the store is closed.
    pub(crate) news: Notify,
    /// See [`Store::trust_settings_until`](crate::Store::trust_settings_until).
    pub(crate) trusted_until: Cell<Option<(Instant, Timestamp)>>,
    /// Oldest first.
    replaced: RefCell<VecDeque<Replaced>>,
}

/// The file of a segment whose place another has taken, for answers that are on their way. Its batches were checked by the pass, and its name
/// may be gone.
pub(crate) struct Replaced {
    pub(crate) log: LogId,
    pub(crate) segment: SegmentId,
    pub(crate) file: SharedFile,
    pub(crate) bytes: u64,
    pub(crate) until: Instant,
}

impl Cleaner {
    /// Whether retention and compaction may remove records now.
    pub(crate) fn trusts_settings(&self) -> bool {
        self.trusted_until.get().is_none_or(|(steady, wall)| {
            reactor::now() < steady
                && (reactor::wall_clock_ms() < wall.0 || planted(Planted::LeaseOutlivesJump))
        })
    }

    pub(crate) fn keep_replaced(&self, new: Replaced) {
        let mut all = self.replaced.borrow_mut();
        if all.len() == REPLACED_KEPT_MAX {
            all.pop_front();
        }
        all.push_back(new);
    }

    pub(crate) fn replaced(&self, log: LogId, segment: SegmentId) -> Option<SharedFile> {
        let all = self.replaced.borrow();
        all.iter().find(|known| (known.log, known.segment) == (log, segment)).map(|known| known.file.clone())
    }

    /// Of the disk, which they hold.
    pub(crate) fn replaced_bytes(&self) -> u64 {
        self.replaced.borrow().iter().map(|known| known.bytes).sum()
    }

    /// Their space is free then.
    pub(crate) fn close_replaced(&self, goes: impl Fn(&Replaced) -> bool) {
        self.replaced.borrow_mut().retain(|known| !goes(known));
    }

    /// A log has got these settings.
    pub(crate) fn note(&self, id: LogId, config: &LogConfig) {
        let mut logs = self.logs.borrow_mut();
        if config.compaction.is_some() && logs.insert(id) && logs.len() == 1 {
            self.news.notify_one();
        }
    }
}
