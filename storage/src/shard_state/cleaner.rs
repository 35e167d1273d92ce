//! Which logs of a shard are compacted, and what that may take.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use reactor::sync::Notify;

use crate::options::{CleanerConfig, LogConfig};
use crate::types::LogId;

/// See the module.
#[derive(Default)]
pub(crate) struct Cleaner {
    /// Without one nothing is compacted.
    pub(crate) config: Cell<Option<CleanerConfig>>,
    /// Some may be deleted, or compacted no more. A shard without any never looks.
    pub(crate) logs: RefCell<BTreeSet<LogId>>,
    /// Tells its task of the first log, of other settings, and that the store is closed.
    pub(crate) news: Notify,
}

impl Cleaner {
    /// A log has got these settings.
    pub(crate) fn note(&self, id: LogId, config: &LogConfig) {
        let mut logs = self.logs.borrow_mut();
        if config.compaction.is_some() && logs.insert(id) && logs.len() == 1 {
            self.news.notify_one();
        }
    }
}
